//! Fuzzes the reader of Consul snapshots. Each input must be parsed or rejected with a message.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    if let Err(refused) = agent_core::consul_snapshot::read(bytes) {
        assert!(!refused.to_string().is_empty());
    }
});
