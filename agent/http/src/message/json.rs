//! JSON as Go's encoder writes it.
//!
//! `<`, `>`, `&` and the two Unicode line separators are escaped in all strings, because some clients in other
//! languages compare the output byte for byte. Pretty output is indented by 4 spaces and ends with a newline.

use std::io;

use serde::Serialize;
use serde_json::ser::{CompactFormatter, Formatter, PrettyFormatter, Serializer};

/// Serializes `value`. With `pretty`, the output is indented and ends with a newline.
///
/// # Panics
/// If a map has non-string keys. No response type of the API has such a map.
pub fn encode<T: Serialize + ?Sized>(value: &T, pretty: bool) -> Vec<u8> {
    let mut out = Vec::with_capacity(512);
    let result = match pretty {
        true => value.serialize(&mut Serializer::with_formatter(
            &mut out,
            GoEscapingFormatter(PrettyFormatter::with_indent(b"    ")),
        )),
        false => value.serialize(&mut Serializer::with_formatter(&mut out, GoEscapingFormatter(CompactFormatter))),
    };
    result.expect("responses have only string keys, and writing to a Vec cannot fail");
    if pretty {
        out.push(b'\n');
    }
    out
}

/// Encodes an array as [`encode`] does, but needs only one of its elements at a time.
pub fn encode_array(elements: impl IntoIterator<Item: Serialize>, pretty: bool) -> Vec<u8> {
    let mut array = ArrayEncoder::new(pretty);
    elements.into_iter().for_each(|element| array.push(&element));
    array.finish()
}

/// Encodes an array in parts.
pub struct ArrayEncoder {
    pretty: bool,
    is_empty: bool,
    out: Vec<u8>,
}

impl ArrayEncoder {
    /// Starts an array.
    pub fn new(pretty: bool) -> Self {
        ArrayEncoder { pretty, is_empty: true, out: vec![b'['] }
    }

    /// Adds an element.
    pub fn push(&mut self, element: &impl Serialize) {
        self.append(&encode(&[element], self.pretty));
    }

    /// Adds the elements of an array that was encoded with the same value of `pretty`.
    pub fn append(&mut self, array: &[u8]) {
        let elements = array[1..array.trim_ascii_end().len() - 1].trim_ascii_end();
        if !elements.is_empty() && !std::mem::take(&mut self.is_empty) {
            self.out.push(b',');
        }
        self.out.extend_from_slice(elements);
    }

    /// Removes and returns the output so far.
    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.out)
    }

    /// Ends the array, and returns the remaining output.
    pub fn finish(mut self) -> Vec<u8> {
        self.out.extend((self.pretty && !self.is_empty).then_some(b'\n'));
        self.out.push(b']');
        self.out.extend(self.pretty.then_some(b'\n'));
        self.out
    }
}

/// Appends a string with its quotes and escapes.
pub fn push_string(text: &str, out: &mut String) {
    let plain = |byte: u8| matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\' | b'<' | b'>' | b'&');
    if text.bytes().all(plain) {
        out.push('"');
        out.push_str(text);
        out.push('"');
    } else {
        out.push_str(&String::from_utf8(encode(text, false)).expect("JSON is UTF-8"));
    }
}

/// Appends a number.
pub fn push_number(number: u64, out: &mut String) {
    let mut digits = [0; 20];
    let mut at = digits.len();
    let mut rest = number;
    loop {
        at -= 1;
        digits[at] = b'0' + u8::try_from(rest % 10).expect("a digit");
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    out.extend(digits[at..].iter().copied().map(char::from));
}

/// Returns `true` only if `text` needs no Go-specific escaping: it contains no `<`, `>` or `&`, and no byte that could
/// start a Unicode line separator.
///
/// Scans each block without an early exit, so that the compiler can vectorize the loop.
fn is_free_of_chars_to_escape(text: &[u8]) -> bool {
    let special = |byte: &u8| matches!(byte, b'<' | b'>' | b'&' | 0xe2);
    let (blocks, rest) = text.as_chunks::<32>();
    blocks.iter().all(|block| !block.iter().fold(false, |found, byte| found | special(byte)))
        && !rest.iter().any(special)
}

/// Wraps a formatter to add Go's escapes.
struct GoEscapingFormatter<F>(F);

impl<F: Formatter> Formatter for GoEscapingFormatter<F> {
    fn write_string_fragment<W: ?Sized + io::Write>(&mut self, writer: &mut W, fragment: &str) -> io::Result<()> {
        let mut rest = fragment;
        if is_free_of_chars_to_escape(fragment.as_bytes()) {
            return writer.write_all(fragment.as_bytes());
        }
        while let Some(at) = rest.find(['<', '>', '&', '\u{2028}', '\u{2029}']) {
            let (plain, from) = rest.split_at(at);
            let special = from.chars().next().expect("find returns the position of a character");
            writer.write_all(plain.as_bytes())?;
            write!(writer, "\\u{:04x}", u32::from(special))?;
            rest = &from[special.len_utf8()..];
        }
        writer.write_all(rest.as_bytes())
    }

    fn begin_array<W: ?Sized + io::Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0.begin_array(writer)
    }

    fn end_array<W: ?Sized + io::Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0.end_array(writer)
    }

    fn begin_array_value<W: ?Sized + io::Write>(&mut self, writer: &mut W, first: bool) -> io::Result<()> {
        self.0.begin_array_value(writer, first)
    }

    fn end_array_value<W: ?Sized + io::Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0.end_array_value(writer)
    }

    fn begin_object<W: ?Sized + io::Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0.begin_object(writer)
    }

    fn end_object<W: ?Sized + io::Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0.end_object(writer)
    }

    fn begin_object_key<W: ?Sized + io::Write>(&mut self, writer: &mut W, first: bool) -> io::Result<()> {
        self.0.begin_object_key(writer, first)
    }

    fn begin_object_value<W: ?Sized + io::Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0.begin_object_value(writer)
    }

    fn end_object_value<W: ?Sized + io::Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0.end_object_value(writer)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn special_characters_are_escaped_as_in_go() {
        let text = String::from_utf8(encode("a<b>&\u{2028}\"\u{1}ü", false)).expect("JSON is UTF-8");
        assert_eq!(text, r#""a\u003cb\u003e\u0026\u2028\"\u0001ü""#);
    }

    #[test]
    fn special_characters_are_escaped_at_any_offset() {
        for length in 0..70 {
            let plain = "x".repeat(length);
            for special in ["<", "\u{2029}", "\u{2020}"] {
                let text =
                    String::from_utf8(encode(&format!("{plain}{special}{plain}"), false)).expect("JSON is UTF-8");
                let escaped = special.replace('<', r"\u003c").replace('\u{2029}', r"\u2029");
                assert_eq!(text, format!("\"{plain}{escaped}{plain}\""));
            }
        }
    }

    #[test]
    fn pretty_output_is_indented_by_four_spaces_and_ends_with_a_newline() {
        let text = String::from_utf8(encode(&json!({"a": [1], "b": {}}), true)).expect("JSON is UTF-8");
        assert_eq!(text, "{\n    \"a\": [\n        1\n    ],\n    \"b\": {}\n}\n");
    }
}
