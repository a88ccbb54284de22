//! Fuzzes the SDK's parser of Digest challenges. It must end, and return no more text than the header has.
#![no_main]

// The SDK is built for WebAssembly, but this file needs only the standard library.
#[path = "../../../sdk/rust/src/http/challenges.rs"]
mod parser;

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let header = String::from_utf8_lossy(bytes);
    let mut length = 0;
    for (scheme, parameters) in parser::challenges(&header) {
        assert!(!scheme.contains([' ', ',', '=']));
        length += scheme.len() + parameters.iter().map(|(name, value)| name.len() + 1 + value.len()).sum::<usize>();
    }
    assert!(length <= header.len());
});
