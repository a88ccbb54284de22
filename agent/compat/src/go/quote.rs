//! Quotes and unquotes strings like Go's `strconv`.

use std::sync::LazyLock;

use regex_syntax::hir::{Class, ClassUnicode, Hir, HirKind};

/// Puts `text` in double quotes and escapes unprintable characters (`%q`).
#[must_use]
pub fn quote(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            '\u{7}' => out.push_str("\\a"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\u{b}' => out.push_str("\\v"),
            c if is_printable(c) => out.push(c),
            c if c < ' ' => out.push_str(&format!("\\x{:02x}", u32::from(c))),
            c if c <= '\u{ffff}' => out.push_str(&format!("\\u{:04x}", u32::from(c))),
            c => out.push_str(&format!("\\U{:08x}", u32::from(c))),
        }
    }
    out.push('"');
    out
}

/// Whether a character is printable: a letter, mark, number, punctuation or symbol, or the ASCII space.
fn is_printable(c: char) -> bool {
    static PRINTABLE: LazyLock<ClassUnicode> =
        LazyLock::new(|| match regex_syntax::parse(r"[\pL\pM\pN\pP\pS]").map(Hir::into_kind) {
            Ok(HirKind::Class(Class::Unicode(class))) => class,
            _ => unreachable!("the pattern is a Unicode class"),
        });
    if c.is_ascii() {
        return !c.is_ascii_control();
    }
    let ranges = PRINTABLE.ranges();
    ranges.get(ranges.partition_point(|range| range.end() < c)).is_some_and(|range| range.start() <= c)
}

/// Decodes a quoted literal like Go's `strconv.Unquote`: double quotes with escapes, or backticks.
#[must_use]
pub fn unquote(literal: &str) -> Option<String> {
    // Byte escapes may produce invalid UTF-8. A lossy conversion is acceptable, because invalid UTF-8 cannot match any
    // stored name.
    unquote_bytes(literal).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

/// Decodes a quoted literal to bytes, which need not be valid UTF-8.
#[must_use]
pub fn unquote_bytes(literal: &str) -> Option<Vec<u8>> {
    let quote = literal.chars().next()?;
    let body = literal.get(1..literal.len().checked_sub(1)?)?;
    if quote == '`' {
        return Some(body.replace('\r', "").into_bytes());
    }
    let mut out = Vec::with_capacity(body.len());
    let mut rest = body;
    while let Some(c) = rest.chars().next() {
        rest = &rest[c.len_utf8()..];
        match c {
            '\n' => return None,
            '\\' => rest = unescape(rest, &mut out)?,
            _ => out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    Some(out)
}

/// Decodes the escape sequence after a backslash, and returns the remaining input.
fn unescape<'t>(text: &'t str, out: &mut Vec<u8>) -> Option<&'t str> {
    let kind = text.chars().next()?;
    let rest = &text[kind.len_utf8()..];
    let simple = match kind {
        'a' => 7,
        'b' => 8,
        'f' => 12,
        'n' => b'\n',
        'r' => b'\r',
        't' => b'\t',
        'v' => 11,
        '\\' => b'\\',
        '"' => b'"',
        'x' => return unescape_numeric(rest, 2, 16, out, true),
        'u' => return unescape_numeric(rest, 4, 16, out, false),
        'U' => return unescape_numeric(rest, 8, 16, out, false),
        '0'..='7' => return unescape_numeric(text, 3, 8, out, true),
        _ => return None,
    };
    out.push(simple);
    Some(rest)
}

fn unescape_numeric<'t>(text: &'t str, digits: usize, radix: u32, out: &mut Vec<u8>, byte: bool) -> Option<&'t str> {
    let number = text.get(..digits)?;
    if !number.chars().all(|c| c.is_digit(radix)) {
        return None;
    }
    let value = u32::from_str_radix(number, radix).ok()?;
    if byte {
        out.push(u8::try_from(value).ok()?);
    } else {
        out.extend_from_slice(char::from_u32(value)?.encode_utf8(&mut [0; 4]).as_bytes());
    }
    Some(&text[digits..])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The expected text matches the output of `consul kv put -flags` in Consul 1.8.7.
    #[test]
    fn unprintable_characters_are_escaped() {
        let text = "a\u{301}b\u{200b}c\u{a0}d\u{7f}\u{1}\u{e000}\u{1f600}\u{e0001}'\"\n";
        let quoted =
            concat!(r#""a"#, "\u{301}", r"b\u200bc\u00a0d\u007f\x01\ue000", "\u{1f600}", r#"\U000e0001'\"\n""#);
        assert_eq!(quote(text), quoted);
    }

    #[test]
    fn strings_are_unquoted_as_in_go() {
        for (literal, expected) in [
            (r#""n1""#, Some("n1")),
            (r#""\x6e1""#, Some("n1")),
            (r#""\1561""#, Some("n1")),
            (r#""\u00e9""#, Some("é")),
            (r#""a\nb""#, Some("a\nb")),
            (r"`a\n`", Some(r"a\n")),
            (r#""\q""#, None),
            (r#""n\""#, None),
            ("\"a\nb\"", None),
            (r#""\ud800""#, None),
            (r#""\400""#, None),
        ] {
            assert_eq!(unquote(literal).as_deref(), expected, "{literal}");
        }
    }

    proptest! {
        #[test]
        fn unquoting_reverses_quoting(text in any::<String>()) {
            prop_assert_eq!(unquote(&quote(&text)), Some(text));
        }
    }
}
