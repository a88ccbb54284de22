//! The contexts in which a placeholder can appear, and how a value is written in each context.

use std::borrow::Cow;
use std::sync::Arc;

use agent_compat::go;
use serde::de::IgnoredAny;

use super::MARKER;
use super::template::Delimiters;
use crate::plugin::tls::parse_fingerprint;

const SAMPLE_FINGERPRINT: &str = "0000000000000000000000000000000000000000000000000000000000000000";

/// What surrounds a placeholder.
#[derive(Clone, Debug)]
pub(super) enum Context {
    /// Text in an unknown format. If the placeholder is between double quotes, its value must not contain anything that
    /// could end the quoted string.
    Text { is_quoted: bool },
    /// A place with its own syntax, such as a URL, an address or a path.
    Word,
    /// An entry of `tls_pins`.
    Fingerprint,
    /// A JSON string within the value of a KV key.
    JsonString,
    /// A field in which the node resolves `${secret:NAME}`.
    PluginConfig,
    /// The text between the actions of a template.
    TemplateText { is_quoted: bool, follows_space: bool, delimiters: Arc<Delimiters> },
    /// An operand in an action of a template.
    TemplateOperand,
    /// A string in double quotes in an action.
    TemplateString,
    /// A string in backquotes in an action.
    TemplateRawString,
    /// A comment in a template.
    TemplateComment,
}

impl Context {
    /// Returns the rule that `value` violates, if the value cannot be written safely in this place.
    pub(super) fn violated_rule(&self, value: &str) -> Option<&'static str> {
        let (is_violated, rule) = match self {
            Context::Text { is_quoted: true } | Context::TemplateText { is_quoted: true, .. } => {
                (value.contains(['"', '\\', '$', '`']), "must not contain \", \\, $ or `")
            }
            Context::Word => (
                value.starts_with('.') || !value.chars().all(|c| c.is_alphanumeric() || "._-".contains(c)),
                "must consist of letters, digits and ._- and must not start with a dot",
            ),
            Context::Fingerprint => {
                (parse_fingerprint(value).is_none(), "must be a SHA-256 fingerprint of 64 hexadecimal digits")
            }
            Context::PluginConfig => (value.contains(['$', '{', '}']), "must not contain $, { or }"),
            Context::TemplateRawString => (value.contains('`'), "must not contain `"),
            Context::TemplateComment => (value.contains(['*', '/']), "must not contain * or /"),
            Context::Text { .. }
            | Context::TemplateText { .. }
            | Context::JsonString
            | Context::TemplateOperand
            | Context::TemplateString => return None,
        };
        is_violated.then_some(rule)
    }

    /// Returns a sample value for validation, if this place accepts only one type of value.
    pub(super) fn sample_value(&self) -> Option<&'static str> {
        matches!(self, Context::Fingerprint).then_some(SAMPLE_FINGERPRINT)
    }

    /// Escapes a value that violates no rule.
    pub(super) fn encode<'a>(&self, value: &'a str) -> Cow<'a, str> {
        match self {
            Context::JsonString => escape_for_json(value.into()),
            Context::TemplateText { follows_space, delimiters, .. } => {
                delimiters.escape_for_template(value, *follows_space)
            }
            Context::TemplateOperand => go::quote(value).into(),
            Context::TemplateString => without_quotes(&go::quote(value)).into(),
            Context::Text { .. }
            | Context::Word
            | Context::Fingerprint
            | Context::PluginConfig
            | Context::TemplateRawString
            | Context::TemplateComment => value.into(),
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

/// Returns the context of each marker in the value of a key.
pub(super) fn contexts_in_key(marked: &str) -> Vec<Context> {
    let document = marked.trim_start_matches('\u{feff}').trim_start();
    let is_json =
        document.starts_with(['{', '[']) && serde_json::from_str::<IgnoredAny>(&document.replace(MARKER, "1")).is_ok();
    let (mut quotes, mut contexts) = (QuoteTracker::default(), Vec::new());
    for character in marked.chars() {
        quotes.advance(character);
        contexts.extend((character == MARKER).then_some(match (is_json, quotes.is_quoted) {
            (true, true) => Context::JsonString,
            (true, false) => Context::Word,
            (false, is_quoted) => Context::Text { is_quoted },
        }));
    }
    contexts
}
