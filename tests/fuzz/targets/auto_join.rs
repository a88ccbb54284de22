//! Fuzzes the parsing of join entries, pod lists and mDNS responses.
#![no_main]

use agent_dns::mdns::Browser;
use agent_node_rules::auto_join::{Provider, pods};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    if let Some(Err(error)) = Provider::parse(&String::from_utf8_lossy(bytes)) {
        assert!(error.to_string().starts_with("provider="));
    }
    if let Ok(list) = serde_json::from_slice(bytes) {
        assert!(pods::pod_join_addresses(&list, false).all(|address| !address.is_empty()));
    }
    let Some(Ok(Provider::Mdns(query))) = Provider::parse("provider=mdns service=a") else { unreachable!() };
    let mut browser = Browser::new(&query).expect("the name is valid");
    browser.receive(bytes);
    assert!(!browser.build_query_packets(true).is_empty());
    assert!(browser.addresses().iter().all(|address| !address.ip().is_loopback()));
});
