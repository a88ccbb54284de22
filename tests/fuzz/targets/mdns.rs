//! Fuzzes the response parser of the `mdns` plugin. Every name must be within the limits of DNS, and appending bytes to
//! a packet must not reduce the number of parsed records.
#![no_main]

// Include the plugin's parser by path, because a WebAssembly component cannot be a dependency. The parser needs only
// the standard library.
#[path = "../../../plugins/mdns/src/response.rs"]
#[expect(dead_code, reason = "TTLs, ports and addresses can have any value")]
mod response;

use libfuzzer_sys::fuzz_target;
use response::{Data, Record, records};

fn assert_valid_name(labels: &[&[u8]]) {
    assert!(labels.iter().all(|label| (1..64).contains(&label.len())));
    assert!(labels.iter().map(|label| 1 + label.len()).sum::<usize>() < 255);
}

fuzz_target!(|packet: &[u8]| {
    let all = records(packet);
    assert!(records(&packet[..packet.len() / 2]).len() <= all.len());
    for Record { name, data, .. } in all {
        assert_valid_name(&name);
        match data {
            Data::Pointer(target) | Data::Service { host: target, .. } => assert_valid_name(&target),
            Data::Text(strings) => assert!(strings.iter().map(|text| 1 + text.len()).sum::<usize>() < packet.len()),
            Data::Address(_) => {}
        }
    }
});
