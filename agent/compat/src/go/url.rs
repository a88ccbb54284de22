//! Escapes and unescapes URL paths and queries like Go's `net/url`.
//!
//! A plus sign is literal in a path and means a space in a query. The escaping must match Go's, because clients compare
//! escaped strings, and error messages contain them.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::sort::CompactSort;

const ESCAPED_IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED_IN_QUERY
    .remove(b'$')
    .remove(b'&')
    .remove(b'+')
    .remove(b',')
    .remove(b'/')
    .remove(b':')
    .remove(b';')
    .remove(b'=')
    .remove(b'@');

/// Escapes a path like Go's `URL.EscapedPath`. Slashes are not escaped.
#[must_use]
pub fn escape_path(path: &str) -> String {
    utf8_percent_encode(path, ESCAPED_IN_PATH).to_string()
}

/// Unescapes a path. Returns `None` if an escape is malformed or the result is not UTF-8.
#[must_use]
pub fn unescape_path(path: &str) -> Option<String> {
    String::from_utf8(unescape(path, false)?).ok()
}

/// Encodes a query string, sorted by name. Values of the same name keep their order.
#[must_use]
pub fn encode_query(parameters: &[(String, String)]) -> String {
    let mut sorted: Vec<&(String, String)> = parameters.iter().collect();
    sorted.compact_sort_by(|a, b| a.0.cmp(&b.0));
    let mut text = String::new();
    for (name, value) in sorted {
        if !text.is_empty() {
            text.push('&');
        }
        text.push_str(&escape_query(name));
        text.push('=');
        text.push_str(&escape_query(value));
    }
    text
}

/// Escapes a query component (`QueryEscape`). Spaces become plus signs.
#[must_use]
pub fn escape_query(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED_IN_QUERY).to_string().replace("%20", "+")
}

/// Parses query parameters in order. A semicolon is also a separator, as in the version of Go that Consul 1.8 was built
/// with. Returns `None` if an escape is malformed, because dropping a parameter could make a conditional write
/// unconditional.
#[must_use]
pub fn parse_query(text: &str) -> Option<Vec<(String, String)>> {
    let pairs = text.split(['&', ';']).filter(|pair| !pair.is_empty());
    // Allocate the exact capacity, because thousands of blocking queries may each keep their parameters in memory.
    let mut query = Vec::with_capacity(pairs.clone().count());
    for pair in pairs {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        query.push((unescape_parameter(name)?, unescape_parameter(value)?));
    }
    Some(query)
}

/// Unescapes a parameter. Invalid UTF-8 becomes replacement characters, so callers handle it like any other invalid
/// value.
fn unescape_parameter(text: &str) -> Option<String> {
    let bytes = unescape(text, true)?;
    Some(String::from_utf8(bytes).unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()))
}

fn unescape(text: &str, plus_is_space: bool) -> Option<Vec<u8>> {
    if !text.bytes().any(|byte| matches!(byte, b'%' | b'+')) {
        return Some(text.as_bytes().to_vec());
    }
    let mut decoded = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        match byte {
            b'%' => {
                let high = char::from(bytes.next()?).to_digit(16)?;
                let low = char::from(bytes.next()?).to_digit(16)?;
                decoded.push(u8::try_from(high * 16 + low).expect("two hexadecimal digits fit into a byte"));
            }
            b'+' if plus_is_space => decoded.push(b' '),
            other => decoded.push(other),
        }
    }
    Some(decoded)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn paths_are_escaped_as_in_go() {
        assert_eq!(escape_path("a b/ü?%$&+,:;=@-_.~"), "a%20b/%C3%BC%3F%25$&+,:;=@-_.~");
        assert_eq!(unescape_path("a%20b+c%2Fd").as_deref(), Some("a b+c/d"));
        for malformed in ["%", "%4", "%zz", "%+4", "%ff"] {
            assert_eq!(unescape_path(malformed), None, "{malformed}");
        }
    }

    #[test]
    fn queries_are_encoded_as_in_go() {
        let query = parse_query("foo=b%20c&foo=d&acquire=y%2F;cas&&filter=a+==+%22b%22").expect("well formed");
        assert_eq!(encode_query(&query), "acquire=y%2F&cas=&filter=a+%3D%3D+%22b%22&foo=b+c&foo=d");
    }

    #[test]
    fn a_query_string_with_a_malformed_escape_is_rejected() {
        assert_eq!(parse_query("a=1&cas=%zz"), None);
        assert_eq!(parse_query("a=%ff"), Some(vec![("a".to_owned(), "\u{fffd}".to_owned())]));
    }

    proptest! {
        #[test]
        fn unescaping_reverses_escaping_for_paths_and_queries(name in "\\PC*", value in "\\PC*") {
            prop_assert_eq!(unescape_path(&escape_path(&name)), Some(name.clone()));
            let query = vec![(name, value)];
            prop_assert_eq!(parse_query(&encode_query(&query)), Some(query));
        }
    }
}
