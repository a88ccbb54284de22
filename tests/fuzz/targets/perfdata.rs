//! Fuzzes the Nagios performance data in a script's output. Each value must be finite, and have a valid metric name and
//! printable labels.
#![no_main]

use agent_node_rules::health::perfdata::{PerfDataValue, parse};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let output = String::from_utf8_lossy(bytes);
    for PerfDataValue { name, labels, value } in
        [false, true].into_iter().flat_map(|is_truncated| parse(&output, is_truncated))
    {
        assert!(value.is_finite());
        assert!(name.len() <= 64 && name.starts_with(|c: char| c.is_ascii_lowercase()));
        assert!(name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_')));
        assert!(labels.iter().all(|(_, text)| !text.is_empty() && !text.contains(char::is_control)));
    }
});
