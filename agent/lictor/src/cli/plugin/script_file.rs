//! Lets `plugin run` and `plugin test` take a JavaScript file in place of a plugin.

use std::path::Path;

use agent_cli::command::Failure;
use serde_json::{Map, Value};

/// The name of the bundled plugin that runs scripts.
pub const PLUGIN_NAME: &str = "script";

pub(super) fn is_script(path: &str) -> bool {
    Path::new(path).extension().is_some_and(|found| ["js", "mjs"].iter().any(|known| found.eq_ignore_ascii_case(known)))
}

/// If `path` is a script, returns `config` with the script's text as its `source`. Otherwise returns `config`.
pub(super) fn add_to_config(path: &str, config: String) -> Result<String, Failure> {
    if !is_script(path) {
        return Ok(config);
    }
    let mut fields: Map<String, Value> =
        agent_compat::json::decode(config.as_bytes()).map_err(|error| Failure::new(format!("config: {error}")))?;
    if let Some(field) = ["source", "file"].into_iter().find(|field| fields.contains_key(*field)) {
        return Err(Failure::new(format!("config.{field} cannot be combined with the script {path}: remove it")));
    }
    fields.insert("source".to_owned(), super::read_text_file(path)?.into());
    Ok(Value::from(fields).to_string())
}
