//! Fuzzes text decoding. Each input must be decoded correctly or rejected with a message. UTF-8 stays unchanged, except
//! for its byte order mark and line endings. Also fuzzes the parser for the target argument of `lictor site forward`.
#![no_main]

use agent_compat::text::decode;
use agent_fleet_records::forward::Target;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    match decode(bytes) {
        Ok(text) => {
            let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
            let marked = [&[0xfe, 0xff], utf16.as_slice()].concat();
            assert_eq!(decode(&marked).as_deref(), Ok(&*text));
            if let Ok(target) = text.parse::<Target>() {
                assert_eq!(target.to_string().parse::<Target>(), Ok(target));
            }
        }
        Err(refused) => assert!(!refused.to_string().is_empty()),
    }
});
