//! The oldest version with which an agent works in a cluster, a federation or a fleet.

use semver::Version;

/// The gossip tag with an agent's version.
pub const VERSION_TAG: &str = "lictor";

/// The major and minor number.
const OLDEST_PEER: (u64, u64) = (0, 11);

/// A peer that is refused. Both sides show the text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{name} runs {version}, which is too old: upgrade it to lictor {}.{} first", OLDEST_PEER.0, OLDEST_PEER.1)]
pub struct OutdatedPeer {
    name: String,
    version: String,
}

/// Whether a server can work for a hub in its own datacenter or federation. A leader of 0.11 would stop the definitions
/// from such a hub.
pub fn supports_datacenter_targets(version: Option<&str>) -> bool {
    version.and_then(|text| Version::parse(text).ok()).is_some_and(|it| (it.major, it.minor) >= (0, 12))
}

/// Checks the version that a peer states, if it states one.
///
/// # Errors
/// The peer is too old.
pub fn check_peer_version(name: &str, version: Option<&str>) -> Result<(), OutdatedPeer> {
    let version = match version.map(Version::parse) {
        Some(Ok(version)) if (version.major, version.minor) >= OLDEST_PEER => return Ok(()),
        Some(Ok(version)) => format!("lictor {}.{}", version.major, version.minor),
        Some(Err(_)) | None => "an unknown version".to_owned(),
    };
    Err(OutdatedPeer { name: format!("{:.128}", name.escape_debug().to_string()), version })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_as_numbers() {
        for version in [env!("CARGO_PKG_VERSION"), "0.11.0-rc.1", "0.100.0", "1.0.0"] {
            assert_eq!(check_peer_version("a", Some(version)), Ok(()));
        }
        let refusal = |version| check_peer_version("a\n", version).unwrap_err().to_string();
        assert_eq!(refusal(Some("0.9.3")), "a\\n runs lictor 0.9, which is too old: upgrade it to lictor 0.11 first");
        assert!([None, Some("x")].map(refusal).iter().all(|text| text.contains("an unknown version")));
    }
}
