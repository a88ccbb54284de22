//! Parses OIDs, which are numeric or start with the name of a common object. The plugin reads no MIB files.

use lictor_plugin::{Context, Result};
use rasn::types::ObjectIdentifier;

/// The OID of `mib-2`, which is the prefix of all [`NAMED_OBJECTS`].
const MIB_2: [u32; 6] = [1, 3, 6, 1, 2, 1];

/// Common objects of SNMPv2-MIB, IF-MIB, HOST-RESOURCES-MIB, UPS-MIB and Printer-MIB.
const NAMED_OBJECTS: &[(&str, &[u32])] = &[
    ("sysDescr", &[1, 1]),
    ("sysUpTime", &[1, 3]),
    ("sysName", &[1, 5]),
    ("sysLocation", &[1, 6]),
    ("ifDescr", &[2, 2, 1, 2]),
    ("ifAdminStatus", &[2, 2, 1, 7]),
    ("ifOperStatus", &[2, 2, 1, 8]),
    ("ifInOctets", &[2, 2, 1, 10]),
    ("ifInDiscards", &[2, 2, 1, 13]),
    ("ifInErrors", &[2, 2, 1, 14]),
    ("ifOutOctets", &[2, 2, 1, 16]),
    ("ifOutDiscards", &[2, 2, 1, 19]),
    ("ifOutErrors", &[2, 2, 1, 20]),
    ("ifName", &[31, 1, 1, 1, 1]),
    ("ifHCInOctets", &[31, 1, 1, 1, 6]),
    ("ifHCOutOctets", &[31, 1, 1, 1, 10]),
    ("ifHighSpeed", &[31, 1, 1, 1, 15]),
    ("ifAlias", &[31, 1, 1, 1, 18]),
    ("hrStorageDescr", &[25, 2, 3, 1, 3]),
    ("hrStorageSize", &[25, 2, 3, 1, 5]),
    ("hrStorageUsed", &[25, 2, 3, 1, 6]),
    ("hrProcessorLoad", &[25, 3, 3, 1, 2]),
    ("upsBatteryStatus", &[33, 1, 2, 1]),
    ("upsEstimatedMinutesRemaining", &[33, 1, 2, 3]),
    ("upsEstimatedChargeRemaining", &[33, 1, 2, 4]),
    ("upsOutputSource", &[33, 1, 4, 1]),
    ("prtMarkerSuppliesDescription", &[43, 11, 1, 1, 6]),
    ("prtMarkerSuppliesLevel", &[43, 11, 1, 1, 9]),
];

/// Parses an OID such as `1.3.6.1.2.1.1.3.0` or `sysUpTime.0`.
pub fn parse(text: &str) -> Result<ObjectIdentifier> {
    let mut parts = text.trim_start_matches('.').split('.').peekable();
    let mut arcs = Vec::new();
    if let Some((_, below_mib_2)) = NAMED_OBJECTS.iter().find(|(name, _)| parts.peek() == Some(name)) {
        arcs = [&MIB_2, *below_mib_2].concat();
        parts.next();
    }
    let arcs: Option<Vec<u32>> = arcs.into_iter().map(Some).chain(parts.map(|arc| arc.parse().ok())).collect();
    arcs.and_then(ObjectIdentifier::new).with_context(|| {
        format!("{text} is not an OID that the plugin knows: write it as numbers, such as 1.3.6.1.2.1.1.3.0")
    })
}

/// Formats arcs with dots between them.
pub fn format_arcs(arcs: &[u32]) -> String {
    arcs.iter().map(u32::to_string).collect::<Vec<_>>().join(".")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_oid_is_numeric_or_starts_with_a_known_name() {
        for text in ["sysUpTime.0", ".1.3.6.1.2.1.1.3.0"] {
            assert_eq!(format_arcs(&parse(text).unwrap()), "1.3.6.1.2.1.1.3.0");
        }
        assert!(parse("sysUptime.0").is_err() && parse("1.3.sysName").is_err());
    }

    #[test]
    fn the_readme_lists_every_known_object_name() {
        for (name, _) in NAMED_OBJECTS {
            assert!(include_str!("../README.md").contains(&format!("`{name}`")), "{name}");
        }
    }
}
