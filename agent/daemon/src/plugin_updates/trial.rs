//! Trial runs, which compare the results of a candidate version with those of the active version. The results are used
//! only for this comparison.

use std::sync::Arc;

use agent_core::alert::settings::NotifierSettings;
use agent_core::health::spec::{CheckKind, CheckSpec};
use agent_core::plugin::notification::Notification;
use agent_core::plugin::rollout;
use agent_endpoints::Api;
use agent_local::discovery::Discoverer;
use agent_local::plugin::{CheckRunParameters, LoadedVersion, PluginSlot};
use agent_wasm::World;

use super::Deps;

/// The maximum number of checks in a trial. Checks are selected in the order of their IDs.
const CHECKS_PER_TRIAL_MAX: usize = 32;

/// The checks, discoverers and notifiers of this agent that use one plugin.
pub(super) struct Trial {
    checks: Vec<Arc<CheckSpec>>,
    discoverers: Vec<Arc<Discoverer>>,
    notifiers: Vec<(String, NotifierSettings)>,
    sample: Notification,
}

impl Trial {
    pub(super) fn new(Deps { api, plugins, .. }: &Deps, plugin: &str) -> Trial {
        let uses = |spec: &CheckSpec| matches!(&spec.kind, CheckKind::Plugin { plugin: name, .. } if name == plugin);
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
        Trial { checks, discoverers, notifiers, sample }
    }

    /// Runs each check, discoverer and notifier with the active version and then with the candidate. Returns the reason
    /// to reject the candidate, if any.
    pub(super) async fn run(
        self,
        slot: &PluginSlot,
        serving: &LoadedVersion,
        candidate: &LoadedVersion,
    ) -> Option<String> {
        for spec in &self.checks {
            let Some(run) = CheckRunParameters::of(spec) else { continue };
            let before = serving.run(slot, &run).await.0.map(|outcome| outcome.status);
            let after = candidate.run(slot, &run).await.0.map(|outcome| outcome.status);
            if let Some(fault) = rollout::health_check_rejection_reason(run.check, before, after) {
                return Some(fault);
            }
        }
        for discoverer in &self.discoverers {
            let block = &discoverer.settings;
            let before = serving.discover(slot, block).await.map(|services| services.len());
            let after = candidate.discover(slot, block).await.map(|services| services.len());
            if let Some(fault) = rollout::discovery_rejection_reason(&block.policy.name, before, after) {
                return Some(fault);
            }
        }
        for (name, settings) in &self.notifiers {
            let before = serving.notify_dry_run(slot, name, settings, &self.sample).await;
            let after = candidate.notify_dry_run(slot, name, settings, &self.sample).await;
            if let Some(fault) = rollout::notifier_rejection_reason(name, before, after) {
                return Some(fault);
            }
        }
        None
    }
}

/// Returns a reason to reject the candidate if it does not implement every plugin kind that the active version
/// implements.
pub(super) fn describe_missing_plugin_kind(active: &LoadedVersion, candidate: &LoadedVersion) -> Option<String> {
    let is_lost = |world: &World| active.plugin.supports(*world) && !candidate.plugin.supports(*world);
    let kind = World::ALL.into_iter().find(is_lost)?.name();
    Some(format!("the active version is a {kind}, but the new version is not"))
}
