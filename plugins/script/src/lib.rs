//! Runs a health check that is written in JavaScript.
//!
//! The interpreter, QuickJS, is a part of this plugin, so a script has exactly the plugin's grants and limits.
//! [`engine`] runs the script. [`report`], [`http`], [`sockets`] and [`host`] define the functions that it can call.

mod call;
mod engine;
mod host;
mod http;
mod redact;
mod report;
mod sockets;
#[cfg(test)]
mod tests;

use lictor_plugin::{Outcome, Result, bail, files};
use serde::Deserialize;
use serde_json::{Map, Value};

/// The maximum size of a script file. It equals the size limit of a check definition that `fleet apply` deploys.
const FILE_BYTES_MAX: u64 = 256 << 10;

#[derive(Deserialize)]
struct Config {
    source: Option<String>,
    file: Option<String>,
    #[serde(default)]
    syntax_only: bool,
    /// The script's own settings.
    #[serde(flatten)]
    settings: Map<String, Value>,
}

lictor_plugin::check! {
    summary: "Runs a health check that is written in JavaScript.",
    schema: include_str!("../config.schema.json"),
    run: run,
}

fn run(config: Config) -> Result<Outcome> {
    let source = match (config.source, config.file) {
        (Some(source), None) => source,
        (None, Some(path)) => files::read_to_string(path, FILE_BYTES_MAX)?,
        _ => bail!("set either source or file, but not both"),
    };
    match config.syntax_only {
        true => engine::check_syntax(&source).map(|()| Outcome::passing("the syntax is valid")),
        false => engine::run(&source, &Value::Object(config.settings)),
    }
}
