//! Finds the placeholders in the strings of a definition, and determines which label values are safe in each field.
//! Only a few fields, such as `meta`, `tags` and `notes`, accept arbitrary text.

use serde_json::{Map, Value};

use super::context::PlaceholderContext;
use super::jinja::{evaluates_config, placeholder_contexts_in_variable};
use super::template::{Delimiters, placeholder_contexts_in_template};
use super::{
    PLACEHOLDER_MARKER, Placeholder, PlaceholderParseError, mentions_placeholder, replace_placeholders_with_markers,
};
use crate::desired::{Definition, ItemKind};

/// The spellings of the field that identifies a service or a check.
const ID_FIELDS: [&str; 3] = ["id", "checkid", "check_id"];

/// The fields of a template that must be the same at all sites.
const SITE_INDEPENDENT_TEMPLATE_FIELDS: [&str; 4] = ["destination", "renderer", "left_delimiter", "right_delimiter"];

/// Returns the JSON of a definition with a marker in place of each placeholder. Appends the placeholders to
/// `placeholders` in the order of their markers.
pub(super) fn mark_placeholders_in_definition(
    kind: ItemKind,
    json: &str,
    placeholders: &mut Vec<Placeholder>,
) -> Result<String, PlaceholderParseError> {
    let mut definition: Definition = serde_json::from_str(json).map_err(|_| PlaceholderParseError::NotText)?;
    for (key, pattern) in &mut definition.nodes {
        check_field_name(key)?;
        mark_placeholders_in_string(pattern, &PlaceholderContext::Word, placeholders)?;
    }
    if let Value::Object(fields) = &mut definition.body {
        check_site_independent_fields(kind, fields)?;
        let mut delimiters = builtin_template_delimiters(kind, fields);
        let is_jinja = kind == ItemKind::Template && evaluates_config(fields);
        for (name, value) in fields {
            match (value, delimiters.take_if(|_| name == "contents")) {
                (Value::String(text), Some(delimiters)) => {
                    *text = replace_placeholders_with_markers(text, placeholders, |marked| {
                        placeholder_contexts_in_template(marked, delimiters)
                    })?;
                }
                (value, _) if is_jinja && name.eq_ignore_ascii_case("config") => {
                    mark_placeholders_in_jinja_config(value, false, placeholders)?;
                }
                (value, _) => mark_placeholders_in_field(name, value, None, placeholders)?,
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
fn check_site_independent_fields(kind: ItemKind, fields: &Map<String, Value>) -> Result<(), PlaceholderParseError> {
    let has_placeholder = |name: &str| string_field(fields, name).is_some_and(|text| text.contains("${"));
    let place = match (kind, ID_FIELDS.into_iter().find(|name| string_field(fields, name).is_some())) {
        (ItemKind::Template, _) => SITE_INDEPENDENT_TEMPLATE_FIELDS.into_iter().find(|name| has_placeholder(name)),
        (_, Some(id)) => has_placeholder(id).then_some(id),
        (_, None) => has_placeholder("name").then_some("name, unless id is also set,"),
    };
    place.map_or(Ok(()), |place| Err(PlaceholderParseError::Misplaced { place: place.to_owned() }))
}

fn check_field_name(name: &str) -> Result<(), PlaceholderParseError> {
    match mentions_placeholder(name.as_bytes()) {
        true => Err(PlaceholderParseError::Misplaced { place: "the name of a field".to_owned() }),
        false => Ok(()),
    }
}

/// Returns the left and right delimiters of a template definition. Returns `None` if the definition is not a template,
/// or if the template has a `renderer` and so does not use the built-in language.
fn builtin_template_delimiters(kind: ItemKind, fields: &Map<String, Value>) -> Option<Delimiters> {
    (kind == ItemKind::Template && string_field(fields, "renderer").is_none()).then(|| Delimiters {
        left: string_field(fields, "left_delimiter").unwrap_or("{{").to_owned(),
        right: string_field(fields, "right_delimiter").unwrap_or("}}").to_owned(),
    })
}

/// Returns the `PlaceholderContext` of the field `name`, which determines the values that a placeholder in that field
/// may have. For example, `tags` accepts free text, and `tls_pins` accepts only fingerprints.
///
/// The context also applies to nested fields. Returns `None` if the field has no special rule.
fn context_of_field(name: &str) -> Option<PlaceholderContext> {
    match name.to_ascii_lowercase().as_str() {
        "meta" | "tags" | "notes" => Some(PlaceholderContext::Text { is_quoted: false }),
        "config" => Some(PlaceholderContext::PluginConfig),
        "header" => Some(PlaceholderContext::Word),
        name if name.replace('_', "") == "tlspins" => Some(PlaceholderContext::Fingerprint),
        _ => None,
    }
}

/// Replaces each placeholder in a field's strings with `PLACEHOLDER_MARKER`. The placeholders are appended to
/// `placeholders`.
///
/// `outer` is set if an enclosing field, such as `meta`, has already determined the `PlaceholderContext`. It takes
/// precedence over this field's own context.
fn mark_placeholders_in_field(
    name: &str,
    value: &mut Value,
    outer: Option<&PlaceholderContext>,
    placeholders: &mut Vec<Placeholder>,
) -> Result<(), PlaceholderParseError> {
    check_field_name(name)?;
    let own = context_of_field(name);
    let context = outer.or(own.as_ref());
    match value {
        Value::String(text) => {
            mark_placeholders_in_string(text, context.unwrap_or(&PlaceholderContext::Word), placeholders)
        }
        Value::Array(items) => {
            items.iter_mut().try_for_each(|item| mark_placeholders_in_field(name, item, context, placeholders))
        }
        Value::Object(fields) => fields
            .iter_mut()
            .try_for_each(|(name, inner)| mark_placeholders_in_field(name, inner, context, placeholders)),
        Value::Null | Value::Bool(_) | Value::Number(_) => Ok(()),
    }
}

/// Outside `vars`, only words are accepted, because a file may have other delimiters.
fn mark_placeholders_in_jinja_config(
    value: &mut Value,
    is_variable: bool,
    placeholders: &mut Vec<Placeholder>,
) -> Result<(), PlaceholderParseError> {
    match value {
        Value::String(text) if is_variable => {
            *text = replace_placeholders_with_markers(text, placeholders, |marked| {
                Ok(placeholder_contexts_in_variable(marked))
            })?;
            Ok(())
        }
        Value::String(text) => mark_placeholders_in_string(text, &PlaceholderContext::Word, placeholders),
        Value::Array(items) => {
            items.iter_mut().try_for_each(|item| mark_placeholders_in_jinja_config(item, is_variable, placeholders))
        }
        Value::Object(fields) => fields.iter_mut().try_for_each(|(name, inner)| {
            check_field_name(name)?;
            let is_variable = is_variable || (name == "vars" && !inner.is_string());
            mark_placeholders_in_jinja_config(inner, is_variable, placeholders)
        }),
        Value::Null | Value::Bool(_) | Value::Number(_) => Ok(()),
    }
}

fn mark_placeholders_in_string(
    text: &mut String,
    context: &PlaceholderContext,
    placeholders: &mut Vec<Placeholder>,
) -> Result<(), PlaceholderParseError> {
    *text = replace_placeholders_with_markers(text, placeholders, |marked| {
        Ok(vec![context.clone(); marked.matches(PLACEHOLDER_MARKER).count()])
    })?;
    Ok(())
}
