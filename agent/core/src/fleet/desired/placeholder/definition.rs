//! Finds the placeholders in the strings of a definition. Only a few fields accept arbitrary text.

use serde_json::{Map, Value};

use super::context::Context;
use super::template::{Delimiters, contexts_in_template};
use super::{MARKER, PatternError, Placeholder, mark_placeholders, mentions_placeholder};
use crate::fleet::desired::{Definition, ItemKind};

/// The spellings of the field that identifies a service or a check.
const ID_FIELDS: [&str; 3] = ["id", "checkid", "check_id"];

/// The fields of a template that must be the same at all sites.
const FIXED_TEMPLATE_FIELDS: [&str; 4] = ["destination", "renderer", "left_delimiter", "right_delimiter"];

/// Returns the JSON of a definition with a marker in place of each placeholder. Appends the placeholders to
/// `placeholders` in the order of their markers.
pub(super) fn mark_definition_placeholders(
    kind: ItemKind,
    json: &str,
    placeholders: &mut Vec<Placeholder>,
) -> Result<String, PatternError> {
    let mut definition: Definition = serde_json::from_str(json).map_err(|_| PatternError::NotText)?;
    for (key, pattern) in &mut definition.nodes {
        check_field_name(key)?;
        mark_string_placeholders(pattern, &Context::Word, placeholders)?;
    }
    if let Value::Object(fields) = &mut definition.body {
        check_fixed_fields(kind, fields)?;
        let mut delimiters = builtin_template_delimiters(kind, fields);
        for (name, value) in fields {
            match (value, delimiters.take_if(|_| name == "contents")) {
                (Value::String(text), Some(delimiters)) => {
                    *text = mark_placeholders(text, placeholders, |marked| contexts_in_template(marked, delimiters))?;
                }
                (value, _) => mark_field(name, value, None, placeholders)?,
            }
        }
    }
    Ok(serde_json::to_string(&definition).expect("JSON values can be serialized"))
}

fn string_field<'a>(fields: &'a Map<String, Value>, name: &str) -> Option<&'a str> {
    let field = fields.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
    field?.1.as_str().filter(|text| !text.is_empty())
}

/// Rejects a placeholder in the field that names the item, or in a field that decides how a template is parsed.
fn check_fixed_fields(kind: ItemKind, fields: &Map<String, Value>) -> Result<(), PatternError> {
    let has_placeholder = |name: &str| string_field(fields, name).is_some_and(|text| text.contains("${"));
    let place = match (kind, ID_FIELDS.into_iter().find(|name| string_field(fields, name).is_some())) {
        (ItemKind::Template, _) => FIXED_TEMPLATE_FIELDS.into_iter().find(|name| has_placeholder(name)),
        (_, Some(id)) => has_placeholder(id).then_some(id),
        (_, None) => has_placeholder("name").then_some("name, unless id is also set,"),
    };
    place.map_or(Ok(()), |place| Err(PatternError::Misplaced { place: place.to_owned() }))
}

fn check_field_name(name: &str) -> Result<(), PatternError> {
    match mentions_placeholder(name.as_bytes()) {
        true => Err(PatternError::Misplaced { place: "the name of a field".to_owned() }),
        false => Ok(()),
    }
}

/// The delimiters of a template in the built-in language. `None` for other definitions.
fn builtin_template_delimiters(kind: ItemKind, fields: &Map<String, Value>) -> Option<Delimiters> {
    (kind == ItemKind::Template && string_field(fields, "renderer").is_none()).then(|| Delimiters {
        left: string_field(fields, "left_delimiter").unwrap_or("{{").to_owned(),
        right: string_field(fields, "right_delimiter").unwrap_or("}}").to_owned(),
    })
}

/// Returns the context that the field `name` imposes on all strings nested in the field, or `None` if the field imposes
/// no context.
fn context_of_field(name: &str) -> Option<Context> {
    match name.to_ascii_lowercase().as_str() {
        "meta" | "tags" | "notes" => Some(Context::Text { is_quoted: false }),
        "config" => Some(Context::PluginConfig),
        "header" => Some(Context::Word),
        name if name.replace('_', "") == "tlspins" => Some(Context::Fingerprint),
        _ => None,
    }
}

/// Marks the strings of a field. `outer` is the context that an enclosing field has determined.
fn mark_field(
    name: &str,
    value: &mut Value,
    outer: Option<&Context>,
    placeholders: &mut Vec<Placeholder>,
) -> Result<(), PatternError> {
    check_field_name(name)?;
    let own = context_of_field(name);
    let context = outer.or(own.as_ref());
    match value {
        Value::String(text) => mark_string_placeholders(text, context.unwrap_or(&Context::Word), placeholders),
        Value::Array(items) => items.iter_mut().try_for_each(|item| mark_field(name, item, context, placeholders)),
        Value::Object(fields) => {
            fields.iter_mut().try_for_each(|(name, inner)| mark_field(name, inner, context, placeholders))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => Ok(()),
    }
}

fn mark_string_placeholders(
    text: &mut String,
    context: &Context,
    placeholders: &mut Vec<Placeholder>,
) -> Result<(), PatternError> {
    *text = mark_placeholders(text, placeholders, |marked| Ok(vec![context.clone(); marked.matches(MARKER).count()]))?;
    Ok(())
}
