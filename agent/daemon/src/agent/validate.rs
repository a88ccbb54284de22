//! `agent -validate`: finds the errors in a configuration that would keep the agent from starting.
//!
//! Validation binds no socket and writes no file, so a new release can run it while the old agent is still running.

use agent_compat::goflag::ParsedFlags;
use agent_core::Instant;
use agent_node_rules::local::{Input, LocalState, Output, PersistedState};
use agent_tls::{AgentTls, AgentTlsSettings, ConfigError};

use super::{AgentError, Settings, fleet};
use crate::config::{self, LoadedConfig};
use crate::plugin_updates::validate::stranded_plugins;
use crate::release::handover::Handover;

/// A stand-in for the node ID. Validation does not depend on the real ID, and loading it could create a file.
const PLACEHOLDER_NODE_ID: &str = "00000000-0000-4000-8000-000000000000";

/// Why this binary must not become the node's agent.
#[derive(Debug, thiserror::Error)]
pub enum ValidationError {
    /// The agent would refuse to start.
    #[error("{0}")]
    Config(String),
    /// A file could not be read, which may change without any change to the configuration.
    #[error("{0}")]
    Unreadable(String),
    /// An update would break these plugins. The hub sees this message.
    #[error(
        "its engine {} cannot load precompiled plugins that are in use: {}. Precompile them with the new version",
        agent_wasm::PLATFORM.engine, .0.join(", ")
    )]
    Plugins(Vec<String>),
}

impl ValidationError {
    /// The exit code for [`ValidationError::Plugins`]. The running agent reads it, so it must never change.
    pub const PLUGINS_EXIT_CODE: u8 = 69;

    /// The exit code of `agent -validate`.
    pub fn exit_code(&self) -> u8 {
        if matches!(self, ValidationError::Plugins(_)) { ValidationError::PLUGINS_EXIT_CODE } else { 1 }
    }
}

impl From<String> for ValidationError {
    fn from(message: String) -> ValidationError {
        ValidationError::Config(message)
    }
}

/// Validates the agent's files and flags. For an update from the hub, also checks the plugins in use.
pub fn validate_startup(given: &ParsedFlags) -> Result<(), ValidationError> {
    let loaded = config::load_for_validation(given).map_err(|error| match error.is_unreadable_file() {
        true => ValidationError::Unreadable(error.message_with_hints()),
        false => ValidationError::Config(error.message_with_hints()),
    });
    validate_loaded(loaded?)
}

/// Like [`validate_startup`], for a configuration that has been loaded.
pub fn validate_loaded(LoadedConfig { config, definitions, .. }: LoadedConfig) -> Result<(), ValidationError> {
    let mut settings = Settings::from_config(&config, PLACEHOLDER_NODE_ID.to_owned(), definitions, 0);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("could not validate the configuration: {error}"))?;
    let plugins = runtime.block_on(fleet::add_plugins_for_validation(&mut settings));
    runtime
        .block_on(validate_agent_tls(config.agent_tls.clone()))
        .map_err(|error| ValidationError::Unreadable(error.to_string()))?;
    validate_definitions(settings)?;
    let stranded = Handover::current().map(|_| stranded_plugins(&config, &plugins)).unwrap_or_default();
    if stranded.is_empty() { Ok(()) } else { Err(ValidationError::Plugins(stranded)) }
}

/// Checks that the certificate files can be loaded. Skips the check if no `verify_*` setting is enabled, because the
/// agent can then start without the files.
async fn validate_agent_tls(settings: AgentTlsSettings) -> Result<(), AgentError> {
    if !settings.has_any_verify_setting() {
        return Ok(());
    }
    match AgentTls::open(settings, None).await {
        // Accept a missing setting such as `cert_file`, because the agent may have an issued certificate instead.
        //
        // Validation cannot check that certificate. Loading it may repair its stored copies, and validation must not
        // write to disk.
        Ok(_) | Err(ConfigError::MissingSetting(_)) => Ok(()),
        Err(error) => Err(AgentError::Tls(error.to_string())),
    }
}

/// Registers the services and checks with a state machine whose effects are discarded.
fn validate_definitions(settings: Settings) -> Result<(), String> {
    let load = Input::Load { config: settings.definitions, persisted: PersistedState::default() };
    for output in LocalState::new(settings.local).step(Instant::START, load) {
        if let Output::Reply(Err(refusal)) = output {
            return Err(refusal.to_string());
        }
    }
    Ok(())
}
