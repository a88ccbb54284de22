//! Trial runs: compares the check results of a candidate version with the active one, without reporting them.
//!
//! Only checks run in trials. Notifiers and discoverers have side effects, so they are never called.

use std::sync::Arc;

use agent_core::health::spec::{CheckKind, CheckSpec};
use agent_core::local::LocalView;
use agent_core::plugin::rollout;
use agent_local::plugin::{LoadedVersion, Run, Slot};
use agent_wasm::World;

/// The maximum number of checks in a trial. Checks are selected in the order of their IDs.
const CHECKS_MAX: usize = 32;

/// The checks of this agent that the plugin runs.
pub(super) fn checks(view: &LocalView, plugin: &str) -> Vec<Arc<CheckSpec>> {
    let uses = |spec: &CheckSpec| matches!(&spec.kind, CheckKind::Plugin { plugin: name, .. } if name == plugin);
    view.checks.values().map(|check| &check.spec).filter(|spec| uses(spec)).take(CHECKS_MAX).cloned().collect()
}

/// The reason to reject a candidate that lacks one of the active version's plugin kinds.
pub(super) fn lost_kind(active: &LoadedVersion, candidate: &LoadedVersion) -> Option<String> {
    let is_lost = |world: &World| active.plugin.supports(*world) && !candidate.plugin.supports(*world);
    let kind = World::ALL.into_iter().find(is_lost)?.name();
    Some(format!("the active version is a {kind}, but the new version is not"))
}

/// Runs each check with the active version and then with the candidate. Returns the reason to reject the candidate.
pub(super) async fn run(
    slot: &Slot,
    serving: &LoadedVersion,
    candidate: &LoadedVersion,
    checks: &[Arc<CheckSpec>],
) -> Option<String> {
    for spec in checks {
        let Some(run) = Run::of(spec) else { continue };
        let before = serving.run(slot, &run).await.0.map(|outcome| outcome.status);
        let after = candidate.run(slot, &run).await.0.map(|outcome| outcome.status);
        if let Some(fault) = rollout::fault(run.check, before, after) {
            return Some(fault);
        }
    }
    None
}
