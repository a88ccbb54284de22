//! Fuzzes the parsers of crash logs and node diagnostics with the same bytes. When a parsed crash log is encoded again,
//! it must fit into its file.
#![no_main]

use agent_core::trailer::{decode, encode};
use agent_monitor_rules::diagnostics::NodeDiagnostics;
use agent_monitor_rules::diagnostics::crashes::{
    BYTES_PER_CRASH_RECORD, CRASH_FILE_BYTES, CrashHistory, HostTimestamp,
};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let mut history = CrashHistory::recover(bytes, &HostTimestamp::default());
    history.record_previous_exit("was killed", &HostTimestamp::default());
    assert_eq!(history.encode().len(), CRASH_FILE_BYTES - BYTES_PER_CRASH_RECORD);
    if let Ok(Some(mut node)) = decode::<NodeDiagnostics>(bytes) {
        (node.node, node.version, node.release) = Default::default();
        node.shrink_to(4096);
        assert!(encode(&node).len() <= 4096);
    }
});
