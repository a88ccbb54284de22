//! `settings()`, with which a script declares the keys of its `config`.

use lictor_plugin::{Context, Result, bail, ensure};
use rquickjs::{Object, Value};
use serde_json::{Map, Value as Json};

use crate::call::{Call, define_function};

/// Defines `config` and `settings`.
pub fn define_globals(globals: &Object<'_>, config: &Map<String, Json>) -> Result<()> {
    globals.set("config", globals.ctx().json_parse(serde_json::to_string(config)?)?)?;
    let config = config.clone();
    define_function(globals, "settings", move |call| replace_config(call, &config))
}

fn replace_config<'js>(call: &Call<'js>, config: &Map<String, Json>) -> Result<Value<'js>> {
    let complete = call.js.json_parse(serde_json::to_string(&complete_config(call, config)?)?)?;
    call.js.globals().set("config", complete.clone())?;
    Ok(complete)
}

/// Checks `config` against the declaration in a call of `settings`, and adds the defaults. Errors quote no value, because
/// it may be a secret.
pub fn complete_config(call: &Call<'_>, config: &Map<String, Json>) -> Result<Map<String, Json>> {
    let declared = serde_json::from_str(&call.argument(0, "the declaration").json()?).ok();
    let mut settings: Map<String, Json> =
        declared.context("settings() needs an object with the default of each setting, or null for a required one")?;
    if let Some(unknown) = config.keys().find(|name| !settings.contains_key(*name)) {
        let known = Vec::from_iter(settings.keys().map(String::as_str)).join(", ");
        bail!("config.{unknown} is not a setting of the script, which has: {known}");
    }
    for (name, default) in &mut settings {
        let Some(given) = config.get(name).filter(|given| !given.is_null()) else {
            ensure!(!default.is_null(), "config.{name} is required");
            continue;
        };
        let given = match given {
            // HCL writes a nested block as a list with one object.
            Json::Array(blocks) if default.is_object() && blocks.len() == 1 => &blocks[0],
            given => given,
        };
        let expected = type_name(default);
        ensure!(
            default.is_null() || type_name(given) == expected,
            "config.{name} must be {expected}, but is {}",
            type_name(given)
        );
        given.clone_into(default);
    }
    Ok(settings)
}

fn type_name(value: &Json) -> &'static str {
    match value {
        Json::Null => "null",
        Json::Bool(_) => "a boolean",
        Json::Number(_) => "a number",
        Json::String(_) => "a string",
        Json::Array(_) => "a list",
        Json::Object(_) => "an object",
    }
}
