//! Delivers notifications with the agent's plugins.

use agent_cluster::notify::NotificationSender;
use agent_core::alert::settings::NotifierSettings;
use agent_core::plugin::notification::Notification;
use agent_core::secret::Redactor;
use agent_runtime::env::BoxFuture;
use agent_wasm::{FailureKind, Grants, World};

use super::redaction::RunSecrets;
use super::{LoadedVersion, PluginSlot, Plugins, RunError};

impl LoadedVersion {
    /// Makes one delivery attempt with the grants of `slot`. `subject` names the notifier in log lines.
    ///
    /// # Errors
    /// Why the notification was not delivered. The message may quote the config.
    pub async fn notify(
        &self,
        slot: &PluginSlot,
        subject: &str,
        config: &str,
        notification: &Notification,
    ) -> Result<(), RunError> {
        self.check_kind_and_config(slot, World::Notifier, config)?;
        let (grants, limits) = (&slot.settings.grants, &slot.settings.limits);
        let ran = collect_secrets(slot, config)
            .run_with_redaction(self.plugin.notify(grants, limits, subject, config, notification))
            .await;
        ran.result.map_err(|failure| RunError::Failed(failure.to_string()))
    }

    /// Runs a notifier on `sample` as a dry run. The plugin is granted only its environment variables, so it cannot
    /// deliver the notification.
    ///
    /// # Errors
    /// The plugin's schema rejects the config, or the plugin crashes or exceeds a limit. The message has no secrets.
    pub async fn notify_dry_run(
        &self,
        slot: &PluginSlot,
        name: &str,
        settings: &NotifierSettings,
        sample: &Notification,
    ) -> Result<(), RunError> {
        let config = settings.config.to_unredacted_json();
        self.check_kind_and_config(slot, World::Notifier, &config)
            .map_err(|error| error.redacted(|message| redact(slot, settings, message)))?;
        let grants = Grants { environment: slot.settings.grants.environment.clone(), ..Grants::default() };
        let run = self.plugin.notify(&grants, &slot.settings.limits, name, &config, sample);
        let ran = collect_secrets(slot, &config).run_with_redaction(run).await;
        match ran.result.map_err(|failure| failure.kind) {
            Ok(()) | Err(FailureKind::Reported(_)) => Ok(()),
            Err(kind) => Err(RunError::Failed(redact(slot, settings, &kind.to_string()))),
        }
    }
}

impl NotificationSender for Plugins {
    fn send<'a>(
        &'a self,
        name: &'a str,
        settings: &'a NotifierSettings,
        notification: &'a Notification,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let (slot, version) = self.active_version(&settings.plugin).map_err(|error| error.to_string())?;
            let sent = version.notify(&slot, name, &settings.config.to_unredacted_json(), notification).await;
            sent.map_err(|error| redact(&slot, settings, &error.to_string()))
        })
    }

    fn problem(&self, settings: &NotifierSettings) -> Option<String> {
        let (slot, version) = match self.active_version(&settings.plugin) {
            Ok(active) => active,
            Err(error) => return Some(error.to_string()),
        };
        let error =
            version.check_kind_and_config(&slot, World::Notifier, &settings.config.to_unredacted_json()).err()?;
        Some(redact(&slot, settings, &error.to_string()))
    }
}

/// Collects the secrets to hide in a notifier's log lines. The path of a webhook URL counts as a secret.
fn collect_secrets(slot: &PluginSlot, config: &str) -> RunSecrets {
    let mut redactor = Redactor::default();
    config.split('"').filter(|text| text.contains("://")).for_each(|url| redactor.add_url_with_secret_path(url));
    RunSecrets::new(redactor, &slot.settings.grants, config)
}

/// Hides the values of the notifier's config and environment variables.
fn redact(slot: &PluginSlot, settings: &NotifierSettings, error: &str) -> String {
    let granted = slot.settings.grants.environment.iter();
    let environment = granted.filter_map(|name| Some((name.clone(), std::env::var(name).ok()?)));
    settings.config.redact(error, &environment.collect::<Vec<_>>())
}
