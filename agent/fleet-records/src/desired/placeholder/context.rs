//! The contexts in which a placeholder can appear, and how a value is written in each context.

use std::borrow::Cow;
use std::sync::Arc;

use agent_compat::go;
use agent_node_rules::plugin::tls::parse_fingerprint;
use serde::de::IgnoredAny;

use super::PLACEHOLDER_MARKER;
use super::template::Delimiters;

const SAMPLE_FINGERPRINT: &str = "0000000000000000000000000000000000000000000000000000000000000000";

/// What surrounds a placeholder.
#[derive(Clone, Debug)]
pub(super) enum PlaceholderContext {
    /// Text in an unknown format. If the placeholder is between double quotes, its value must not contain anything that
    /// could end the quoted string.
    Text { is_quoted: bool },
    /// Part of a URL, an address, a path or similar. Only a plain word is safe here: letters, digits and `._-`.
    Word,
    /// A certificate fingerprint in the list `tls_pins`.
    Fingerprint,
    /// A JSON string within the value of a KV key.
    JsonString,
    /// A string in a plugin's `config` block. The node resolves `${secret:NAME}` here, so a value must not contain `$`,
    /// `{` or `}`.
    PluginConfig,
    /// The literal text of a template, outside any `{{ ... }}` action.
    TemplateText { is_quoted: bool, follows_space: bool, delimiters: Arc<Delimiters> },
    /// An operand in an action of a template.
    TemplateOperand,
    /// A string in double quotes inside a template's `{{ ... }}` action.
    TemplateString,
    /// A string in backquotes inside a template's `{{ ... }}` action.
    TemplateRawString,
    /// A comment in a template.
    TemplateComment,
}

impl PlaceholderContext {
    /// Returns the rule that `value` violates, if the value cannot be written safely in this place.
    pub(super) fn violated_rule(&self, value: &str) -> Option<&'static str> {
        let (is_violated, rule) = match self {
            PlaceholderContext::Text { is_quoted: true } | PlaceholderContext::TemplateText { is_quoted: true, .. } => {
                (value.contains(['"', '\\', '$', '`']), "must not contain \", \\, $ or `")
            }
            PlaceholderContext::Word => (
                value.starts_with('.') || !value.chars().all(|c| c.is_alphanumeric() || "._-".contains(c)),
                "must consist of letters, digits and ._- and must not start with a dot",
            ),
            PlaceholderContext::Fingerprint => {
                (parse_fingerprint(value).is_none(), "must be a SHA-256 fingerprint of 64 hexadecimal digits")
            }
            PlaceholderContext::PluginConfig => (value.contains(['$', '{', '}']), "must not contain $, { or }"),
            PlaceholderContext::TemplateRawString => (value.contains('`'), "must not contain `"),
            PlaceholderContext::TemplateComment => (value.contains(['*', '/']), "must not contain * or /"),
            PlaceholderContext::Text { .. }
            | PlaceholderContext::TemplateText { .. }
            | PlaceholderContext::JsonString
            | PlaceholderContext::TemplateOperand
            | PlaceholderContext::TemplateString => return None,
        };
        is_violated.then_some(rule)
    }

    /// Returns a special dummy value for validating content before a site's real value is known. Only a fingerprint
    /// needs one, because it has a fixed format. Returns `None` for all other contexts, which use the general dummy
    /// values.
    pub(super) fn dummy_value(&self) -> Option<&'static str> {
        matches!(self, PlaceholderContext::Fingerprint).then_some(SAMPLE_FINGERPRINT)
    }

    /// Escapes `value` for this context. The caller must first check that `violated_rule` returns `None` for it.
    pub(super) fn encode<'a>(&self, value: &'a str) -> Cow<'a, str> {
        match self {
            PlaceholderContext::JsonString => escape_for_json(value.into()),
            PlaceholderContext::TemplateText { follows_space, delimiters, .. } => {
                delimiters.escape_for_template(value, *follows_space)
            }
            PlaceholderContext::TemplateOperand => go::quote(value).into(),
            PlaceholderContext::TemplateString => without_quotes(&go::quote(value)).into(),
            PlaceholderContext::Text { .. }
            | PlaceholderContext::Word
            | PlaceholderContext::Fingerprint
            | PlaceholderContext::PluginConfig
            | PlaceholderContext::TemplateRawString
            | PlaceholderContext::TemplateComment => value.into(),
        }
    }
}

fn without_quotes(quoted: &str) -> String {
    quoted[1..quoted.len() - 1].to_owned()
}

/// Escapes text for the inside of a JSON string.
pub(super) fn escape_for_json(text: Cow<'_, str>) -> Cow<'_, str> {
    if !text.contains(|c: char| c == '"' || c == '\\' || c.is_control()) {
        return text;
    }
    without_quotes(&serde_json::Value::from(text).to_string()).into()
}

/// Tracks whether the current position of a line is between double quotes.
#[derive(Default)]
pub(super) struct QuoteTracker {
    pub(super) is_quoted: bool,
    is_escaped: bool,
}

impl QuoteTracker {
    pub(super) fn advance(&mut self, character: char) {
        match character {
            '\n' => *self = QuoteTracker::default(),
            _ if self.is_escaped => self.is_escaped = false,
            '\\' => self.is_escaped = true,
            '"' => self.is_quoted = !self.is_quoted,
            _ => {}
        }
    }
}

/// Returns the `PlaceholderContext` of each placeholder in the value of a KV key. In `marked`, each placeholder has
/// been replaced with `PLACEHOLDER_MARKER`.
pub(super) fn placeholder_contexts_in_kv_value(marked: &str) -> Vec<PlaceholderContext> {
    let document = marked.trim_start_matches('\u{feff}').trim_start();
    let is_json = document.starts_with(['{', '['])
        && serde_json::from_str::<IgnoredAny>(&document.replace(PLACEHOLDER_MARKER, "1")).is_ok();
    let mut quotes = QuoteTracker::default();
    let mut contexts = Vec::new();
    for character in marked.chars() {
        quotes.advance(character);
        contexts.extend((character == PLACEHOLDER_MARKER).then_some(match (is_json, quotes.is_quoted) {
            (true, true) => PlaceholderContext::JsonString,
            (true, false) => PlaceholderContext::Word,
            (false, is_quoted) => PlaceholderContext::Text { is_quoted },
        }));
    }
    contexts
}
