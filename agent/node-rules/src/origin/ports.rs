//! The `shared_ports` setting.

use std::ops::RangeInclusive;

/// A set of ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortRanges(Vec<RangeInclusive<u16>>);

/// The error for an entry that is neither a port nor a port range.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{entry:?} is not a port, such as 9102, or a range, such as \"9000-9100\"")]
pub struct InvalidPortRange {
    entry: String,
}

impl PortRanges {
    /// Reads entries such as `9102` and `9000-9100`.
    ///
    /// # Errors
    /// An entry is invalid. The error names the first invalid entry.
    pub fn parse(entries: &[String]) -> Result<PortRanges, InvalidPortRange> {
        let range = |entry: &String| {
            let (first, last) = entry.split_once('-').unwrap_or((entry, entry));
            match (first.trim().parse(), last.trim().parse()) {
                (Ok(first), Ok(last)) if 0 < first && first <= last => Ok(first..=last),
                _ => Err(InvalidPortRange { entry: entry.clone() }),
            }
        };
        entries.iter().map(range).collect::<Result<_, _>>().map(PortRanges)
    }

    /// Whether the set has this port.
    pub fn contains(&self, port: u16) -> bool {
        self.0.iter().any(|range| range.contains(&port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_and_ranges_are_parsed() {
        let ports = PortRanges::parse(&["80".into(), "9000 - 9002".into()]).unwrap();
        assert_eq!([80, 81, 9000, 9002, 9003].map(|port| ports.contains(port)), [true, false, true, true, false]);
        for entry in ["", "0", "http", "9-1", "1-65536", "-1"] {
            assert!(PortRanges::parse(&[entry.into()]).is_err(), "{entry}");
        }
    }
}
