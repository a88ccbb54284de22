//! Fuzzes HCL configuration, config entries and request paths. Each input must be parsed or rejected with a message.
#![no_main]

use agent_core::mesh::access::ServiceIntentions;
use agent_core::mesh::normalization::Normalization;
use agent_core::mesh::{Entry, Kind, check, report};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    match agent_compat::hcl::parse(text).map(|written| Entry::read(&written)) {
        Err(refused) => assert!(!refused.to_string().is_empty()),
        Ok(Err(refused)) => assert!(!refused.to_string().is_empty()),
        Ok(Ok(mut entry)) => {
            // Use the entry before validating it, because earlier lictor versions may have stored invalid entries.
            let find = |kind: Kind, _: &str| (kind == entry.kind).then(|| entry.clone());
            assert!(report::warnings(&entry, &find).iter().all(|warning| !warning.contains('\n')));
            drop(ServiceIntentions::read(&find, "web"));
            assert!(check(&mut entry).err().is_none_or(|refused| !refused.to_string().is_empty()));
        }
    }
    let settings = Normalization::default();
    if let Ok(path) = settings.normalize_path(text) {
        assert_eq!(settings.normalize_path(&path).as_deref(), Ok(&*path));
        assert!(path.split('/').all(|segment| segment != ".."));
    }
});
