//! Runs a plugin version as a discoverer.

use agent_node_rules::plugin::discovery::DiscoveredService;
use agent_node_rules::secret::Redactor;
use agent_wasm::WitWorld;

use super::redaction::SecretRedactor;
use super::{LoadedPluginVersion, PluginSlot, RunError};
use crate::discovery::DiscoverSettings;

impl LoadedPluginVersion {
    /// Runs the discoverer of a `discover` block once, with the grants and limits of `slot`.
    ///
    /// # Errors
    /// The plugin is not a discoverer, its config is invalid, or the run failed.
    pub async fn discover(
        &self,
        slot: &PluginSlot,
        block: &DiscoverSettings,
    ) -> Result<Vec<DiscoveredService>, RunError> {
        self.validate_interface_and_config(slot, WitWorld::Discoverer, &block.config)?;
        let grants = &*slot.settings.grants.with_tls(block.tls.as_ref());
        let limits = &slot.settings.limits;
        let subject = format!("discover:{}", block.policy.name);
        let secrets = SecretRedactor::new(Redactor::default(), grants, &block.config);
        let ran = secrets.run_with_redaction(self.plugin.discover(grants, limits, &subject, &block.config)).await;
        ran.result.map_err(|failure| RunError::Failed(secrets.redact(failure)))
    }
}
