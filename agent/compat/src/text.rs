//! Decodes the bytes of a file or request to a string.
//!
//! The text is UTF-8, unless a byte order mark says that it is UTF-16. Use this for HCL, JSON and expressions, never
//! for KV values, which are opaque bytes.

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
    #[error("the text has an incomplete UTF-16 character; save the text as UTF-8")]
    NotUtf16,
    /// One of the first two characters is NUL, as in UTF-32, and in UTF-16 without a byte order mark. Such text would
    /// otherwise pass as a template without any actions.
    #[error("the text has NUL characters; save the text as UTF-8")]
    Nul,
}

/// Decodes `bytes` and strips the byte order mark.
///
/// If lines end in a bare carriage return, each carriage return is converted to a newline. Without this conversion, a
/// comment in the text would continue past the end of its line.
///
/// # Errors
/// The bytes are in another encoding, or are corrupt.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, DecodeError> {
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => String::from_utf16le(rest).map_err(|_| DecodeError::NotUtf16)?.into(),
        [0xfe, 0xff, rest @ ..] => String::from_utf16be(rest).map_err(|_| DecodeError::NotUtf16)?.into(),
        [0xef, 0xbb, 0xbf, rest @ ..] => decode_utf8(rest)?,
        _ => decode_utf8(bytes)?,
    };
    if text.chars().take(2).any(|character| character == '\0') {
        return Err(DecodeError::Nul);
    }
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
    fn decodes_utf8_and_marked_utf16() {
        let marked = format!("\u{feff}{TEXT}");
        for bytes in [
            TEXT.as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            encode_as_utf16(&marked, u16::to_le_bytes),
            encode_as_utf16(&marked, u16::to_be_bytes),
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
        let half_a_pair = encode_as_utf16("\u{feff}a\nbc", u16::to_le_bytes).into_iter().chain([0x3c, 0xd8]).collect();
        let cut_short = encode_as_utf16("\u{feff}ab", u16::to_le_bytes).into_iter().chain(*b"c").collect();
        let utf32 = |text: &str| text.chars().flat_map(|letter| u32::from(letter).to_le_bytes()).collect();
        let cases: [(Vec<u8>, &str); 9] = [
            (
                b"a = 1\nname = \"K\xfcche\"".to_vec(),
                "line 2, column 10: byte 0xFC is not UTF-8; save the text as UTF-8",
            ),
            (
                "é\r\né\ré".bytes().chain([0x80]).collect(),
                "line 3, column 2: byte 0x80 is not UTF-8; save the text as UTF-8",
            ),
            (b"cut short: \xe2\x82".to_vec(), "line 1, column 12: byte 0xE2 is not UTF-8; save the text as UTF-8"),
            (half_a_pair, "the text has an incomplete UTF-16 character; save the text as UTF-8"),
            (cut_short, "the text has an incomplete UTF-16 character; save the text as UTF-8"),
            (encode_as_utf16("a = 1", u16::to_le_bytes), "the text has NUL characters; save the text as UTF-8"),
            (encode_as_utf16("a = 1", u16::to_be_bytes), "the text has NUL characters; save the text as UTF-8"),
            (utf32("a = 1"), "the text has NUL characters; save the text as UTF-8"),
            (utf32("\u{feff}a = 1"), "the text has NUL characters; save the text as UTF-8"),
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
