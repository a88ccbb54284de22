//! Fuzzes the bytes that a service sends to a mesh proxy. The proxy repairs the response head, and the result must not
//! depend on how the bytes are split. Every line of the repaired head must be unambiguous to any parser.
#![no_main]

use agent_compat::http1::{ConnectionUse, ResponseHeadRepairer};
use libfuzzer_sys::fuzz_target;

/// The limit on the size of a head. It is low, so that some inputs exceed it.
const HEAD_BYTES_MAX: usize = 1024;

/// Repairs a response that arrives in pieces of `size` bytes. Returns `None` if the response is rejected.
fn repair_head_in_chunks(response: &[u8], size: usize, connection: ConnectionUse) -> Option<Vec<u8>> {
    let mut repairer = ResponseHeadRepairer::new(HEAD_BYTES_MAX, connection);
    let mut output = Vec::new();
    let mut is_done = false;
    for piece in response.chunks(size) {
        match is_done {
            true => output.extend_from_slice(piece),
            false => is_done = repairer.feed(piece, &mut output).ok()?,
        }
    }
    Some(output)
}

fuzz_target!(|bytes: &[u8]| {
    // The output for a single request can be any text, so this only looks for panics.
    repair_head_in_chunks(bytes, 3, ConnectionUse::OneRequest);

    let repaired = repair_head_in_chunks(bytes, usize::MAX, ConnectionUse::Pooled);
    assert_eq!(repaired, repair_head_in_chunks(bytes, 3, ConnectionUse::Pooled));

    let repaired = String::from_utf8_lossy(repaired.as_deref().unwrap_or_default());
    let Some((head, _)) = repaired.split_once("\r\n\r\n") else { return assert!(repaired.is_empty()) };
    assert!(!head.split("\r\n").any(|line| line.contains(['\r', '\n', '\0'])));
    for header in head.split("\r\n").skip(1) {
        let (name, value) = header.split_once(": ").expect("a header has a name");
        assert!(!name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':'));
        assert!(value.bytes().all(|byte| byte == b'\t' || !byte.is_ascii_control()));
    }
});
