//! Finds the keys that a template reads, by scanning its text. Running the template is not an option, because the node
//! that would run it may be absent.

use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

const KEY_READ_FUNCTIONS: [&str; 3] = ["key", "keyExists", "keyOrDefault"];
const PREFIX_READ_FUNCTIONS: [&str; 4] = ["ls", "safeLs", "tree", "safeTree"];

/// Matches one lexical token inside a template's `{{ ... }}` action: a quoted string, a raw string, a name, or any
/// other visible character.
static TEMPLATE_TOKEN_REGEX: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#""(?:[^"\\]|\\.)*"|`[^`]*`|[A-Za-z0-9_$.]+|[^ \t\r\n]"#).expect("the pattern is valid")
});

/// The keys that a template reads.
#[derive(Debug, Default)]
pub(super) struct TemplateKeyReads {
    keys: Vec<String>,
    prefixes: Vec<String>,
    /// Whether the template may compute key names at run time, so that the scan cannot find them all. This is also
    /// assumed for a template without `contents`, for example if a renderer plugin generates the whole file.
    pub has_computed_keys: bool,
}

impl TemplateKeyReads {
    /// Finds the KV keys and prefixes that a template reads. `body` is the body of its `template` block.
    pub fn of_template(body: &Value) -> TemplateKeyReads {
        let field = |name: &str| body.get(name).and_then(Value::as_str).filter(|text| !text.is_empty());
        // A renderer plugin has its own template language, which this scan does not understand.
        let Some(contents) = field("contents").filter(|_| field("renderer").is_none()) else {
            return TemplateKeyReads { has_computed_keys: true, ..TemplateKeyReads::default() };
        };
        let left = field("left_delimiter").unwrap_or("{{");
        let right = field("right_delimiter").unwrap_or("}}");
        let mut reads = TemplateKeyReads::default();
        for text in contents.split(left).skip(1) {
            reads.scan_template_action(text.split_once(right).map_or(text, |(action, _)| action));
        }
        reads
    }

    fn scan_template_action(&mut self, action: &str) {
        let mut tokens = TEMPLATE_TOKEN_REGEX.find_iter(action).map(|token| token.as_str()).peekable();
        while let Some(token) = tokens.next() {
            let paths = match token {
                _ if KEY_READ_FUNCTIONS.contains(&token) => &mut self.keys,
                _ if PREFIX_READ_FUNCTIONS.contains(&token) => &mut self.prefixes,
                _ => continue,
            };
            match tokens.peek().copied().and_then(literal_path) {
                Some(path) => paths.push(path.to_owned()),
                None => self.has_computed_keys = true,
            }
        }
    }

    /// Whether the template reads `key`, either by name or by listing a prefix that contains it.
    pub fn references_key(&self, key: &str) -> bool {
        self.keys.iter().any(|named| named == key) || self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Whether the template's reads overlap with `prefix`. For the prefix `a/b/`, reading the key `a/b/c` overlaps, and
    /// so does listing `a/`.
    pub fn overlaps_prefix(&self, prefix: &str) -> bool {
        self.references_key(prefix) || self.keys.iter().chain(&self.prefixes).any(|named| named.starts_with(prefix))
    }
}

/// Whether a template might read at least one KV key. `body` is the body of its `template` block.
pub fn template_might_read_keys(body: &Value) -> bool {
    let reads = TemplateKeyReads::of_template(body);
    reads.has_computed_keys || reads.overlaps_prefix("")
}

/// If the lexical `token` is a string literal, returns the KV path that it contains, without a leading slash or an
/// `@datacenter` suffix. Returns `None` for other tokens, and for a literal with an escape sequence.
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
            let reads = TemplateKeyReads::of_template(&json!({ "contents": contents }));
            let found = (reads.references_key("config/port"), reads.has_computed_keys);
            assert_eq!(found, (is_named, has_computed_keys), "{contents}");
        }
    }

    #[test]
    fn key_reads_are_found_in_a_template_with_custom_delimiters() {
        let body = json!({ "contents": "[[ key `a/b` ]] key `c`", "left_delimiter": "[[", "right_delimiter": "]]" });
        let reads = TemplateKeyReads::of_template(&body);
        assert_eq!((reads.overlaps_prefix("a/"), reads.references_key("c")), (true, false));
    }

    #[test]
    fn a_template_with_a_renderer_may_read_any_key() {
        let body = json!({ "contents": "{% for name in names %}{{ name }}{% endfor %}", "renderer": "jinja" });
        assert!(TemplateKeyReads::of_template(&body).has_computed_keys);
        assert!(template_might_read_keys(&body));
    }
}
