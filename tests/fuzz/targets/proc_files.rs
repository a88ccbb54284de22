//! Fuzzes the parsers of the files in `/proc` that plugins can query.
#![no_main]

use agent_runtime::mount_table::MountTable;
use agent_wasm::proc_files::{parse_cpu_times, parse_meminfo, parse_process};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let text = String::from_utf8_lossy(bytes);
    assert!(parse_cpu_times(&text).is_none() || text.starts_with("cpu "));
    assert!(parse_meminfo(&text).is_none_or(|memory| memory.total % 1024 == 0));
    assert!(parse_process(1, &text).is_none_or(|process| process.state != 'X' && !process.name.contains('\n')));
    assert!(MountTable::parse(&text).is_none_or(|table| table.topmost().len() <= text.lines().count()));
});
