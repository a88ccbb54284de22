//! Applies a reloaded configuration to a running agent.
//!
//! Every field of [`ReloadableConfig`] is applied here. [`crate::config`] decides which settings are reloadable.

use std::sync::Arc;
use std::time::Duration;

use agent_endpoints::ReloadableSettings;
use agent_local::sync::LocalStateError;
use agent_monitor_rules::doctor::ConfigSummary;
use agent_node_rules::local::{DefinitionSource, Definitions, Input};
use agent_runtime::crash_log;
use agent_runtime::task::spawn_blocking;

use super::start::assign_registration_token;
use super::{Agent, settings};
use crate::config::ReloadableConfig;

/// Why a reload failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReloadError {
    /// A certificate, key or CA is unusable.
    #[error("could not read the certificates: {0}")]
    Certificates(String),
    /// A service or check was rejected.
    #[error(transparent)]
    Definitions(#[from] LocalStateError),
    /// The configuration is applied, but these services are not in the catalog.
    #[error(
        "ACLs keep these services out of the catalog: {}. Give each a `token` with service:write, or set \
         acl.tokens.config_file_service_registration. The rest of the configuration is applied",
        .0.join(", ")
    )]
    Denied(Vec<String>),
}

/// How long a reload waits for the servers' decision on its services.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(3);

impl Agent {
    /// Replaces the settings `old` with `new`, and applies the service and check definitions.
    ///
    /// # Errors
    /// - If a certificate is unusable, nothing is changed.
    /// - If a definition is rejected, the reload is partial. The other definitions are registered. The new tokens,
    ///   plugins and hub settings apply. All other settings keep their old values.
    pub(super) async fn reload(
        &mut self,
        old: &ReloadableConfig,
        new: ReloadableConfig,
        definitions: Definitions,
        summary: ConfigSummary,
    ) -> Result<(), ReloadError> {
        let ReloadableConfig {
            node_meta,
            log_level,
            discard_check_output,
            metrics_allow,
            metrics_block,
            http_conns_per_client_max,
            discover,
            dns,
            plugins,
            https_tls,
            agent_tls,
            tokens,
            notifiers,
            fleet,
            shared,
        } = new;
        self.check_certificates(&agent_tls, &https_tls)
            .await
            .map_err(|error| ReloadError::Certificates(error.to_string()))?;
        let has_new_tokens = tokens != old.tokens;
        self.api.access.reload(tokens);
        if has_new_tokens {
            // Trigger a sync with the catalog, which is the effect of `ServersChanged`. The new tokens may allow reads
            // and writes that were denied with the old ones.
            self.local().send(Input::ServersChanged).await?;
        }
        let mut definitions = definitions;
        assign_registration_token(&self.api.access, &mut definitions);
        self.set_diagnostics_allowed(fleet.allow_diagnostics).await;
        // Apply the node's new configuration, including its plugins, before reloading the definitions. A reloaded check
        // may use a newly declared plugin.
        let meta = settings::reloadable_settings(&node_meta, http_conns_per_client_max).meta;
        let change = |node: &mut super::fleet::NodeConfig| {
            (node.plugins, node.limits, node.meta) = (plugins, fleet, meta);
            (node.policy.secrets, node.policy.shared_ports) = (shared.secrets, shared.ports);
        };
        self.hub.configure(change).await;
        self.local().send(Input::Reload(definitions)).await?;
        self.load_certificates(&agent_tls, &https_tls).await.map_err(ReloadError::Certificates)?;
        let adjustable = settings::reloadable_settings(&node_meta, http_conns_per_client_max);
        self.local().send(Input::Adjust { node_meta: adjustable.meta.clone(), discard_check_output }).await?;
        let metric_prefixes = [metrics_allow.clone(), metrics_block.clone()];
        self.api.adjustable.store(Arc::new(ReloadableSettings { metric_prefixes, summary, ..adjustable }));
        if let Some(log) = &self.api.log {
            log.set_level(log_level);
        }
        self.metrics().set_filters(metrics_allow, metrics_block);
        self.dns.reconfigure(dns);
        if let Some(server) = self.server() {
            server.notifiers.reload_declarations(notifiers);
        }
        self.replace_discoverers(discover).await;
        Ok(())
    }

    /// Waits until the services of the last reload have been sent to the catalog. Succeeds if no server responds,
    /// because the agent keeps trying.
    ///
    /// # Errors
    /// ACLs have denied a service of a configuration file.
    pub(super) async fn confirm_registrations(&self) -> Result<(), ReloadError> {
        if !self.api.access.settings.enabled {
            return Ok(());
        }
        let synced = async {
            let mut view = self.local().view();
            while view.is_syncing_reload {
                view = self.local().wait_for_view_change(view.version).await;
            }
            view
        };
        let Ok(view) = tokio::time::timeout(REGISTRATION_TIMEOUT, synced).await else { return Ok(()) };
        let is_configured =
            |id: &&String| view.services.get(*id).is_some_and(|it| it.source == DefinitionSource::Config);
        let denied: Vec<String> = view.blocked.iter().filter(is_configured).map(|id| format!("{id:?}")).collect();
        if denied.is_empty() { Ok(()) } else { Err(ReloadError::Denied(denied)) }
    }

    async fn set_diagnostics_allowed(&self, is_allowed: bool) {
        self.api.site_node.diagnostics.set_allowed(is_allowed);
        if let Some(data_dir) = self.api.access.settings.data_dir.clone().filter(|_| is_allowed) {
            // The task logs its own failure.
            let _ = spawn_blocking(move || crash_log::start(&data_dir, true)).await;
        }
    }
}
