//! The functions that give a script access to the node: files, environment variables, saved state and the agent's log.

use lictor_plugin::{Context, Result, files, log, state};
use rquickjs::{Object, Value};
use serde_json::value::RawValue;

use crate::call::{Call, READ_BYTES_MAX, define_function, define_namespace};

type LogFunction = fn(&str);

const LOG_FUNCTIONS: [(&str, LogFunction); 5] =
    [("debug", log::debug), ("log", log::info), ("info", log::info), ("warn", log::warn), ("error", log::error)];

/// Defines `files`, `env`, `state` and `console`.
pub fn define_functions(globals: &Object<'_>) -> Result<()> {
    let namespace = define_namespace(globals, "files")?;
    let path = |call: &Call<'_>| call.argument(0, "the path").text();
    define_function(&namespace, "read", move |call| Ok(files::read_to_string(path(call)?, READ_BYTES_MAX as u64)?))?;
    define_function(&namespace, "list", move |call| Ok(files::list(path(call)?)?))?;

    define_function(globals, "env", read_environment_variable)?;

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
    let saved: Option<Box<RawValue>> = state::load()?;
    Ok(saved.map(|json| call.js.json_parse(json.get())).transpose()?)
}

fn save_state(call: &Call<'_>) -> Result<()> {
    Ok(state::save(&RawValue::from_string(call.argument(0, "the state").json()?)?)?)
}
