//! Parses any bytes as a plugin release, a saved plugin state, an OCI reference and an authentication challenge.
#![no_main]

use agent_node_rules::plugin::oci::{AuthChallenge, Reference};
use agent_node_rules::plugin::release::{Manifest, Release};
use agent_node_rules::plugin::saved_state::SavedPluginState;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    if let Ok(release) = Release::decode(bytes) {
        assert_eq!(&Manifest::decode(bytes).unwrap().0, release.manifest());
        assert_eq!(Release::decode(&release.encode().unwrap()), Ok(release));
    }
    if let Ok(state) = SavedPluginState::decode(bytes) {
        assert_eq!(SavedPluginState::decode(&state.encode()).unwrap(), state);
    }
    let text = String::from_utf8_lossy(bytes);
    if let Ok(reference) = Reference::parse(&text) {
        assert!(reference.repository.split('/').all(|segment| !segment.is_empty() && !segment.starts_with('.')));
    }
    let _ = AuthChallenge::parse(&text);
});
