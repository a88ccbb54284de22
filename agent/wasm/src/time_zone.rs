//! Tells plugins the host's time zone, for which WASI 0.2 has no stable interface.

use std::sync::LazyLock;

use jiff::Timestamp;
use jiff::tz::TimeZone;

/// The environment variable. It has the offset from UTC in 1970, and then the Unix time and the new offset of each later
/// change, all in seconds and separated by spaces.
pub(crate) const VARIABLE: &str = "LICTOR_UTC_OFFSETS";

/// The start of the year 2100. The end does not depend on the clock, which may not be set yet.
const LAST_CHANGE_S: i64 = 4_102_444_800;

/// The value of [`VARIABLE`], or `None` on a host with UTC. As in other programs, a change needs a restart.
pub(crate) static OFFSETS: LazyLock<Option<String>> = LazyLock::new(|| offsets_of(&TimeZone::try_system().ok()?));

fn offsets_of(zone: &TimeZone) -> Option<String> {
    let mut text = zone.to_offset(Timestamp::UNIX_EPOCH).seconds().to_string();
    for change in zone.following(Timestamp::UNIX_EPOCH).take_while(|it| it.timestamp().as_second() < LAST_CHANGE_S) {
        text += &format!(" {} {}", change.timestamp().as_second(), change.offset().seconds());
    }
    (text != "0").then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zone_is_its_first_offset_and_its_changes() {
        let offsets = |rule| offsets_of(&TimeZone::posix(rule).unwrap());
        assert_eq!(offsets("UTC0"), None);
        assert_eq!(offsets("JST-9").unwrap(), "32400");
        assert!(offsets("CET-1CEST,M3.5.0,M10.5.0/3").unwrap().contains(" 1806195600 7200 1824944400 3600 "));
    }
}
