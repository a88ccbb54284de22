//! The escaped forms in which a secret value can appear in a request, or in a response that quotes the request.

use agent_compat::go::{escape_query, unescape_path};
use serde_json::Value;

/// Escapes a value for the user information or the query of a URL, or for a form body.
pub(super) fn escape_for_query(value: &str) -> String {
    escape_query(value).replace('+', "%20")
}

/// Escapes a value for the path of a URL. Slashes are kept, so the value may span several segments.
pub(super) fn escape_for_path(value: &str) -> String {
    escape_for_query(value).replace("%2F", "/")
}

/// Escapes a value for a JSON string, without the quotation marks.
pub(super) fn escape_for_json(value: &str) -> String {
    let quoted = Value::from(value).to_string();
    quoted[1..quoted.len() - 1].to_owned()
}

/// Returns the value itself, and each escaped form that common URL, JSON and HTML libraries produce for it.
pub(super) fn escaped_forms(value: &str) -> [String; 13] {
    let json = escape_for_json(value);
    let ascii = with_unicode_escapes(&json, |one| !one.is_ascii());
    let html = value.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let with_quotes = |double: &str, single: &str| html.replace('"', double).replace('\'', single);
    [
        value.to_owned(),
        escape_query(value),
        escape_for_query(value),
        escape_for_path(value),
        unescape_path(value).unwrap_or_default(),
        with_unicode_escapes(&json, |one| "<>&".contains(one)),
        ascii.replace('/', "\\/"),
        ascii,
        json,
        with_quotes("&quot;", "&#x27;"),
        with_quotes("&quot;", "&#39;"),
        with_quotes("&#34;", "&#39;"),
        html,
    ]
}

fn with_unicode_escapes(text: &str, is_escaped: impl Fn(char) -> bool) -> String {
    let escape = |one: char| match is_escaped(one) {
        true => one.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")).collect(),
        false => one.to_string(),
    };
    text.chars().map(escape).collect()
}
