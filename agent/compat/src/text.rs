//! Decodes the bytes of a file or request to a string.
//!
//! Accepts UTF-8 and UTF-16, with or without a byte order mark. Other encodings are rejected with the position of the
//! error. Use this for HCL, JSON and expressions, never for KV values, which are opaque bytes.

use std::borrow::Cow;

/// A decoding error. Its message includes the remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// An invalid UTF-8 byte.
    #[error("line {line}, column {column}: byte 0x{byte:02X} is not UTF-8; save the text as UTF-8")]
    NotUtf8 {
        /// The line, starting at 1.
        line: usize,
        /// The column in characters, starting at 1.
        column: usize,
        /// The invalid byte.
        byte: u8,
    },
    /// An incomplete UTF-16 character.
    #[error("line {line}, column {column}: incomplete UTF-16 character; save the text as UTF-8")]
    NotUtf16 {
        /// The line, starting at 1.
        line: usize,
        /// The column in characters, starting at 1.
        column: usize,
    },
    /// UTF-32, which is unsupported because no tool writes configuration files in it.
    #[error("UTF-32 text is not supported; save it as UTF-8")]
    Utf32,
}

/// Decodes `bytes` and strips the byte order mark.
///
/// UTF-16 without a byte order mark is detected by the zero byte in its first character. This works because every
/// supported format starts with an ASCII character and contains no NUL characters.
///
/// If lines end in a bare carriage return, each carriage return is converted to a newline. Without this conversion, a
/// comment in the text would continue past the end of its line.
///
/// # Errors
/// The bytes are in another encoding, or are corrupt.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, DecodeError> {
    let text = match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] | [1..=255, 0, 0, 0, ..] | [0, 0, 0, 1..=255, ..] => {
            return Err(DecodeError::Utf32);
        }
        [0xff, 0xfe, rest @ ..] => decode_utf16_bytes(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => decode_utf16_bytes(rest, u16::from_be_bytes)?,
        [1..=255, 0, ..] => decode_utf16_bytes(bytes, u16::from_le_bytes)?,
        [0, 1..=255, ..] => decode_utf16_bytes(bytes, u16::from_be_bytes)?,
        [0xef, 0xbb, 0xbf, rest @ ..] => decode_utf8(rest)?,
        _ => decode_utf8(bytes)?,
    };
    Ok(match text.contains('\r') && !text.contains('\n') {
        true => Cow::Owned(text.replace('\r', "\n")),
        false => text,
    })
}

fn decode_utf8(bytes: &[u8]) -> Result<Cow<'_, str>, DecodeError> {
    std::str::from_utf8(bytes).map(Cow::Borrowed).map_err(|error| {
        let (before, wrong) = bytes.split_at(error.valid_up_to());
        let (line, column) = position_after(&String::from_utf8_lossy(before));
        DecodeError::NotUtf8 { line, column, byte: wrong.first().copied().unwrap_or_default() }
    })
}

fn decode_utf16_bytes(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<Cow<'_, str>, DecodeError> {
    let (pairs, odd) = bytes.as_chunks::<2>();
    let mut text = String::with_capacity(pairs.len());
    for character in char::decode_utf16(pairs.iter().map(|pair| unit(*pair))) {
        match character {
            Ok(character) => text.push(character),
            Err(_) => return Err(incomplete_utf16_error(&text)),
        }
    }
    if odd.is_empty() { Ok(Cow::Owned(text)) } else { Err(incomplete_utf16_error(&text)) }
}

fn incomplete_utf16_error(before: &str) -> DecodeError {
    let (line, column) = position_after(before);
    DecodeError::NotUtf16 { line, column }
}

/// Returns the line and column just after `text`, both starting at 1. A line ends in `\n`, `\r\n` or `\r`.
fn position_after(text: &str) -> (usize, usize) {
    let ends = |text: &str| text.matches('\n').count() + text.matches('\r').count() - text.matches("\r\n").count();
    let last = text.rsplit(['\n', '\r']).next().unwrap_or_default();
    (1 + ends(text), 1 + last.chars().count())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const TEXT: &str = "# Küche 🍳\nnode_name = \"attic\"\n";

    fn encode_as_utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn decodes_utf8_and_utf16_with_or_without_a_byte_order_mark() {
        let marked = format!("\u{feff}{TEXT}");
        for bytes in [
            TEXT.as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            encode_as_utf16(&marked, u16::to_le_bytes),
            encode_as_utf16(&marked, u16::to_be_bytes),
            encode_as_utf16(TEXT, u16::to_le_bytes),
            encode_as_utf16(TEXT, u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(TEXT), "{bytes:x?}");
        }
    }

    #[test]
    fn decoding_utf8_borrows_the_input() {
        assert!(matches!(decode(b"{}\r\n"), Ok(Cow::Borrowed("{}\r\n"))));
        assert!(matches!(decode(b"\xef\xbb\xbf{}"), Ok(Cow::Borrowed("{}"))));
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn bare_carriage_returns_become_newlines() {
        assert_eq!(decode(b"# a\rb = 1\r").as_deref(), Ok("# a\nb = 1\n"));
        assert_eq!(decode(b"# a\r\nb = \"\r\"\n").as_deref(), Ok("# a\r\nb = \"\r\"\n"), "some end in a new line");
    }

    #[test]
    fn text_that_is_not_valid_utf8_or_utf16_is_rejected_with_a_remedy() {
        let half_a_pair = encode_as_utf16("a\nbc", u16::to_le_bytes).into_iter().chain([0x3c, 0xd8]).collect();
        let cut_short = encode_as_utf16("ab", u16::to_le_bytes).into_iter().chain(*b"c").collect();
        let utf32 = |text: &str| text.chars().flat_map(|letter| u32::from(letter).to_le_bytes()).collect();
        let cases: [(Vec<u8>, &str); 7] = [
            (
                b"a = 1\nname = \"K\xfcche\"".to_vec(),
                "line 2, column 10: byte 0xFC is not UTF-8; save the text as UTF-8",
            ),
            (
                "é\r\né\ré".bytes().chain([0x80]).collect(),
                "line 3, column 2: byte 0x80 is not UTF-8; save the text as UTF-8",
            ),
            (b"cut short: \xe2\x82".to_vec(), "line 1, column 12: byte 0xE2 is not UTF-8; save the text as UTF-8"),
            (half_a_pair, "line 2, column 3: incomplete UTF-16 character; save the text as UTF-8"),
            (cut_short, "line 1, column 3: incomplete UTF-16 character; save the text as UTF-8"),
            (utf32("a = 1"), "UTF-32 text is not supported; save it as UTF-8"),
            (utf32("\u{feff}a = 1"), "UTF-32 text is not supported; save it as UTF-8"),
        ];
        for (bytes, reason) in cases {
            assert_eq!(decode(&bytes).map_err(|error| error.to_string()), Err(reason.to_owned()), "{bytes:x?}");
        }
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = decode(&bytes).map_err(|error| error.to_string());
        }
    }
}
