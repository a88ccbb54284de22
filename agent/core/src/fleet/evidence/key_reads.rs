//! Finds the keys that a template reads, without running the template. The node that would run it may be absent.

use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

const KEY_FUNCTIONS: [&str; 3] = ["key", "keyExists", "keyOrDefault"];
const PREFIX_FUNCTIONS: [&str; 4] = ["ls", "safeLs", "tree", "safeTree"];

/// Matches one token of an action: a quoted string, a raw string, a name, or any other visible character.
static TOKEN: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#""(?:[^"\\]|\\.)*"|`[^`]*`|[A-Za-z0-9_$.]+|[^ \t\r\n]"#).expect("the pattern is valid")
});

/// The keys that a template reads.
#[derive(Debug, Default)]
pub(super) struct KeyReads {
    keys: Vec<String>,
    prefixes: Vec<String>,
    /// Whether the template may also read keys that it does not name, as a renderer plugin does.
    pub has_computed_keys: bool,
}

impl KeyReads {
    /// Scans the body of a `template` block.
    pub fn of_template(body: &Value) -> KeyReads {
        let field = |name: &str| body.get(name).and_then(Value::as_str).filter(|text| !text.is_empty());
        let Some(contents) = field("contents") else {
            return KeyReads { has_computed_keys: true, ..KeyReads::default() };
        };
        let (left, right) = (field("left_delimiter").unwrap_or("{{"), field("right_delimiter").unwrap_or("}}"));
        let mut reads = KeyReads::default();
        for text in contents.split(left).skip(1) {
            reads.add_action(text.split_once(right).map_or(text, |(action, _)| action));
        }
        reads
    }

    fn add_action(&mut self, action: &str) {
        let mut tokens = TOKEN.find_iter(action).map(|token| token.as_str()).peekable();
        while let Some(token) = tokens.next() {
            let paths = match token {
                _ if KEY_FUNCTIONS.contains(&token) => &mut self.keys,
                _ if PREFIX_FUNCTIONS.contains(&token) => &mut self.prefixes,
                _ => continue,
            };
            match tokens.peek().copied().and_then(literal_path) {
                Some(path) => paths.push(path.to_owned()),
                None => self.has_computed_keys = true,
            }
        }
    }

    /// Whether the template names this key, or a prefix of it.
    pub fn references_key(&self, key: &str) -> bool {
        self.keys.iter().any(|named| named == key) || self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Whether the template names a key or prefix that overlaps with `prefix`.
    pub fn overlaps_prefix(&self, prefix: &str) -> bool {
        self.references_key(prefix) || self.keys.iter().chain(&self.prefixes).any(|named| named.starts_with(prefix))
    }
}

/// Whether the template with this block body may read any key.
pub fn may_read_keys(body: &Value) -> bool {
    let reads = KeyReads::of_template(body);
    reads.has_computed_keys || reads.overlaps_prefix("")
}

/// Returns the path in a string literal, without a leading slash or an `@datacenter` suffix. Returns `None` if the
/// token is not a string literal, or contains an escape sequence.
fn literal_path(token: &str) -> Option<&str> {
    let text = token.strip_prefix(['"', '`'])?.strip_suffix(['"', '`']).filter(|text| !text.contains('\\'))?;
    Some(text.split_once('@').map_or(text, |(path, _)| path).trim_start_matches('/'))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn key_names_are_extracted_from_the_string_arguments_in_a_template() {
        for (contents, is_named, has_computed_keys) in [
            (r#"{{ key "config/port" }}"#, true, false),
            ("{{- keyOrDefault `/config/port@shop` `80` -}}", true, false),
            (r#"{{ range ls "config" }}{{ .Key }}{{ end }}"#, true, false),
            (r#"key "config/port" = {{ key "config/ports" }}"#, false, false),
            (r#"{{ $key := "a key" }}{{ $key }}"#, false, false),
            (r#"{{ key (printf "config/%s" "port") }}"#, false, true),
            (r#"{{ "config/port" | key }}"#, false, true),
            ("", false, true),
        ] {
            let reads = KeyReads::of_template(&json!({ "contents": contents }));
            let found = (reads.references_key("config/port"), reads.has_computed_keys);
            assert_eq!(found, (is_named, has_computed_keys), "{contents}");
        }
    }

    #[test]
    fn the_template_scan_respects_custom_delimiters() {
        let body = json!({ "contents": "[[ key `a/b` ]] key `c`", "left_delimiter": "[[", "right_delimiter": "]]" });
        let reads = KeyReads::of_template(&body);
        assert_eq!((reads.overlaps_prefix("a/"), reads.references_key("c")), (true, false));
    }
}
