//! Fuzzes KV request paths. An extracted key is never longer than its path, and a cleaned path needs no further
//! cleaning.
#![no_main]

use agent_endpoints::server::kv_key;
use agent_http::message::path::normalized_path;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|path: &str| {
    if let Some(key) = kv_key(path) {
        assert!(key.len() <= path.len());
    }
    if let Some(clean) = normalized_path(path) {
        assert_eq!(normalized_path(&clean), None);
    }
});
