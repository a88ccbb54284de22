//! Finds the encoding of a response body: in its byte order mark, in `Content-Type`, or in the document itself.

use encoding_rs::{UTF_16BE, UTF_16LE, WINDOWS_1252};

use crate::text::{self, Charset};
use crate::{Result, bail};

/// The length of the prefix of a document that is searched for a declaration.
const PRESCAN_BYTES: usize = 4096;

pub(super) fn decode(content_type: &str, body: &[u8]) -> Result<String> {
    if let Some(charset) = text::detect_unicode(body) {
        return charset.decode_declared(body);
    }
    match (declared(content_type, body), str::from_utf8(body)) {
        (None, _) => text::decode(body),
        _ if is_compressed(body) => bail!("the body is compressed, but the response has no Content-Encoding"),
        (Some(Ok(charset)), Err(_)) if is_mostly_utf8(body, charset) => Ok(text::decode_mixed(body)),
        (Some(Ok(charset)), Ok(text)) if is_mislabeled(text, charset) => Ok(text.to_owned()),
        // Labels such as `utf8mb4` and `none` are harmless. Zero bytes and escapes indicate UTF-32 and ISO 2022.
        (Some(Err(_)), Ok(text)) if !text.contains(['\0', '\x1b', '\x0e']) => Ok(text.to_owned()),
        (Some(charset), _) => charset?.decode_declared(body),
    }
}

/// Whether valid UTF-8 overrides the declared `charset`, which often is only the server's default. Other encodings
/// almost never yield valid UTF-8, except for short East Asian words that look like two-byte sequences.
fn is_mislabeled(text: &str, charset: Charset) -> bool {
    let is_certain = || text.chars().all(|it| it.len_utf8() != 2) || charset.decode(text.as_bytes()).is_err();
    charset.0.is_single_byte() || text::is_printable(text.as_bytes()) && is_certain()
}

/// The same as [`is_mislabeled`], for UTF-8 with stray bytes.
fn is_mostly_utf8(body: &[u8], charset: Charset) -> bool {
    // A Latin-1 letter with punctuation after it can be valid UTF-8 by chance, but only for one character of another script.
    let is_evidence = |run: &str| run.chars().count() > 1 || run.starts_with(|it| it <= 'ÿ');
    let mut runs = body.utf8_chunks().flat_map(|chunk| chunk.valid().split(|it: char| it.is_ascii()));
    charset.0 == WINDOWS_1252 && runs.any(is_evidence)
        || [UTF_16LE, UTF_16BE].contains(&charset.0) && text::has_only_stray_bytes(body)
}

/// Recognizes gzip and zlib data, which a single-byte charset would decode without an error.
fn is_compressed(body: &[u8]) -> bool {
    matches!(body, [0x1f, 0x8b, ..] | [0x78, 0x01 | 0x5e | 0x9c | 0xda, ..])
        && !text::extends_ascii(body)
        && !body.is_ascii()
}

fn declared(content_type: &str, body: &[u8]) -> Option<Result<Charset>> {
    if let Some(label) = attribute(&content_type.to_ascii_lowercase(), "charset") {
        return Some(Charset::from_label(label));
    }
    let markup = body.trim_ascii_start().strip_prefix(b"<")?;
    let markup = String::from_utf8_lossy(&markup[..markup.len().min(PRESCAN_BYTES)]).to_ascii_lowercase();
    let charset = Charset::from_label(label_in_markup(&markup)?);
    // A declaration that is readable as ASCII is not in UTF-16, whatever it says.
    Some(charset.map(|charset| Charset(charset.0.output_encoding())))
}

/// Returns the label in an XML declaration or HTML `meta` tag. `markup` starts after the first `<`.
fn label_in_markup(mut markup: &str) -> Option<&str> {
    loop {
        let (tag, rest) = markup.split_once(if markup.starts_with("!--") { "-->" } else { ">" })?;
        let label = match tag.split_ascii_whitespace().next() {
            Some("?xml") => attribute(tag, "encoding"),
            Some("meta") => attribute(tag, "charset"),
            _ => None,
        };
        if label.is_some() {
            return label;
        }
        (_, markup) = rest.split_once('<')?;
    }
}

fn attribute<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let value = text.split_once(name)?.1.trim_start().strip_prefix('=')?;
    value.split([' ', '"', '\'', ';', ',', '/']).find(|part| !part.is_empty())
}

#[cfg(test)]
mod tests {
    use super::decode;

    #[test]
    fn a_body_is_decoded_in_its_own_encoding() {
        let cases: [(&str, &[u8], &str); 21] = [
            ("text/html; charset=iso-8859-1", b"St\xc3\xb6rung 4\xb0C", "Störung 4°C"),
            ("text/html; charset=iso-8859-1", b"\xabgro\xdf\xbb", "«groß»"),
            ("text/html; charset=utf-16", b"ALARM 4\xb0C ", "ALARM 4°C "),
            ("text/html; charset=utf-8", b"St\xc3\xb6rung 4\xb0C", "Störung 4°C"),
            ("text/html; charset=utf-8", b"name=\xff state=OK", "state=OK"),
            ("", b"\xef\xbb\xbfair=4\xb0C", "air=4°C"),
            ("text/plain; charset=utf-16", b"state=OK", "state=OK"),
            ("text/plain; charset=gb2312", "故障".as_bytes(), "故障"),
            ("text/plain; charset=gb2312", b"\xcd\xa3\xd6\xb9", "停止"),
            ("text/plain; Charset=\"ISO-8859-1\"", b"St\xf6rung", "Störung"),
            ("text/plain; charset=iso-8859-1", "Störung".as_bytes(), "Störung"),
            ("text/plain; charset=utf8mb4", "Störung".as_bytes(), "Störung"),
            ("text/plain; charset=gb2312", b"\xb9\xca\xd5\xcf", "故障"),
            ("text/plain; charset=utf-8", b"\xff\xfe\xf6\0", "ö"),
            ("", b"O\0K\0", "OK"),
            ("", b"Gr\xf6\xdfe\0", "Größe\0"),
            ("", b"St\xc3\xb6rung 90\xb0C", "Störung 90°C"),
            ("", b"<?xml version='1.0' encoding='iso-8859-15'?>\xa4", "€"),
            ("", b"<?xml version='1.0' encoding='utf-16'?>ok", "ok"),
            ("", b"<!-- <a><meta charset=utf-8> --><META charset=windows-1251>\xe4\xe0", "да"),
            ("", b"<html><meta http-equiv=Content-Type content='text/html; charset=latin2'/>\xb3", "ł"),
        ];
        for (content_type, body, end) in cases {
            let text = decode(content_type, body).expect(end);
            assert!(text.ends_with(end), "{text}");
        }
    }

    #[test]
    fn a_body_that_cannot_be_decoded_is_an_error() {
        let cases: [(&str, &[u8]); 10] = [
            ("text/plain; charset=iso-8859-1", b"\x1f\x8b\x08\0ab"),
            ("text/plain; charset=iso-8859-1", b"x\x9cs\xf4q\x0c\xf2\x05\0\x04.\x01n"),
            ("text/plain; charset=utf-8", b"alarm=\xe4\xe0"),
            ("text/plain; charset=utf-8", b"state=\xb9\xca\xd5\xcf"),
            ("text/plain; charset=utf-8", b"\x1f\x8b\x08\0ab"),
            ("text/plain; charset=utf-8", b"St\xf6rung"),
            ("text/plain; charset=cp437", b"St\x94rung"),
            ("text/plain; charset=utf-32", b"A\0\0\0"),
            ("", b"\xe0\xe2\xe0\xf0\xe8\xff"),
            ("", b"\x1f\x8b\x08"),
        ];
        for (content_type, body) in cases {
            assert!(decode(content_type, body).is_err(), "{body:?}");
        }
    }
}
