//! Trial runs, which compare the results of a candidate version with those of the active version. The results are used
//! only for this comparison.

use std::sync::Arc;

use agent_endpoints::Api;
use agent_local::discovery::Discoverer;
use agent_local::plugin::settings::aliased_plugin;
use agent_local::plugin::{CheckRunParameters, LoadedPluginVersion, PluginSlot, Plugins};
use agent_monitor_rules::alert::settings::NotifierSettings;
use agent_node_rules::health::spec::CheckSpec;
use agent_node_rules::plugin::notification::Notification;
use agent_node_rules::plugin::rollout;
use agent_wasm::WitWorld;

use super::Deps;

/// The maximum number of checks that run to test a new plugin version. Checks are selected in the order of their IDs.
const CHECKS_PER_TRIAL_MAX: usize = 32;

/// A test of a new plugin version. The test runs this agent's checks, discoverers and notifiers that use the plugin.
pub(super) struct VersionTrial {
    plugins: Arc<Plugins>,
    checks: Vec<Arc<CheckSpec>>,
    discoverers: Vec<Arc<Discoverer>>,
    notifiers: Vec<(String, NotifierSettings)>,
    sample: Notification,
}

impl VersionTrial {
    pub(super) fn new(Deps { api, plugins, .. }: &Deps, plugin: &str) -> VersionTrial {
        let uses = |spec: &CheckSpec| {
            CheckRunParameters::from_spec(spec).is_some_and(|run| aliased_plugin(run.plugin) == plugin)
        };
        let view = api.local.view();
        let checks = view.checks.values().filter(|check| uses(&check.spec));
        let checks =
            checks.filter_map(|check| view.authorized_check_spec(check).ok()).take(CHECKS_PER_TRIAL_MAX).collect();
        let discoverers =
            plugins.discoverers.load().values().filter(|one| one.settings.plugin == plugin).cloned().collect();
        let mut notifiers = Vec::new();
        if let Api::Server(server) = &**api {
            let declared = server.notifiers.declarations();
            notifiers.extend(declared.as_ref().clone().into_iter().filter(|(_, settings)| settings.plugin == plugin));
        }
        let sample = Notification::sample(&api.identity.datacenter, &api.identity.node_name, api.env.clock.wall_ms());
        VersionTrial { plugins: Arc::clone(plugins), checks, discoverers, notifiers, sample }
    }

    /// Runs each check, discoverer and notifier with the active version and then with the candidate. Fails with the
    /// reason to reject the candidate, and otherwise may return a warning about it.
    pub(super) async fn run(
        self,
        slot: &PluginSlot,
        serving: &LoadedPluginVersion,
        candidate: &LoadedPluginVersion,
    ) -> Result<Option<String>, String> {
        let mut warning = None;
        for spec in &self.checks {
            let Some(run) = CheckRunParameters::from_spec(spec) else { continue };
            let Some(slot) = &self.plugins.slot(run.plugin) else { continue };
            let before = serving.run(slot, &run).await.0.map(|outcome| outcome.status);
            let after = candidate.run(slot, &run).await.0.map(|outcome| outcome.status);
            if let (Ok(before), Ok(after)) = (&before, &after) {
                warning = warning.or(rollout::warning_about_ended_alarm(run.check, *before, *after));
            }
            if let Some(fault) = rollout::reason_to_reject_check_plugin(run.check, before, after) {
                return Err(fault);
            }
        }
        for discoverer in &self.discoverers {
            let block = &discoverer.settings;
            let before = serving.discover(slot, block).await.map(|services| services.len());
            let after = candidate.discover(slot, block).await.map(|services| services.len());
            if let Some(fault) = rollout::reason_to_reject_discoverer(&block.policy.name, before, after) {
                return Err(fault);
            }
        }
        for (name, settings) in &self.notifiers {
            let before = serving.notify_dry_run(slot, name, settings, &self.sample).await;
            let after = candidate.notify_dry_run(slot, name, settings, &self.sample).await;
            if let Some(fault) = rollout::reason_to_reject_notifier(name, before, after) {
                return Err(fault);
            }
        }
        Ok(warning)
    }
}

/// Returns a reason to reject the candidate if it does not implement every plugin kind that the active version
/// implements.
pub(super) fn missing_plugin_kind_error(
    active: &LoadedPluginVersion,
    candidate: &LoadedPluginVersion,
) -> Option<String> {
    // A plain program can be both, but is written as one of them.
    if active.plugin.is_command()
        && [WitWorld::HealthCheck, WitWorld::TemplateRenderer].contains(&candidate.plugin.world())
    {
        return None;
    }
    let is_lost = |world: &WitWorld| active.plugin.supports(*world) && !candidate.plugin.supports(*world);
    let kind = WitWorld::ALL.into_iter().find(is_lost)?.display_name();
    Some(format!("the active version is a {kind}, but the new version is not"))
}
