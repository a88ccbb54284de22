//! Fuzzes the parsers of crash logs and node diagnostics with the same bytes. When a parsed crash log is encoded again,
//! it must fit into its file.
#![no_main]

use agent_core::fleet::diagnostics::NodeDiagnostics;
use agent_core::fleet::diagnostics::crashes::{CrashHistory, FILE_BYTES, HostTime, SLOT_BYTES};
use agent_core::fleet::trailer::{decode, encode};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let mut history = CrashHistory::recover(bytes, &HostTime::default());
    history.record_previous_exit("was killed", &HostTime::default());
    assert_eq!(history.encode().len(), FILE_BYTES - SLOT_BYTES);
    if let Ok(Some(mut node)) = decode::<NodeDiagnostics>(bytes) {
        (node.node, node.version, node.release) = Default::default();
        node.shrink_to(4096);
        assert!(encode(&node).len() <= 4096);
    }
});
