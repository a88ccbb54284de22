//! `agent -validate`: finds the errors in a configuration that would keep the agent from starting.
//!
//! Validation binds no socket and writes no file, so a new release can run it while the old agent is still running.

use agent_compat::goflag::ParsedFlags;
use agent_core::Instant;
use agent_core::local::{Input, LocalState, Output, PersistedState};
use agent_tls::{AgentTls, AgentTlsSettings, ConfigError};

use super::{AgentError, Settings, fleet};
use crate::config::{self, LoadedConfig};

/// A stand-in for the node ID. Validation does not depend on the real ID, and loading it could create a file.
const PLACEHOLDER_NODE_ID: &str = "00000000-0000-4000-8000-000000000000";

/// Validates the agent's files and flags. Returns the error with which the agent would refuse to start.
pub fn validate_startup(given: &ParsedFlags) -> Result<(), String> {
    let LoadedConfig { config, definitions, .. } =
        config::load_for_validation(given).map_err(|error| error.message_with_hints())?;
    let mut settings = Settings::from_config(&config, PLACEHOLDER_NODE_ID.to_owned(), definitions, 0);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| format!("could not validate the configuration: {error}"))?.block_on(async {
        fleet::add_plugins_for_validation(&mut settings).await;
        validate_agent_tls(config.agent_tls.clone()).await.map_err(|error| error.to_string())
    })?;
    validate_definitions(settings)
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
