//! Runs a health check that is written in JavaScript.
//!
//! The interpreter, QuickJS, is a part of this plugin, so a script has exactly the plugin's grants and limits.
//! [`engine`] runs the script. [`report`], [`http`], [`sockets`], [`host`], [`files`], [`system`], [`timers`] and
//! [`web`] define the functions that it can call.

mod call;
mod connection;
mod engine;
mod files;
mod host;
mod http;
mod legibility;
mod locale;
mod log_file;
mod redact;
mod report;
mod response;
mod saved_state;
mod settings;
mod sockets;
mod system;
#[cfg(test)]
mod tests;
mod timers;
mod web;

use lictor_plugin::{Outcome, Problem, Result, anyhow, bail, text};
use serde::Deserialize;
use serde_json::{Map, Value};

/// The maximum size of a script file. It equals the size limit of a check definition that `fleet apply` deploys.
const FILE_BYTES_MAX: u64 = 256 << 10;

const SOURCE_OR_FILE: &str = "set either source or file, but not both";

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

lictor_plugin::validator! { validate: validate }

fn validate(config: Config, _template: &str) -> Result<(), Problem> {
    match (config.source, config.file) {
        (Some(source), None) => {
            engine::check_syntax(&source)?;
            engine::check_settings(&source, config.settings)
        }
        // The file exists only on the node that runs the check.
        (None, Some(_)) => Ok(()),
        _ => Err(anyhow!(SOURCE_OR_FILE).into()),
    }
}

fn run(config: Config) -> Result<Outcome> {
    let source = match (config.source, config.file) {
        (Some(source), None) => source,
        (None, Some(path)) => text::decode(&lictor_plugin::files::read(path, FILE_BYTES_MAX)?)?,
        _ => bail!(SOURCE_OR_FILE),
    };
    if !config.syntax_only {
        return engine::run(&source, &config.settings);
    }
    engine::check_syntax(&source).map_err(|problem| anyhow!(engine::format_problem(problem)))?;
    Ok(Outcome::passing("the syntax is valid"))
}
