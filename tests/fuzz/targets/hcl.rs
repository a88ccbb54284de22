//! Fuzzes HCL configuration, config entries and request paths. Each input must be parsed or rejected with a message.
#![no_main]

use agent_mesh_rules::access::ServiceIntentions;
use agent_mesh_rules::normalization::RequestNormalizer;
use agent_mesh_rules::{Entry, Kind, check_entry, report};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    match agent_compat::hcl::parse(text).map(|written| Entry::decode(&written)) {
        Err(refused) => assert!(!refused.to_string().is_empty()),
        Ok(Err(refused)) => assert!(!refused.to_string().is_empty()),
        Ok(Ok(mut entry)) => {
            // Earlier lictor versions may have stored invalid entries, so the code that reads entries must handle them.
            // Therefore compute the warnings and compile the intentions before validating the entry.
            let find = |kind: Kind, _: &str| (kind == entry.kind).then(|| entry.clone());
            assert!(report::warnings(&entry, &find).iter().all(|warning| !warning.contains('\n')));
            drop(ServiceIntentions::compile(&find, "web"));
            assert!(check_entry(&mut entry).err().is_none_or(|refused| !refused.to_string().is_empty()));
        }
    }
    let settings = RequestNormalizer::default();
    if let Ok(path) = settings.normalize_path(text) {
        assert_eq!(settings.normalize_path(&path).as_deref(), Ok(&*path));
        assert!(path.split('/').all(|segment| segment != ".."));
    }
});
