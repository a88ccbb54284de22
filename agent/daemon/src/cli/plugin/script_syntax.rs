//! Checks the syntax of scripts with the bundled `script` plugin.
//!
//! There are two reasons for using the plugin. It has the same parser that is used when the scripts run, and it parses
//! inside the sandbox, which matters because a script may come from a pull request.

use std::path::Path;
use std::time::Duration;

use agent_wasm::{Grants, Limits, PLATFORM, Plugin, Status};
use serde_json::json;

use crate::plugin_updates::bundled;

/// The name of the plugin that runs scripts.
pub const PLUGIN_NAME: &str = "script";

/// The time limit for parsing one script. It is enough for the largest script, even if the plugin is interpreted (the
/// `portable` target).
const PARSE_TIME_MAX: Duration = Duration::from_secs(30);

/// Why a script cannot be compiled.
#[derive(Debug)]
pub struct SyntaxError {
    /// The line of the script, if the error has one.
    pub line: Option<usize>,
    /// The description of the error.
    pub message: String,
}

/// Returns the syntax error of each script, or `None` for a valid script. `directory` contains the bundled plugins.
///
/// # Errors
/// Fails if the `script` plugin is not installed or cannot be loaded.
pub fn check(directory: &Path, scripts: &[&str]) -> Result<Vec<Option<SyntaxError>>, String> {
    let offer = bundled::find(directory, PLUGIN_NAME, &PLATFORM).map_err(|error| error.to_string())?;
    let mut offer = offer.ok_or_else(|| {
        format!("the plugin {PLUGIN_NAME:?} is not in {}: install it there, or pass -plugin-dir", directory.display())
    })?;
    super::block_on(async {
        let (plugin, mut errors) = (super::load_trusted_plugin(offer.files.swap_remove(0).into()).await?, Vec::new());
        for script in scripts {
            errors.push(check_script(&plugin, script).await);
        }
        Ok(errors)
    })
}

async fn check_script(plugin: &Plugin, script: &str) -> Option<SyntaxError> {
    let limits =
        Limits { cpu: PARSE_TIME_MAX, portable_cpu: PARSE_TIME_MAX, wall: PARSE_TIME_MAX, ..Limits::default() };
    let config = json!({"source": script, "syntax_only": true}).to_string();
    let output = match plugin.check(&Grants::default(), &limits, "validate", &config).await.result {
        Ok(outcome) if outcome.status == Status::Passing => return None,
        Ok(outcome) => outcome.output,
        Err(failure) => failure.to_string(),
    };
    let located = output.strip_prefix("line ").and_then(|rest| rest.split_once(": "));
    Some(match located.and_then(|(line, message)| Some((line.parse().ok()?, message))) {
        Some((line, message)) => SyntaxError { line: Some(line), message: message.to_owned() },
        None => SyntaxError { line: None, message: output },
    })
}
