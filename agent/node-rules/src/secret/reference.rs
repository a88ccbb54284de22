//! References to secrets: `${secret:NAME}` in the URL, headers and body of an HTTP check, and in the strings of a
//! plugin check's config.
//!
//! A definition is stored and replicated with its references unresolved. The node resolves the references for each run.

use std::collections::BTreeMap;

use serde_json::Value;

use super::Secret;
use super::escapes::{escape_for_json, escape_for_path, escape_for_query};
use crate::health::spec::CheckKind;

const REFERENCE_PREFIX: &str = "${secret:";

/// The maximum number of references in one check, which bounds the check's size once the references are resolved.
pub(crate) const REFERENCES_MAX: usize = 32;

/// The values of secrets, by name.
pub type SecretValues = BTreeMap<String, Secret>;

/// A segment of a string that may contain `${secret:NAME}` references.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TextOrReference<'a> {
    /// Ordinary text.
    Text(&'a str),
    /// The name in a reference.
    Reference(&'a str),
}

/// Splits a string into ordinary text and `${secret:NAME}` references.
pub fn split_at_references(mut text: &str) -> Vec<TextOrReference<'_>> {
    let mut parts = Vec::new();
    while let Some((before, (name, after))) =
        text.split_once(REFERENCE_PREFIX).and_then(|(before, rest)| Some((before, rest.split_once('}')?)))
    {
        parts.extend([TextOrReference::Text(before), TextOrReference::Reference(name)]);
        text = after;
    }
    parts.push(TextOrReference::Text(text));
    parts
}

/// Formats a reference to the secret `name`.
pub(crate) fn format_reference(name: &str) -> String {
    format!("{REFERENCE_PREFIX}{name}}}")
}

/// The names of the secrets that a check refers to, once for each reference.
pub(crate) fn referenced_secret_names(kind: &CheckKind) -> Vec<String> {
    let texts: Vec<&String> = match kind {
        CheckKind::Http { url, header, body, .. } => header.values().flatten().chain([url, body]).collect(),
        CheckKind::Plugin { config, .. } => vec![config],
        _ => Vec::new(),
    };
    let name = |part| if let TextOrReference::Reference(name) = part { Some(name.to_owned()) } else { None };
    texts.into_iter().flat_map(|text| split_at_references(text)).filter_map(name).collect()
}

/// Returns a copy of a check with its references replaced by the secret values.
pub fn resolve_check_secrets(kind: &CheckKind, values: &SecretValues) -> CheckKind {
    let mut kind = kind.clone();
    match &mut kind {
        CheckKind::Http { url, header, body, .. } => {
            let content_type = header.iter().find(|(name, _)| name.eq_ignore_ascii_case("content-type"));
            let is_form = content_type.is_some_and(|(_, types)| types.concat().contains("x-www-form-urlencoded"));
            *body = resolve_body_secrets(body, is_form, values);
            header.values_mut().flatten().chain([url]).for_each(|text| *text = resolve_text_secrets(text, values));
        }
        CheckKind::Plugin { config, .. } => *config = resolve_config_secrets(config, values),
        _ => {}
    }
    kind
}

/// Returns a plugin's config with its references replaced by the secret values.
pub fn resolve_config_secrets(config: &str, values: &SecretValues) -> String {
    fn resolve_json_strings(value: &mut Value, values: &SecretValues) {
        match value {
            Value::String(text) => *text = resolve_text_secrets(text, values),
            Value::Array(items) => items.iter_mut().for_each(|item| resolve_json_strings(item, values)),
            Value::Object(fields) => fields.values_mut().for_each(|field| resolve_json_strings(field, values)),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }
    let Ok(mut parsed) = serde_json::from_str(config) else { return config.to_owned() };
    resolve_json_strings(&mut parsed, values);
    parsed.to_string()
}

/// Resolves the references in a request body. In a form or JSON body, each value is escaped so that it cannot break out
/// of its field.
fn resolve_body_secrets(body: &str, is_form: bool, values: &SecretValues) -> String {
    let is_json = serde_json::from_str::<Value>(body).is_ok();
    substitute_references(body, values, |value, before, _| {
        if is_json {
            escape_for_json(value)
        } else if is_form && before.ends_with('=') {
            escape_for_query(value)
        } else {
            value.to_owned()
        }
    })
}

/// Replaces the `${secret:NAME}` references in `text` with the secrets' values. A secret inside a URL's user
/// information, path or query is percent-encoded, so that it cannot break out of that component.
fn resolve_text_secrets(text: &str, values: &SecretValues) -> String {
    let is_scheme = |scheme: &str| scheme.trim().bytes().all(|byte| byte.is_ascii_alphanumeric());
    substitute_references(text, values, |value, before, after| {
        let is_user = after.split('/').next().is_some_and(|authority| authority.contains('@'));
        match before.split_once("://").filter(|(scheme, _)| is_scheme(scheme)) {
            Some((_, rest)) if is_user || rest.contains('?') => escape_for_query(value),
            Some((_, rest)) if rest.contains('/') => escape_for_path(value),
            _ => value.to_owned(),
        }
    })
}

/// Replaces each reference to a known secret. `encode` receives the secret's value, and the text before and after the
/// reference.
fn substitute_references(text: &str, values: &SecretValues, encode: impl Fn(&str, &str, &str) -> String) -> String {
    let mut resolved = String::new();
    let mut rest = text;
    for part in split_at_references(text) {
        match part {
            TextOrReference::Text(plain) => {
                resolved.push_str(plain);
                rest = &rest[plain.len()..];
            }
            TextOrReference::Reference(name) => {
                let before = &text[..text.len() - rest.len()];
                let reference = format_reference(name);
                rest = &rest[reference.len()..];
                resolved.push_str(&values.get(name).map_or(reference, |value| encode(&value.0, before, rest)));
            }
        }
    }
    resolved
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_value_is_escaped_for_the_url_json_or_form_that_it_is_inserted_into() {
        let values = [("a", "p@ss w&\"d/"), ("url", "https://h/T1/x?y")];
        let values = values.map(|(name, value)| (name.to_owned(), Secret(value.to_owned()))).into();
        for (text, expected) in [
            ("Bearer ${secret:a}", "Bearer p@ss w&\"d/"),
            ("http://u:${secret:a}@h/?k=${secret:a}", "http://u:p%40ss%20w%26%22d%2F@h/?k=p%40ss%20w%26%22d%2F"),
            ("http://h/${secret:a}", "http://h/p%40ss%20w%26%22d/"),
            ("${secret:url}", "https://h/T1/x?y"),
            ("${other} ${secret:a", "${other} ${secret:a"),
        ] {
            assert_eq!(resolve_text_secrets(text, &values), expected);
        }
        assert_eq!(resolve_body_secrets(r#"{"p": "${secret:a}"}"#, false, &values), r#"{"p": "p@ss w&\"d/"}"#);
        assert_eq!(resolve_body_secrets("u=x&p=${secret:a}", true, &values), "u=x&p=p%40ss%20w%26%22d%2F");
        assert_eq!(resolve_config_secrets(r#"{"a":["${secret:a}",1]}"#, &values), r#"{"a":["p@ss w&\"d/",1]}"#);
    }
}
