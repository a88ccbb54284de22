//! The functions that give a script access to the node: environment variables, saved state and the agent's log.

use lictor_plugin::{Context, Result, log};
use rquickjs::{Object, Value};
use serde_json::value::RawValue;

use crate::call::{Call, define_function, define_namespace};
use crate::legibility;
use crate::saved_state::SavedState;

type LogFunction = fn(&str);

const LOG_FUNCTIONS: [(&str, LogFunction); 5] =
    [("debug", log::debug), ("log", log::info), ("info", log::info), ("warn", log::warn), ("error", log::error)];

/// Defines `env`, `state` and `console`.
pub fn define_functions(globals: &Object<'_>) -> Result<()> {
    define_function(globals, "env", |call| legibility::record(read_environment_variable(call)?))?;

    let namespace = define_namespace(globals, "state")?;
    define_function(&namespace, "load", load_state)?;
    define_function(&namespace, "save", save_state)?;

    let namespace = define_namespace(globals, "console")?;
    for (name, write) in LOG_FUNCTIONS {
        define_function(&namespace, name, move |call| call.format_arguments().map(|message| write(&message)))?;
    }
    Ok(())
}

fn read_environment_variable(call: &Call<'_>) -> Result<String> {
    let name = call.argument(0, "the name").text()?;
    let value = std::env::var(&name).ok();
    value.with_context(|| format!("environment variable {name} is not set, or not listed in allow.environment"))
}

fn load_state<'js>(call: &Call<'js>) -> Result<Option<Value<'js>>> {
    Ok(SavedState::load()?.value.map(|json| call.js.json_parse(json.get())).transpose()?)
}

fn save_state(call: &Call<'_>) -> Result<()> {
    let value = Some(RawValue::from_string(call.argument(0, "the state").json()?)?);
    let mut saved = SavedState::load()?;
    saved.value = value;
    saved.save()
}
