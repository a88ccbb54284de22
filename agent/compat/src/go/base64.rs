//! Base64 decoding that matches Go: line breaks and trailing bits are ignored.
//!
//! The `base64` crate does the decoding. This module computes the error positions that Go would report.

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::general_purpose::{GeneralPurpose, PAD};

const GO_BASE64_ENGINE: GeneralPurpose = GeneralPurpose::new(&STANDARD, PAD.with_decode_allow_trailing_bits(true));

/// Decodes `text`.
///
/// # Errors
/// Invalid input fails with Go's message, `illegal base64 data at input byte N`.
pub fn decode(text: &[u8]) -> Result<Vec<u8>, String> {
    let symbols: Vec<u8> = text.iter().copied().filter(|byte| !is_line_break(*byte)).collect();
    GO_BASE64_ENGINE.decode(symbols).map_err(|_| format!("illegal base64 data at input byte {}", error_offset(text)))
}

fn is_line_break(byte: u8) -> bool {
    matches!(byte, b'\r' | b'\n')
}

/// Returns the offset at which Go's decoder fails: an invalid symbol, or the start of an incomplete 4-symbol group.
fn error_offset(text: &[u8]) -> usize {
    let mut symbols = text.iter().copied().enumerate().filter(|(_, byte)| !is_line_break(*byte));
    let mut in_group = 0;
    while let Some((at, symbol)) = symbols.next() {
        match symbol {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'+' | b'/' => in_group = (in_group + 1) % 4,
            b'=' if in_group == 2 => {
                return match symbols.next() {
                    Some((_, b'=')) => symbols.next().map_or(text.len(), |(at, _)| at),
                    Some((at, _)) => at - 1,
                    None => text.len(),
                };
            }
            b'=' if in_group == 3 => return symbols.next().map_or(text.len(), |(at, _)| at),
            _ => return at,
        }
    }
    text.len() - in_group
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn input_of_any_length_is_decoded_and_line_breaks_are_skipped() {
        for (text, bytes) in [
            ("", ""),
            ("aA==", "h"),
            ("aB==", "h"),
            ("aGk=", "hi"),
            ("aGVs", "hel"),
            ("aGVs\r\nbG8=\n", "hello"),
            ("aGVsbG8\n=\n", "hello"),
        ] {
            assert_eq!(decode(text.as_bytes()).unwrap(), bytes.as_bytes(), "{text:?}");
        }
    }

    #[test]
    fn errors_contain_the_same_byte_offsets_as_in_go() {
        for (text, at) in [
            ("!", 0),
            ("abc", 0),
            ("aGVsbG8", 4),
            ("aGVsbG8=x", 8),
            ("aA==x", 4),
            ("aGVs\n!", 5),
            ("a===", 1),
            ("aA=x", 2),
            ("aA=", 3),
        ] {
            let refused = decode(text.as_bytes()).unwrap_err();
            assert_eq!(refused, format!("illegal base64 data at input byte {at}"), "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn decoding_reverses_encoding(bytes in prop::collection::vec(any::<u8>(), 0..50)) {
            prop_assert_eq!(decode(GO_BASE64_ENGINE.encode(&bytes).as_bytes()), Ok(bytes));
        }
    }
}
