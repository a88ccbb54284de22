//! `agent -validate`: finds the errors in a configuration that would keep the agent from starting.
//!
//! Validation binds no socket and writes no file, so a new release can run it while the old agent is still running.

use agent_compat::goflag::ParsedFlags;
use agent_core::Instant;
use agent_core::local::{Input, Local, Output, PersistedState};
use agent_tls::{AgentTls, AgentTlsSettings, ConfigError};

use super::{AgentError, Settings, fleet};
use crate::config::{self, LoadedConfig};

/// A placeholder is enough, because no validation depends on the node ID. Loading the real ID could create a file.
const PLACEHOLDER_NODE_ID: &str = "00000000-0000-4000-8000-000000000000";

/// Validates the agent's files and flags. Returns the error with which the agent would refuse to start.
pub(crate) fn validate_startup(given: &ParsedFlags) -> Result<(), String> {
    let LoadedConfig { config, definitions, .. } = config::check(given).map_err(|error| error.with_hints())?;
    let mut settings = Settings::of(&config, PLACEHOLDER_NODE_ID.to_owned(), definitions, 0);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| format!("could not validate the configuration: {error}"))?.block_on(async {
        fleet::add_plugins_for_validation(&mut settings).await;
        validate_agent_tls(config.agent_tls.clone()).await.map_err(|error| error.to_string())
    })?;
    validate_definitions(settings)
}

/// Loads the certificate files, but only if the agent cannot start without them.
async fn validate_agent_tls(settings: AgentTlsSettings) -> Result<(), AgentError> {
    if !settings.has_any_verify_setting() {
        return Ok(());
    }
    match AgentTls::open(settings, None).await {
        // Accept a missing setting, because the agent may use an issued certificate instead of a certificate file.
        // Validation does not load the issued certificate, because loading may write to disk to repair the
        // certificate's stored copies.
        Ok(_) | Err(ConfigError::MissingSetting(_)) => Ok(()),
        Err(error) => Err(AgentError::Tls(error.to_string())),
    }
}

/// Registers the services and checks with a state machine whose effects are discarded.
fn validate_definitions(settings: Settings) -> Result<(), String> {
    let load = Input::Load { config: settings.definitions, persisted: PersistedState::default() };
    for output in Local::new(settings.local).step(Instant::START, load) {
        if let Output::Reply(Err(refusal)) = output {
            return Err(refusal.to_string());
        }
    }
    Ok(())
}
