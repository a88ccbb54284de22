//! The loop of one discoverer: runs the plugin, applies the changes, and records the outcome.

use std::sync::Arc;
use std::time::Duration;

use agent_node_rules::discovery::Plan;
use agent_node_rules::plugin::discovery::DiscoveredService;
use agent_runtime::env::Env;
use tokio::time::{sleep, timeout};

use super::{DiscoverSettings, Discoverer, Status};
use crate::plugin::{Plugins, RunError};
use crate::sync::LocalHandle;

/// How long the first run waits for the plugin to load.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// The upper limit on the retry delay after a failed run. Runs often fail at boot, before the network is up.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// The maximum number of rejected services whose reason is stored.
const REJECTION_REASONS_MAX: usize = 20;

pub(super) struct DiscovererTask {
    pub(super) discoverer: Arc<Discoverer>,
    pub(super) plugins: Arc<Plugins>,
    pub(super) local: LocalHandle,
    pub(super) env: Env,
}

impl DiscovererTask {
    /// Applies the `discover` block's restrictions, checks and token to the services that are already registered.
    pub(super) async fn apply_settings(&self) {
        let DiscoverSettings { policy, token, .. } = &self.discoverer.settings;
        let plan = self.discoverer.state().reconciler.plan_policy_change(policy, &token.0, &self.local.view());
        for (service, error) in self.apply(plan).await {
            tracing::warn!(discoverer = %policy.name, %service, %error, "could not update a discovered service");
        }
    }

    /// Runs the plugin at its interval, and whenever a new version is activated.
    pub(super) async fn run(self) {
        let DiscoverSettings { plugin, interval, .. } = &self.discoverer.settings;
        let Some(slot) = self.plugins.slots().get(plugin).cloned() else {
            return self.record_failed_run(&format!("plugin {plugin:?} is not declared on this agent"));
        };
        let mut swaps = slot.version_changes();
        if slot.active_version().is_none() {
            // Ignore a timeout: if the plugin is still not loaded, the first run reports the reason.
            let _ = timeout(LOAD_TIMEOUT, swaps.changed()).await;
        }
        loop {
            let delay = match self.discover().await {
                Ok(results) => {
                    self.handle_successful_run(&results).await;
                    *interval
                }
                Err(error) => {
                    self.record_failed_run(&error.to_string());
                    RETRY_DELAY_MAX.min(*interval)
                }
            };
            tokio::select! {
                biased;
                Ok(()) = swaps.changed() => {}
                () = sleep(delay) => {}
            }
        }
    }

    async fn discover(&self) -> Result<Vec<DiscoveredService>, RunError> {
        let (slot, version) = self.plugins.active_version(&self.discoverer.settings.plugin)?;
        version.discover(&slot, &self.discoverer.settings).await
    }

    async fn handle_successful_run(&self, results: &[DiscoveredService]) {
        let DiscoverSettings { policy, token, .. } = &self.discoverer.settings;
        let now = self.env.now();
        let view = self.local.view();
        let plan = self.discoverer.state().reconciler.process_results(now, policy, &token.0, &view, results);
        let mut rejections = self.apply(plan).await;
        let rejected = rejections.len();
        rejections.truncate(REJECTION_REASONS_MAX);
        let status = &mut self.discoverer.state().status;
        if status.error.is_some() {
            tracing::info!(discoverer = %policy.name, "discovery succeeded again");
        }
        // Log a rejection only if the previous successful run had no rejections, so that a misbehaving device cannot
        // fill the log.
        if let Some((id, reason)) = rejections.first().filter(|_| status.rejected == 0) {
            tracing::warn!(discoverer = %policy.name, id, %reason, rejected, "rejected a discovered service");
        }
        *status = Status { last_success_ms: Some(self.env.clock.wall_ms()), rejected, rejections, ..Status::default() };
    }

    fn record_failed_run(&self, error: &str) {
        // Remove control characters: the message may quote a device, and `lictor doctor` prints the message to a
        // terminal.
        let error = error.replace(char::is_control, " ");
        let status = &mut self.discoverer.state().status;
        if status.error.is_none() {
            let discoverer = &self.discoverer.settings.policy.name;
            tracing::warn!(%discoverer, %error, "discovery failed; the services of earlier runs stay registered");
        }
        status.failures += 1;
        status.error = Some(error);
    }

    /// Applies a plan's changes. Returns the ID and the reason for each service that was rejected or could not be
    /// changed.
    async fn apply(&self, Plan { changes, rejected }: Plan) -> Vec<(String, String)> {
        let mut failed = Vec::new();
        for (service, input) in changes {
            match self.local.send(input).await {
                Ok(()) => tracing::debug!(%service, "changed a discovered service"),
                Err(error) => failed.push((service, error.to_string())),
            }
        }
        failed.extend(rejected.into_iter().map(|(id, rejection)| (id, rejection.to_string())));
        failed
    }
}
