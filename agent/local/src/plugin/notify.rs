//! Delivers notifications with the agent's plugins.

use agent_cluster::notify::NotificationSender;
use agent_monitor_rules::alert::repetition::RepeatAlertsResult;
use agent_monitor_rules::alert::settings::NotifierSettings;
use agent_node_rules::plugin::notification::{DeliveryError, Notification, RepeatedAlert, RetryTiming};
use agent_node_rules::secret::Redactor;
use agent_runtime::env::BoxFuture;
use agent_wasm::{Failure, FailureKind, Grants, WitWorld};

use super::redaction::SecretRedactor;
use super::{LoadedPluginVersion, PluginSlot, Plugins, RunError};

impl LoadedPluginVersion {
    /// Validates the notifier's config, and then awaits `run`, which must run this plugin version with that config.
    /// Secrets are removed from the returned error.
    async fn run_notifier<T>(
        &self,
        slot: &PluginSlot,
        settings: &NotifierSettings,
        config: &str,
        run: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, DeliveryError> {
        self.validate_interface_and_config(slot, WitWorld::Notifier, config)
            .map_err(|error| DeliveryError::temporary(redact(slot, settings, &error.to_string())))?;
        build_secret_redactor(slot, config).run_with_redaction(run).await.map_err(|failure| {
            let retry = if let FailureKind::Reported(_, retry) = failure.kind { retry } else { RetryTiming::Soon };
            DeliveryError { message: redact(slot, settings, &failure.to_string()), retry }
        })
    }

    /// Runs a notifier on `sample` as a dry run. The plugin is granted only its environment variables, so it cannot
    /// deliver the notification.
    ///
    /// # Errors
    /// The plugin's schema rejects the config, or the plugin crashes or exceeds a limit. Secrets are redacted from the
    /// error message.
    pub async fn notify_dry_run(
        &self,
        slot: &PluginSlot,
        name: &str,
        settings: &NotifierSettings,
        sample: &Notification,
    ) -> Result<(), RunError> {
        let config = settings.config.to_unredacted_json();
        self.validate_interface_and_config(slot, WitWorld::Notifier, &config)
            .map_err(|error| error.redacted(|message| redact(slot, settings, message)))?;
        let grants = Grants { environment: slot.settings.grants.environment.clone(), ..Grants::default() };
        let run = self.plugin.notify(&grants, &slot.settings.limits, name, &config, sample);
        let ran = build_secret_redactor(slot, &config).run_with_redaction(run).await;
        match ran.result.map_err(|failure| failure.kind) {
            Ok(()) | Err(FailureKind::Reported(..)) => Ok(()),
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
    ) -> BoxFuture<'a, Result<(), DeliveryError>> {
        Box::pin(async move {
            let (slot, version) = self.active_version(&settings.plugin).map_err(DeliveryError::temporary)?;
            let grants = &*slot.settings.grants.with_tls(settings.tls.as_ref());
            let limits = &slot.settings.limits;
            let config = settings.config.to_unredacted_json();
            let run = async { version.plugin.notify(grants, limits, name, &config, notification).await.result };
            version.run_notifier(&slot, settings, &config, run).await
        })
    }

    fn repeat<'a>(
        &'a self,
        name: &'a str,
        settings: &'a NotifierSettings,
        alerts: &'a [RepeatedAlert],
    ) -> BoxFuture<'a, RepeatAlertsResult> {
        Box::pin(async move {
            let (slot, version) = self.active_version(&settings.plugin).map_err(DeliveryError::temporary)?;
            let config = settings.config.to_unredacted_json();
            let grants = slot.settings.grants.with_tls(settings.tls.as_ref());
            let run = version.plugin.repeat_alerts(&grants, &slot.settings.limits, name, &config, alerts);
            version.run_notifier(&slot, settings, &config, run).await
        })
    }

    fn problem(&self, settings: &NotifierSettings) -> Option<String> {
        let (slot, version) = match self.active_version(&settings.plugin) {
            Ok(active) => active,
            Err(error) => return Some(error.to_string()),
        };
        let error = version
            .validate_interface_and_config(&slot, WitWorld::Notifier, &settings.config.to_unredacted_json())
            .err()?;
        Some(redact(&slot, settings, &error.to_string()))
    }
}

/// Collects the secrets to hide in a notifier's log lines. The path of a webhook URL counts as a secret.
fn build_secret_redactor(slot: &PluginSlot, config: &str) -> SecretRedactor {
    let mut redactor = Redactor::default();
    config.split('"').filter(|text| text.contains("://")).for_each(|url| redactor.add_url_with_secret_path(url));
    SecretRedactor::new(redactor, &slot.settings.grants, config)
}

/// Redacts the values of the notifier's config and environment variables from the message `error`.
fn redact(slot: &PluginSlot, settings: &NotifierSettings, error: &str) -> String {
    let granted = slot.settings.grants.environment.iter();
    let environment = granted.filter_map(|name| Some((name.clone(), std::env::var(name).ok()?)));
    settings.config.redact(error, &environment.collect::<Vec<_>>())
}
