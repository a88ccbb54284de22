//! Applies a plan step by step, and publishes the node's progress.
//!
//! The plugins are loaded first. Then the files of removed templates are reverted to their original state, and the
//! remaining templates are rendered. The commands of both the remaining and the removed templates run next. Finally,
//! each check runs again. A rollout gate therefore sees only check results from after the whole revision took effect.

use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use agent_api::template_state::TemplateState;
use agent_core::backoff::Backoff;
use agent_core::digest::Digest;
use agent_endpoints::Api;
use agent_endpoints::fleet::restrictions::COMMAND_TIMEOUT_MAX;
use agent_endpoints::in_process_api::InProcessApi;
use agent_local::plugin::{ActivationError, PluginSlot};
use agent_monitor_rules::node_status::NodeApplyProgress;
use agent_monitor_rules::node_status::problem::{Problem, ProblemKind};
use agent_node_rules::local::{DefinitionSource, Input, LocalView};
use agent_template::settings::{TemplateSettings, decode_agent_templates};
use agent_template::{Ledger, Settings};
use tokio::time::{Instant, sleep, sleep_until};

use super::plan::NodePlan;
use super::source::BundleStatus;
use super::{HubDefinitions, KvRevisionFence};
use crate::agent::templates::Templates;

/// A template that has waited this long for a missing key counts as failed.
const TEMPLATE_DATA_WAIT_MAX: Duration = Duration::from_secs(30);

/// The delay between attempts to revert the files of removed templates and to run the commands of those templates.
const TEMPLATE_REMOVAL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));

const REGISTRATION_DENIED_MESSAGE: &str = "ACLs deny the registration: grant write on it to acl.tokens.config_file_service_registration, \
    or to the agent's default token";

/// The result of loading each plugin's wanted version, by plugin name. `None` while the version is being loaded or
/// tested.
type PluginOutcomes = BTreeMap<String, Option<Result<Digest, ActivationError>>>;

pub(super) async fn apply_node_plans(hub: &HubDefinitions) {
    let mut plans = hub.plan.subscribe();
    let mut templates = None::<Templates>;
    let mut was_empty = true;
    loop {
        let plan = plans.borrow_and_update().clone();
        let attempt = NodePlanAttempt::new(hub, &plan);
        let is_idle =
            std::mem::replace(&mut was_empty, plan.is_empty()) && plan.is_empty() && hub.ledger.is_empty().await;
        attempt.publish_progress(is_idle, Vec::new());
        if let Some(running) = templates.take() {
            running.stop_within(COMMAND_TIMEOUT_MAX).await;
        }
        hub.ledger.clear_problems();
        tokio::select! {
            biased;
            changed = plans.changed() => if changed.is_err() { return },
            () = attempt.apply_plan_until_plugins_change(&mut templates), if !is_idle => {}
        }
    }
}

/// One attempt to put a revision's plugins, templates and checks into effect on this node.
struct NodePlanAttempt<'a> {
    api: &'a Arc<Api>,
    plan: &'a NodePlan,
    hub: &'a HubDefinitions,
    ledger: &'a Ledger,
    slots: Vec<Arc<PluginSlot>>,
}

impl<'a> NodePlanAttempt<'a> {
    fn new(hub: &'a HubDefinitions, plan: &'a NodePlan) -> NodePlanAttempt<'a> {
        let api = &hub.api;
        let ledger = &hub.ledger;
        let renderers = plan.templates.iter().map(|template| &template.renderer);
        let slots =
            plan.hub_plugins.iter().chain(renderers).filter_map(|name| api.plugins.as_ref()?.slot(name)).collect();
        NodePlanAttempt { api, plan, hub, ledger, slots }
    }

    /// Applies the `NodePlan` step by step, and publishes the node's progress.
    ///
    /// A plugin can change in the meantime, for example when another version is loaded. The results of the templates
    /// and checks may come from the old plugin, so this function then returns, and the caller starts over.
    async fn apply_plan_until_plugins_change(&self, templates: &mut Option<Templates>) {
        let outcomes = self.wait_for_plugin_outcomes(|outcomes| outcomes.values().all(Option::is_some)).await;
        let rest = async {
            let are_taken_back = self.revert_files_of_removed_templates().await;
            self.start_templates(templates).await;
            self.wait_for_templates().await;
            let are_removed = self.run_commands_of_removed_templates().await && are_taken_back;
            tokio::join!(self.retry_template_removals(are_removed), self.track_health_checks(&outcomes));
        };
        tokio::select! {
            biased;
            _ = self.wait_for_plugin_outcomes(|now| *now != outcomes) => {}
            () = rest => {}
        }
    }

    /// Reverts the files of removed templates. Returns `true` if no retry is needed.
    ///
    /// Does nothing until a server has responded. Before that, the node cannot be sure which templates were removed.
    async fn revert_files_of_removed_templates(&self) -> bool {
        match self.plan.bundle {
            BundleStatus::Unknown => {}
            BundleStatus::Absent => self.ledger.stop_tracking_files().await,
            BundleStatus::Applied(_) | BundleStatus::Suspended => {
                return self.ledger.revert_removed_templates(&self.plan.template_assignment).await;
            }
        }
        true
    }

    /// Runs the commands of removed templates, once their files have been reverted. Returns `true` if no retry is
    /// needed.
    ///
    /// Does nothing until a server has responded. Before that, the node cannot be sure which templates were removed.
    async fn run_commands_of_removed_templates(&self) -> bool {
        self.plan.bundle == BundleStatus::Unknown
            || self.ledger.run_cleanup_commands(&self.plan.template_assignment).await
    }

    async fn retry_template_removals(&self, mut is_done: bool) {
        let mut backoff = TEMPLATE_REMOVAL_BACKOFF;
        while !is_done {
            sleep(backoff.next_delay()).await;
            let are_taken_back = self.revert_files_of_removed_templates().await;
            is_done = self.run_commands_of_removed_templates().await && are_taken_back;
        }
    }

    async fn track_health_checks(&self, outcomes: &PluginOutcomes) {
        loop {
            self.rerun_health_checks(outcomes).await;
            self.publish_progress(false, Vec::new());
        }
    }

    /// Asks the agent to rerun the health checks, and then publishes the node's progress whenever it changes.
    ///
    /// Normally this function never returns. The exception is when a template is still waiting for data, so that the
    /// checks run too early to see its file. The function then returns as soon as all templates are rendered, and the
    /// caller starts another round of checks.
    async fn rerun_health_checks(&self, outcomes: &PluginOutcomes) {
        let mut template_changes = self.api.site_node.templates.changes();
        let mut file_problems = self.ledger.problems();
        let are_rendered = || self.api.site_node.templates.all().iter().all(TemplateState::is_settled);
        let were_rendered = are_rendered();
        // Sending fails only while the agent shuts down.
        let _ = self.api.local.send(Input::Recheck(self.plan.hub_plugins.clone())).await;
        loop {
            let view = self.api.local.view();
            let problems = self.problems(outcomes, &view);
            if !were_rendered && are_rendered() {
                return;
            }
            self.publish_progress(view.hub.is_settled, problems);
            let is_idle = view.hub.is_settled && self.plan.is_empty();
            tokio::select! {
                biased;
                _ = self.api.local.wait_for_view_change(view.version), if !is_idle => {}
                Ok(()) = file_problems.changed() => {}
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

    /// Starts a new template runner, which does not rewrite unchanged files. A `KvRevisionFence` ensures that the
    /// runner renders only KV keys of the revision that is being applied.
    async fn start_templates(&self, templates: &mut Option<Templates>) {
        let states = &self.api.site_node.templates;
        if self.plan.templates.is_empty() {
            return states.replace(Vec::new());
        }
        states.unsettle();
        let defaults = decode_agent_templates(serde_json::Map::new()).expect("an empty configuration is valid");
        let with_ledger = |template| TemplateSettings { ledger: Some(self.ledger.clone()), ..template };
        let assigned = self.plan.templates.iter().cloned().map(with_ledger).collect();
        let settings = Settings { templates: assigned, max_stale: Duration::ZERO, ..defaults };
        let fence = KvRevisionFence::new(Arc::clone(self.api), self.plan.bundle, Arc::clone(&self.hub.refetch));
        let api = InProcessApi::new(Arc::clone(self.api)).with_token(&self.plan.template_token.0);
        *templates =
            Some(Templates::start_with_revision_fence(settings, api, Arc::clone(states), Some(Arc::new(fence))).await);
    }

    async fn wait_for_templates(&self) {
        let states = &self.api.site_node.templates;
        let deadline = Instant::now() + TEMPLATE_DATA_WAIT_MAX;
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

    fn new_problem(&self, kind: ProblemKind, name: &str, detail: impl ToString) -> Problem {
        let node = self.api.identity.node_name.clone();
        Problem { kind, node, service: String::new(), name: name.to_owned(), detail: detail.to_string() }
    }

    fn problems(&self, outcomes: &PluginOutcomes, view: &LocalView) -> Vec<Problem> {
        let definition =
            |name: &str, detail: &dyn ToString| self.new_problem(ProblemKind::Definition, name, detail.to_string());
        let mut problems: Vec<_> = view.hub.refused.iter().map(|(id, refusal)| definition(id, refusal)).collect();
        let is_from_hub =
            |id: &&String| view.services.get(*id).is_some_and(|service| service.source == DefinitionSource::Hub);
        let is_of_registered =
            |id: &&String| view.checks.get(*id).is_some_and(|check| !view.blocked.contains(&check.check.service_id));
        let blocked =
            view.blocked.iter().filter(is_from_hub).chain(view.hub.blocked_checks.iter().filter(is_of_registered));
        problems.extend(blocked.map(|id| definition(id, &REGISTRATION_DENIED_MESSAGE)));
        for (name, outcome) in outcomes {
            if let Some(Err(reason)) = outcome {
                problems.push(self.new_problem(ProblemKind::Plugin, name, reason));
            }
        }
        for state in self.api.site_node.templates.all().iter() {
            if let Some(error) = state.site_problem() {
                problems.push(self.new_problem(ProblemKind::Template, &state.destination, error));
            } else if !state.is_settled() && !state.waits_for.is_empty() {
                let detail = format!("the template is waiting for {}", state.waits_for.join(", "));
                problems.push(self.new_problem(ProblemKind::Template, &state.destination, detail));
            }
        }
        for (destination, detail) in self.ledger.problems().borrow().iter() {
            let problem = self.new_problem(ProblemKind::Template, destination, detail);
            if problems.iter().all(|known| known.identity() != problem.identity()) {
                problems.push(problem);
            }
        }
        problems
    }

    fn publish_progress(&self, settled: bool, more: Vec<Problem>) {
        let unusable =
            self.plan.unusable.iter().map(|(name, reason)| self.new_problem(ProblemKind::Definition, name, reason));
        let progress =
            NodeApplyProgress { revision: self.plan.revision, settled, problems: unusable.chain(more).collect() };
        self.api.site_node.progress.send_if_modified(|last| {
            let is_new =
                |problem: &&Problem| problem.kind == ProblemKind::Definition && !last.problems.contains(problem);
            for Problem { name, detail, .. } in progress.problems.iter().filter(is_new) {
                tracing::warn!(definition = name, reason = detail, "cannot use a definition from the hub");
            }
            std::mem::replace(last, progress.clone()) != progress
        });
    }
}
