//! Brings a plan into effect in order, and publishes the node's progress.
//!
//! Plugins come first, then templates and their commands, then a new run of each check. A rollout gate therefore sees
//! only check results from after the whole revision took effect.

use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use agent_api::template_state::TemplateState;
use agent_core::digest::Digest;
use agent_core::fleet::report::{NodeProgress, Problem, ProblemKind};
use agent_core::local::{Input, LocalView, Source};
use agent_endpoints::Api;
use agent_endpoints::fleet::restrictions::COMMAND_TIMEOUT_MAX;
use agent_endpoints::own_api::OwnApi;
use agent_local::plugin::{ActivationError, PluginSlot};
use agent_template::settings::{TemplateSettings, decode_agent_templates};
use agent_template::{CommandReceipts, Settings};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::plan::Plan;
use crate::agent::templates::Templates;

/// A template that has waited this long for a missing key counts as failed.
const MISSING_DATA_TIMEOUT: Duration = Duration::from_secs(30);

const REGISTRATION_DENIED_MESSAGE: &str = "ACLs deny the registration: grant write on it to acl.tokens.config_file_service_registration, \
    or to the agent's default token";

/// The result of loading each plugin's wanted version, by plugin name. `None` while the version is being loaded or
/// tested.
type PluginOutcomes = BTreeMap<String, Option<Result<Digest, ActivationError>>>;

pub(super) async fn run(api: &Arc<Api>, mut plans: watch::Receiver<Arc<Plan>>, receipts: &CommandReceipts) {
    let (mut templates, mut was_empty) = (None::<Templates>, true);
    loop {
        let plan = plans.borrow_and_update().clone();
        let attempt = PlanAttempt::new(api, &plan, receipts);
        let is_idle = std::mem::replace(&mut was_empty, plan.is_empty()) && plan.is_empty();
        attempt.publish(is_idle, Vec::new());
        if let Some(running) = templates.take() {
            running.stop_within(COMMAND_TIMEOUT_MAX).await;
        }
        tokio::select! {
            biased;
            changed = plans.changed() => if changed.is_err() { return },
            () = attempt.publish_progress_until_outdated(&mut templates), if !is_idle => {}
        }
    }
}

/// One attempt to bring a plan into effect.
struct PlanAttempt<'a> {
    api: &'a Arc<Api>,
    plan: &'a Plan,
    receipts: &'a CommandReceipts,
    slots: Vec<Arc<PluginSlot>>,
}

impl<'a> PlanAttempt<'a> {
    fn new(api: &'a Arc<Api>, plan: &'a Plan, receipts: &'a CommandReceipts) -> PlanAttempt<'a> {
        let slots = api.plugins.as_ref().map(|plugins| plugins.slots()).unwrap_or_default();
        let renderers = plan.templates.iter().map(|template| &template.renderer);
        let slots = plan.hub_plugins.iter().chain(renderers).filter_map(|name| slots.get(name).cloned()).collect();
        PlanAttempt { api, plan, receipts, slots }
    }

    /// Publishes the node's progress. Returns when the outcome of a plugin changes, because the template and check
    /// results are then outdated.
    async fn publish_progress_until_outdated(&self, templates: &mut Option<Templates>) {
        let outcomes = self.wait_for_plugin_outcomes(|outcomes| outcomes.values().all(Option::is_some)).await;
        let rest = async {
            self.start_templates(templates).await;
            self.wait_until_rendered().await;
            loop {
                self.run_checks(&outcomes).await;
                self.publish(false, Vec::new());
            }
        };
        tokio::select! {
            biased;
            _ = self.wait_for_plugin_outcomes(|now| *now != outcomes) => {}
            () = rest => {}
        }
    }

    /// Runs the checks again, and publishes their progress. Returns when the templates that were waiting for data have
    /// been rendered, because the check results then predate the rendered files.
    async fn run_checks(&self, outcomes: &PluginOutcomes) {
        let mut template_changes = self.api.hub_templates.changes();
        let are_rendered = || self.api.hub_templates.all().iter().all(TemplateState::is_settled);
        let were_rendered = are_rendered();
        // Sending fails only while the agent shuts down.
        let _ = self.api.local.send(Input::Recheck(self.plan.hub_plugins.clone())).await;
        loop {
            let view = self.api.local.view();
            let problems = self.problems(outcomes, &view);
            if !were_rendered && are_rendered() {
                return;
            }
            self.publish(view.hub.is_settled, problems);
            if view.hub.is_settled && self.plan.is_empty() {
                return pending().await;
            }
            tokio::select! {
                biased;
                _ = self.api.local.wait_for_view_change(view.version) => {}
                Ok(()) = template_changes.changed() => {}
            }
        }
    }

    async fn wait_for_plugin_outcomes(&self, condition: impl Fn(&PluginOutcomes) -> bool) -> PluginOutcomes {
        loop {
            let mut changes: Vec<_> = self.slots.iter().map(|slot| Box::pin(slot.changed())).collect();
            let outcomes = self.slots.iter().map(|slot| (slot.name.clone(), slot.activation_result())).collect();
            if condition(&outcomes) {
                return outcomes;
            }
            poll_fn(|context| match changes.iter_mut().any(|change| change.as_mut().poll(context).is_ready()) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            })
            .await;
        }
    }

    /// Starts a new template runner, which reads the keys of this revision. The runner does not rewrite unchanged
    /// files.
    async fn start_templates(&self, templates: &mut Option<Templates>) {
        let states = &self.api.hub_templates;
        let is_removed = |destination: &String| self.plan.templates.iter().all(|kept| kept.destination != *destination);
        self.receipts
            .0
            .send_if_modified(|all| all.extract_if(.., |destination, _| is_removed(destination)).count() > 0);
        if self.plan.templates.is_empty() {
            return states.replace(Vec::new());
        }
        states.unsettle();
        let defaults = decode_agent_templates(serde_json::Map::new()).expect("an empty configuration is valid");
        let with_receipts = |template| TemplateSettings { receipts: Some(self.receipts.clone()), ..template };
        let assigned = self.plan.templates.iter().cloned().map(with_receipts).collect();
        let settings = Settings { templates: assigned, max_stale: Duration::ZERO, ..defaults };
        *templates = Some(Templates::start(settings, OwnApi::new(Arc::clone(self.api)), Arc::clone(states)).await);
    }

    async fn wait_until_rendered(&self) {
        let (states, deadline) = (&self.api.hub_templates, Instant::now() + MISSING_DATA_TIMEOUT);
        let mut changes = states.changes();
        loop {
            let is_late = Instant::now() >= deadline;
            let states = states.all().clone();
            let is_done = |destination: &String| {
                let mut found = states.iter().filter(|state| state.destination == *destination);
                found.any(|state| state.is_settled() || is_late && !state.waits_for.is_empty())
            };
            if self.plan.templates.iter().all(|template| is_done(&template.destination)) {
                return;
            }
            tokio::select! {
                biased;
                Ok(()) = changes.changed() => {}
                () = sleep_until(deadline), if !is_late => {}
                else => return pending().await,
            }
        }
    }

    fn problem(&self, kind: ProblemKind, name: &str, detail: impl ToString) -> Problem {
        let node = self.api.identity.node_name.clone();
        Problem { kind, node, service: String::new(), name: name.to_owned(), detail: detail.to_string() }
    }

    fn problems(&self, outcomes: &PluginOutcomes, view: &LocalView) -> Vec<Problem> {
        let definition =
            |name: &str, detail: &dyn ToString| self.problem(ProblemKind::Definition, name, detail.to_string());
        let mut problems: Vec<_> = view.hub.refused.iter().map(|(id, refusal)| definition(id, refusal)).collect();
        let is_from_hub = |id: &&String| view.services.get(*id).is_some_and(|service| service.source == Source::Hub);
        let is_of_registered =
            |id: &&String| view.checks.get(*id).is_some_and(|check| !view.blocked.contains(&check.check.service_id));
        let blocked =
            view.blocked.iter().filter(is_from_hub).chain(view.hub.blocked_checks.iter().filter(is_of_registered));
        problems.extend(blocked.map(|id| definition(id, &REGISTRATION_DENIED_MESSAGE)));
        for (name, outcome) in outcomes {
            if let Some(Err(reason)) = outcome {
                problems.push(self.problem(ProblemKind::Plugin, name, reason));
            }
        }
        for state in self.api.hub_templates.all().iter() {
            if let Some(error) = state.site_problem() {
                problems.push(self.problem(ProblemKind::Template, &state.destination, error));
            } else if !state.is_settled() && !state.waits_for.is_empty() {
                let detail = format!("the template is waiting for {}", state.waits_for.join(", "));
                problems.push(self.problem(ProblemKind::Template, &state.destination, detail));
            }
        }
        problems
    }

    fn publish(&self, settled: bool, more: Vec<Problem>) {
        let unusable =
            self.plan.unusable.iter().map(|(name, reason)| self.problem(ProblemKind::Definition, name, reason));
        let progress = NodeProgress { revision: self.plan.revision, settled, problems: unusable.chain(more).collect() };
        self.api.hub_progress.send_if_modified(|last| {
            let is_new =
                |problem: &&Problem| problem.kind == ProblemKind::Definition && !last.problems.contains(problem);
            for Problem { name, detail, .. } in progress.problems.iter().filter(is_new) {
                tracing::warn!(definition = ?name, reason = ?detail, "cannot use a definition from the hub");
            }
            std::mem::replace(last, progress.clone()) != progress
        });
    }
}
