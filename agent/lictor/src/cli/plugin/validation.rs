//! Finds mistakes in what a definition passes to its plugin, before the definition runs.
//!
//! The plugin itself provides the schema and checks the syntax. It does so in the sandbox and without grants, which
//! matters because a plugin or script may come from a pull request.

use std::time::Duration;

use agent_wasm::{Limits, Plugin, Problem, WitWorld};
use serde_json::Value;

/// The time limit for one validation. It is enough for the largest script, even if the plugin is interpreted (the
/// `portable` target).
const TIME_MAX: Duration = Duration::from_secs(30);

/// The memory limit for one validation. It is enough for a plugin that contains an interpreter.
const MEMORY_BYTES_MAX: u64 = 128 << 20;

/// What a check or template passes to its plugin.
pub struct PluginInput {
    /// The kind of plugin that the definition needs.
    pub world: WitWorld,
    /// The config, in which placeholders and references to secrets are not yet replaced.
    pub config: Value,
    /// The template of a renderer.
    pub template: String,
}

/// Why a plugin would not accept an input.
#[derive(Debug, thiserror::Error)]
pub enum Mistake {
    /// The plugin is of another kind.
    #[error("the plugin is not a {}", .0.display_name())]
    Kind(WitWorld),
    /// The config violates the plugin's schema.
    #[error("config: {0}")]
    Schema(String),
    /// The plugin's validator has found a problem.
    #[error("{}{}", .0.line.map(|line| format!("line {line}: ")).unwrap_or_default(), .0.message)]
    Content(Problem),
}

/// Loads a plugin, and returns the first mistake in each input. The caller must trust `file` if it is precompiled.
///
/// # Errors
/// The plugin cannot be loaded, or its validator crashes.
pub fn find_mistakes(file: Vec<u8>, inputs: &[&PluginInput]) -> Result<Vec<Option<Mistake>>, String> {
    super::block_on(async {
        let plugin = super::load_trusted_plugin(file).await?;
        let mut mistakes = Vec::new();
        for input in inputs {
            mistakes.push(find_mistake(&plugin, input).await?);
        }
        Ok(mistakes)
    })
}

async fn find_mistake(plugin: &Plugin, input: &PluginInput) -> Result<Option<Mistake>, String> {
    if !plugin.supports(input.world) {
        return Ok(Some(Mistake::Kind(input.world)));
    }
    if let Err(violations) = plugin.description().schema.check_unresolved(&input.config) {
        return Ok(Some(Mistake::Schema(violations.to_string())));
    }
    let limits = Limits {
        memory_bytes: MEMORY_BYTES_MAX,
        cpu: TIME_MAX,
        portable_cpu: TIME_MAX,
        wall: TIME_MAX,
        ..Limits::default()
    };
    let problem = plugin.validate(&limits, &input.config.to_string(), &input.template).await;
    Ok(problem.map_err(|failure| failure.to_string())?.map(Mistake::Content))
}
