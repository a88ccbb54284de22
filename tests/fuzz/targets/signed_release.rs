//! Fuzzes release assignments: each input is assigned to a node as the text of a release. The node must reject the
//! release unless it is signed with the configured release key. The fuzzer cannot forge a signature, so this fuzz
//! target also signs each valid manifest itself, to reach the checks that follow signature verification.
#![no_main]

use agent_core::signature::SigningKey;
use agent_fleet_records::release::{AssignedReleases, ReleaseKey, SignedRelease};
use agent_fleet_rules::release::{NodeProperties, ReleaseRecord, SupportedDataFormats};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let text = String::from_utf8_lossy(bytes);
    let key = SigningKey::from_seed(&[7; 32]).0;
    let node = NodeProperties {
        site: "shop-1".to_owned(),
        is_server: true,
        platform: "aarch64-edge".to_owned(),
        configured_keys: vec![ReleaseKey(key.public())],
        installed_version: "0.8.0".to_owned(),
        compatibility: SupportedDataFormats { level: 1, disk_format: 1 },
    };
    let accept = |text: &str| {
        let agent = Some(text.to_owned());
        let config = Some(text.to_owned());
        let assignments = [AssignedReleases { agent, config: None }, AssignedReleases { agent: None, config }];
        assignments
            .map(|assigned| ReleaseRecord::default().verify_assigned_releases(&assigned, &node).unwrap_or_default())
    };
    assert!(accept(&text).iter().all(|candidate| candidate.selection.releases().next().is_none()));

    let Ok(release) = SignedRelease::parse(&text) else { return };
    let Ok(signed) = SignedRelease::sign(&release.manifest, &[key]) else { return };
    let [agent, config] = accept(&signed);
    if let Some(manifest) = agent.manifests.agent {
        assert_eq!(manifest, release.manifest);
        // The plugin names must be safe, because a node uses them as paths.
        assert!(manifest.builds[&node.platform].plugins.keys().all(|name| !name.contains('/') && name != ".."));
    }
    assert!(config.manifests.config.is_none_or(|manifest| manifest.config.is_some()));
});
