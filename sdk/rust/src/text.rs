//! Decodes the text that a device sends. A check that searches wrongly decoded text for a fault would pass, so bytes
//! that cannot be decoded are an error. Errors never quote the text, because it may contain a secret.

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE, WINDOWS_1252};

use crate::{Context, Result, ensure};

/// Western European words have at most this many adjacent letters outside ASCII. Other alphabets have longer runs.
const ADJACENT_ACCENTS_MAX: usize = 3;

/// A character encoding of the WHATWG Encoding Standard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Charset(pub(crate) &'static Encoding);

impl Charset {
    /// Looks up a label such as `utf-8`, `latin1` or `shift_jis`.
    ///
    /// # Errors
    /// The label is unknown.
    pub fn from_label(label: &str) -> Result<Charset> {
        // Python's spellings, such as `latin-1` and `utf_8`, are not in the standard.
        let spellings = [label.to_owned(), label.replace('_', "-"), label.replace(['-', '_'], "")];
        let encoding = spellings.iter().find_map(|label| Encoding::for_label_no_replacement(label.as_bytes()));
        encoding.map(Charset).with_context(|| {
            let shown: String = label.chars().take(40).collect();
            format!("the charset {shown:?} is not supported: set charset to a name such as utf-8, latin1 or shift_jis")
        })
    }

    /// The encoding that the byte order mark at the start of a text declares.
    pub fn from_byte_order_mark(bytes: &[u8]) -> Option<Charset> {
        Encoding::for_bom(bytes).map(|(encoding, _)| Charset(encoding))
    }

    /// The standard name of the encoding.
    pub fn name(self) -> &'static str {
        self.0.name()
    }

    /// Decodes text, and removes its byte order mark.
    ///
    /// # Errors
    /// The bytes are not valid in this encoding.
    pub fn decode(self, bytes: &[u8]) -> Result<String> {
        let (text, has_errors) = self.0.decode_with_bom_removal(bytes);
        ensure!(!has_errors, "the text is not valid {}: set charset to the device's encoding", self.name());
        Ok(text.into_owned())
    }

    /// Like [`Charset::decode`], but tolerates stray bytes in UTF-8, such as the firmware's degree sign.
    pub(crate) fn decode_declared(self, bytes: &[u8]) -> Result<String> {
        self.decode(bytes).or_else(|error| match self.0 == UTF_8 && has_only_stray_bytes(bytes) {
            true => Ok(decode_mixed(bytes).trim_start_matches('\u{feff}').to_owned()),
            false => Err(error),
        })
    }

    /// Like [`Charset::decode`], but replaces invalid bytes with U+FFFD.
    pub fn decode_lossy(self, bytes: &[u8]) -> String {
        self.0.decode_with_bom_removal(bytes).0.into_owned()
    }
}

/// Decodes text that declares no encoding. Bytes that are not UTF-8 are read as Windows-1252, a superset of Latin-1.
/// Both can occur in one text, for example a name that a user entered and the firmware's degree sign.
///
/// # Errors
/// The bytes look like binary data or like another alphabet.
pub fn decode(bytes: &[u8]) -> Result<String> {
    if let Some((encoding, _)) = Encoding::for_bom(bytes) {
        return Charset(encoding).decode_declared(bytes);
    }
    if let Ok(text) = str::from_utf8(bytes) {
        return Ok(text.to_owned());
    }
    ensure!(is_western_text(bytes), "the text is neither UTF-8 nor Latin-1: set charset to the device's encoding");
    Ok(decode_mixed(bytes))
}

/// Whether the bytes are text in some superset of ASCII, rather than binary or compressed data. Even if their encoding
/// is unknown, a search for an ASCII word is then reliable.
pub fn extends_ascii(bytes: &[u8]) -> bool {
    let bytes = without_terminator(bytes);
    // One in nine bytes of compressed data is a control character.
    let controls = bytes.iter().filter(|byte| is_control(byte)).count();
    let has_word = bytes.windows(2).any(|pair| pair.iter().all(u8::is_ascii_alphanumeric));
    has_word && !has_binary_data(bytes) && controls <= bytes.len() / 64
}

/// Whether the bytes are UTF-8 without control characters.
pub(crate) fn is_printable(bytes: &[u8]) -> bool {
    str::from_utf8(bytes).is_ok() && !without_terminator(bytes).iter().any(is_control)
}

fn is_control(byte: &u8) -> bool {
    byte.is_ascii_control() && !byte.is_ascii_whitespace()
}

/// Whether each invalid sequence stands alone, and cannot be a letter of a word in another encoding.
pub(crate) fn has_only_stray_bytes(bytes: &[u8]) -> bool {
    let may_be_letter = |character: char| character.is_alphabetic() || !character.is_ascii();
    let following = bytes.utf8_chunks().skip(1).map(|chunk| chunk.valid()).chain([" "]);
    extends_ascii(bytes)
        && bytes.utf8_chunks().zip(following).all(|(chunk, next)| match chunk.invalid() {
            _ if !next.starts_with(|character: char| character.is_ascii()) => false,
            // The no-break space, and the signs for degree and micro.
            [] | [0xa0 | 0xb0 | 0xb5] => true,
            _ => !chunk.valid().ends_with(may_be_letter) && !next.starts_with(may_be_letter),
        })
}

/// Decodes UTF-8, and any other bytes as Windows-1252.
pub(crate) fn decode_mixed(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.push_str(&Charset(WINDOWS_1252).decode_lossy(chunk.invalid()));
    }
    text
}

/// Recognizes a document's encoding by its byte order mark, or by the zero bytes of UTF-16.
pub(crate) fn detect_unicode(bytes: &[u8]) -> Option<Charset> {
    match bytes {
        [1..=127, 0, 1..=127, 0, ..] => Some(Charset(UTF_16LE)),
        [0, 1..=127, 0, 1..=127, ..] => Some(Charset(UTF_16BE)),
        _ => Encoding::for_bom(bytes).map(|(encoding, _)| Charset(encoding)),
    }
}

/// Some devices send the terminator of a C string.
fn without_terminator(mut bytes: &[u8]) -> &[u8] {
    while let [rest @ .., 0] = bytes {
        bytes = rest;
    }
    bytes
}

/// Serial protocols and terminals use the other control characters.
fn has_binary_data(bytes: &[u8]) -> bool {
    without_terminator(bytes).iter().any(|byte| matches!(byte, 0 | 0x1f))
}

fn is_western_text(bytes: &[u8]) -> bool {
    // Windows-1252 leaves five bytes unassigned.
    let is_letter = |byte: &u8| !matches!(byte, 0x81 | 0x8d | 0x8f | 0x90 | 0x9d);
    let is_western = |run: &[u8]| {
        const NO_BREAK_SPACE: u8 = 0xa0;
        run.iter().all(is_letter) && run.iter().filter(|byte| **byte != NO_BREAK_SPACE).count() <= ADJACENT_ACCENTS_MAX
    };
    !has_binary_data(bytes) && bytes.split(u8::is_ascii).all(|run| str::from_utf8(run).is_ok() || is_western(run))
}
