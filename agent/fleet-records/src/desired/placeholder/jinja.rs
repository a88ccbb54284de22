//! The Jinja renderer evaluates strings in its `config`: the `files`, and the `vars` of the `ansible` dialect. Within
//! a tag, a label could end a string literal and continue as code. There it must be a word, as in the template's text.

use serde_json::{Map, Value};

use super::PLACEHOLDER_MARKER;
use super::context::PlaceholderContext;

/// Whether the renderer may evaluate strings in the config of the template with these `fields`.
pub(super) fn evaluates_config(fields: &Map<String, Value>) -> bool {
    fields.iter().any(|(name, value)| match name.to_ascii_lowercase().as_str() {
        "contents" => value.as_str().is_some_and(|text| text.starts_with("#jinja2:")),
        "config" => has_jinja_settings(value),
        _ => false,
    })
}

fn has_jinja_settings(config: &Value) -> bool {
    match config {
        Value::Array(blocks) => blocks.iter().any(has_jinja_settings),
        Value::String(json) => json.contains("ansible") || json.contains("files"),
        _ => {
            config["files"].is_object()
                || config["dialect"].as_str().is_some_and(|name| name != "lictor" && name != "jinja2")
        }
    }
}

/// Returns the context of each marker in a string of `vars`. Everything between the first tag's start and the last `}`
/// counts as a tag, so the result does not depend on quotes or `raw` sections.
pub(super) fn placeholder_contexts_in_variable(marked: &str) -> Vec<PlaceholderContext> {
    let starts_tag = |at: &usize| marked[at + 1..].starts_with(['{', '%', '#', PLACEHOLDER_MARKER]);
    let start = marked.match_indices('{').map(|(at, _)| at).find(starts_tag);
    let tags = start.unwrap_or(marked.len())..marked.rfind('}').unwrap_or(0);
    let context = |at| if tags.contains(&at) { PlaceholderContext::Word } else { PlaceholderContext::PluginConfig };
    marked.match_indices(PLACEHOLDER_MARKER).map(|(at, _)| context(at)).collect()
}
