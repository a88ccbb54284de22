//! The functions that give a script access to the node: files, environment variables, saved state and the agent's log.

use std::time::Duration;

use lictor_plugin::{Context, Result, bail, files, log, state};
use rquickjs::{Object, Value};
use serde_json::value::RawValue;

use crate::call::{Call, READ_BYTES_MAX, define_function, define_namespace};
use crate::legibility;

/// How far in the future a file's time may be, because the clock of a file server differs a little.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

type LogFunction = fn(&str);

const LOG_FUNCTIONS: [(&str, LogFunction); 5] =
    [("debug", log::debug), ("log", log::info), ("info", log::info), ("warn", log::warn), ("error", log::error)];

/// Defines `files`, `env`, `state` and `console`.
pub fn define_functions(globals: &Object<'_>) -> Result<()> {
    let namespace = define_namespace(globals, "files")?;
    let path = |call: &Call<'_>| call.argument(0, "the path").text();
    define_function(&namespace, "read", move |call| {
        legibility::record(files::read_to_string(path(call)?, READ_BYTES_MAX as u64)?)
    })?;
    define_function(&namespace, "list", move |call| Ok(files::list(path(call)?)?))?;
    define_function(&namespace, "age", move |call| file_age_seconds(&path(call)?))?;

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

/// Fails for a time in the future. Otherwise, every file would look new on a node whose clock says 1970.
fn file_age_seconds(path: &str) -> Result<f64> {
    match files::modified(path)?.elapsed() {
        Ok(age) => Ok(age.as_secs_f64()),
        Err(ahead) if ahead.duration() <= CLOCK_SKEW_MAX => Ok(0.0),
        Err(_) => bail!("the modification time of {path} is in the future: check the node's clock"),
    }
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
