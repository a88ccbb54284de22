//! Builds the report of a site from its catalog and the statuses of its nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_compat::sort::CompactSort;
use agent_core::acl::{Access, Permissions, Resource};
use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_core::state::catalog::{NODE_MAINTENANCE_ID, SERF_HEALTH, SERVER_SERVICE, SERVICE_MAINTENANCE_PREFIX};
use agent_core::state::tables::{Check, Status, fold_case};
use agent_monitor_rules::node_status::problem::{Problem, ProblemKind, RejectedRevision};
use agent_monitor_rules::node_status::{NodeState, NodeStatus, SharedFinding, group_findings};
use agent_node_rules::health::text::PLUGIN_LOADING_OUTPUT;

use super::{ProblemCause, Report, ServiceHealth, SiteReportDetails};
use crate::evidence::RevisionCoverage;

/// What the site's leader needs, besides the catalog, to build a report.
pub struct SiteFacts<'a> {
    /// The revision that the site has applied, by committing it to its Raft log.
    pub applied: RevisionId,
    /// The revision that the site has rejected.
    pub rejected: Option<RejectedRevision>,
    /// The gossip members that have not left, with their statuses.
    ///
    /// The caller must collect this list first, and take the `State` snapshot for the report afterward. In the opposite
    /// order, a status could say "my check results are in the catalog" although the snapshot is too old to contain
    /// them.
    pub nodes: &'a BTreeMap<String, NodeState>,
    /// The site's `wan.hub_policy`. Services and problems that this policy hides from the hub are included in the
    /// report's counts, but not in its lists.
    pub hub_policy: Option<&'a Permissions>,
    /// Set if anyone can still get a management token at this site by running `acl bootstrap`. The value is the
    /// leader's node name, under which the report lists this problem.
    pub open_to_bootstrap: Option<&'a str>,
}

impl SiteFacts<'_> {
    /// The time after which a node that has sent no status is assumed to have the default status.
    pub const FIRST_NODE_STATUS_TIMEOUT: Duration = Duration::from_secs(10);

    /// The time after which a node that should have sent a status is reported as a problem.
    pub const MISSING_NODE_STATUS_TIMEOUT: Duration = Duration::from_secs(60);

    /// Whether the leader should still wait for the status of some node, for example after an election. The leader
    /// waits until the node has been silent for `FIRST_NODE_STATUS_TIMEOUT`.
    pub fn is_awaiting_node_statuses(&self) -> bool {
        self.nodes
            .values()
            .any(|node| matches!(node, NodeState::Silent(silence) if *silence < Self::FIRST_NODE_STATUS_TIMEOUT))
    }

    fn has_node_finished_applying(&self, status: &NodeStatus) -> bool {
        status.revision == self.applied && status.settled
    }

    fn is_converged(&self) -> bool {
        self.nodes.values().all(|node| match node {
            NodeState::Failed => true,
            NodeState::Silent(silence) => self.applied == 0 && *silence >= Self::FIRST_NODE_STATUS_TIMEOUT,
            NodeState::Reported(status) => self.has_node_finished_applying(status),
        })
    }

    fn hub_may_read(&self, resource: Resource<'_>) -> bool {
        self.hub_policy.is_none_or(|policy| policy.allows(Access::Read, resource))
    }

    /// Removes the information in `problem` that the hub may not see. Returns `None` if the whole problem is hidden.
    ///
    /// For `ProblemKind::Definition`, only the node's name can be hidden, because the hub supplied the definition
    /// itself.
    fn redact_for_hub(&self, mut problem: Problem) -> Option<Problem> {
        let is_shortage =
            problem.kind == ProblemKind::Check && problem.name.starts_with(agent_node_rules::shortage::CHECK_PREFIX);
        let is_local = is_shortage || matches!(problem.kind, ProblemKind::Template | ProblemKind::Plugin);
        if is_local && !problem.is_notice() && !self.hub_may_read(Resource::Agent(&problem.node)) {
            "the error is hidden because the site's wan.hub_policy lacks agent:read".clone_into(&mut problem.detail);
        }
        let sees_node = self.hub_may_read(Resource::Node(&problem.node));
        if problem.kind == ProblemKind::Definition {
            return Some(if sees_node { problem } else { Problem { node: String::new(), ..problem } });
        }
        (sees_node && (problem.service.is_empty() || self.hub_may_read(Resource::Service(&problem.service))))
            .then_some(problem)
    }

    /// Returns the findings that the hub may see, and the number of all.
    fn findings_for_hub(&self, state: &State) -> (Vec<Problem>, usize) {
        let all = group_findings(self.nodes.iter().filter_map(|(name, node)| match node {
            NodeState::Reported(status) if !is_in_maintenance(state, name) => Some((name.as_str(), status)),
            _ => None,
        }));
        let count = all.len();
        let is_visible = |it: &SharedFinding| {
            self.hub_may_read(Resource::Node(&it.node)) && self.hub_may_read(Resource::Agent(&it.node))
        };
        let listed = all.into_iter().filter(is_visible).map(|SharedFinding { finding, node, .. }| {
            let mut problem = finding.problem;
            self.hub_policy.into_iter().for_each(|policy| problem.hide_unless_permitted(policy));
            Problem { name: problem.check, ..node_problem(ProblemKind::Check, &node, problem.message) }
        });
        (listed.collect(), count)
    }

    /// Returns the text that tells the hub which changed definition is failing, such as `pos is failing`. If the hub
    /// may not see `problem`, the text names no definition.
    fn describe_failing_definition(&self, problem: &Problem) -> String {
        let visible = self.redact_for_hub(problem.clone());
        visible.map_or_else(|| "a changed definition is failing".to_owned(), |it| ProblemCause::of(&it).description())
    }
}

#[derive(Default)]
struct HealthFindings {
    services: BTreeMap<String, ServiceHealth>,
    problems: Vec<Problem>,
    omitted: u32,
    checks_critical: u32,
    warnings: Vec<Problem>,
}

fn node_problem(kind: ProblemKind, node: &str, detail: String) -> Problem {
    Problem { kind, node: node.to_owned(), service: String::new(), name: String::new(), detail }
}

fn failed_node_problem(node: &str) -> Problem {
    node_problem(ProblemKind::Node, node, "the node does not respond".to_owned())
}

fn is_in_maintenance(state: &State, node: &str) -> bool {
    state.checks.get(&(fold_case(node), NODE_MAINTENANCE_ID.to_owned())).is_some()
}

impl HealthFindings {
    fn add_member(&mut self, state: &State, facts: &SiteFacts<'_>, name: &str, node: &NodeState) {
        let definition = |detail| node_problem(ProblemKind::Definition, name, detail);
        match node {
            NodeState::Failed => self.problems.push(failed_node_problem(name)),
            NodeState::Silent(silence) if facts.applied > 0 && *silence >= SiteFacts::MISSING_NODE_STATUS_TIMEOUT => {
                let detail = "the node does not report its status: see its log; with ACLs, set its acl.tokens.agent to \
                    a token from `lictor acl token create -node-identity=NODE:SITE`";
                self.problems.push(definition(detail.to_owned()));
            }
            NodeState::Silent(_) => {}
            NodeState::Reported(status) => {
                // A node cannot tell whether the catalog lacks a service that ACLs hide from it.
                let is_listed = |it: &Problem| it.is_check_of_service() && state.checks.find(name, &it.name).is_some();
                self.problems.extend(status.problems.iter().filter(|problem| !is_listed(problem)).cloned());
                self.omitted = self.omitted.saturating_add(status.omitted);
            }
        }
    }

    /// Adds the findings for a node in the catalog. A failed node counts as one problem, because the results of its
    /// checks are stale.
    fn add_catalog_node(&mut self, state: &State, facts: &SiteFacts<'_>, folded: &String, name: &str) {
        let member = facts.nodes.get(name);
        let has_failed_in_gossip = member == Some(&NodeState::Failed);
        // A new check is critical, without output, until its first result. Ignore such checks while the node is still
        // applying the revision.
        let is_starting =
            matches!(member, Some(NodeState::Reported(status)) if !facts.has_node_finished_applying(status));
        let has_result = |check: &Check| {
            !is_starting || check.status != Status::Critical || !["", PLUGIN_LOADING_OUTPUT].contains(&&*check.output)
        };
        let is_counted = |check: &Check| has_result(check) || check.id.starts_with(SERVICE_MAINTENANCE_PREFIX);
        let mut checks: BTreeMap<&str, Vec<&Check>> = BTreeMap::new();
        state
            .checks_of(folded)
            .filter(|check| is_counted(check))
            .for_each(|check| checks.entry(&check.service_id).or_default().push(check));
        let of_node = checks.remove("").unwrap_or_default();
        let is_paused = is_in_maintenance(state, name);
        let has_failed = has_failed_in_gossip
            || of_node.iter().any(|check| check.id == SERF_HEALTH && check.status == Status::Critical);
        if !is_paused {
            self.problems.extend((has_failed && !has_failed_in_gossip).then(|| failed_node_problem(name)));
            self.add_checks(&of_node, has_failed);
        }
        for service in state.services_of(folded).filter(|service| service.name != SERVER_SERVICE) {
            let own = checks.get(service.id.as_str()).map_or(&[][..], Vec::as_slice);
            let new = || ServiceHealth { name: service.name.clone(), ..ServiceHealth::default() };
            let health = self.services.entry(service.name.clone()).or_insert_with(new);
            if is_paused || own.iter().any(|check| check.id.starts_with(SERVICE_MAINTENANCE_PREFIX)) {
                continue;
            }
            let has = |status| of_node.iter().chain(own).any(|check| check.status == status);
            match (has_failed || has(Status::Critical), has(Status::Warning)) {
                (true, _) => health.critical += 1,
                (false, true) => health.warning += 1,
                (false, false) => health.passing += 1,
            }
            self.add_checks(own, has_failed);
        }
    }

    fn add_checks(&mut self, checks: &[&Check], are_stale: bool) {
        for check in checks.iter().filter(|check| check.output != PLUGIN_LOADING_OUTPUT) {
            self.checks_critical += u32::from(check.status == Status::Critical);
            let list = match check.status {
                Status::Critical if !are_stale => &mut self.problems,
                Status::Warning if !are_stale => &mut self.warnings,
                _ => continue,
            };
            list.push(Problem {
                kind: ProblemKind::Check,
                node: check.node.clone(),
                service: check.service_name.clone(),
                name: check.id.clone(),
                detail: check.output.clone(),
            });
        }
    }
}

/// Orders the problems round-robin by cause, so that a cause with many problems does not hide the other causes.
fn interleave_by_cause(mut problems: Vec<Problem>) -> Vec<Problem> {
    problems.compact_sort_by(|one, other| one.identity().cmp(&other.identity()));
    let mut counts: BTreeMap<ProblemCause, usize> = BTreeMap::new();
    let rank = |problem: Problem| {
        let count = counts.entry(ProblemCause::of(&problem)).or_default();
        *count += 1;
        (*count, problem)
    };
    let mut ranked: Vec<_> = problems.into_iter().map(rank).collect();
    ranked.compact_sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, problem)| problem).collect()
}

/// Builds the current report, truncated to its size limit.
pub fn build(state: &State, facts: &SiteFacts<'_>) -> Report {
    let mut found = HealthFindings::default();
    for (name, node) in facts.nodes.iter().filter(|(name, _)| !is_in_maintenance(state, name)) {
        found.add_member(state, facts, name, node);
    }
    for (folded, node) in &state.nodes {
        found.add_catalog_node(state, facts, folded, &node.name);
    }
    if let Some(node) = facts.open_to_bootstrap {
        let detail = "ACLs are not bootstrapped, so any caller at the site can get a management token: create a token \
            for the site from the hub, or run `lictor acl bootstrap` there";
        let problem = node_problem(ProblemKind::Check, node, detail.to_owned());
        found.problems.push(Problem { name: "acl:bootstrap".to_owned(), ..problem });
    }
    let count = |length: usize| u32::try_from(length).unwrap_or(u32::MAX);
    let problem_count = count(found.problems.len());
    let service_count = count(found.services.len());
    let services = found.services.into_values().filter(|service| facts.hub_may_read(Resource::Service(&service.name)));
    let mut services: Vec<ServiceHealth> = services.collect();
    services.compact_sort_by_key(|service| (service.critical == 0, service.warning == 0));
    let evidence = RevisionCoverage::from_state(state, facts.applied, facts.nodes);
    let is_visible = |node: &str| facts.hub_may_read(Resource::Node(node));
    let failed_nodes = count(found.problems.iter().filter(|problem| problem.kind == ProblemKind::Node).count());
    let untested = evidence.untested_reason();
    let failing_change = evidence.find_failing_definition(state, &found.problems).filter(|_| untested.is_none());
    let failing_change = failing_change.map(|problem| facts.describe_failing_definition(problem));
    let list =
        |all: Vec<Problem>| interleave_by_cause(all.into_iter().filter_map(|it| facts.redact_for_hub(it)).collect());
    let (findings, finding_count) = facts.findings_for_hub(state);
    let report = Report {
        applied: facts.applied,
        converged: facts.is_converged(),
        rejected: facts.rejected.clone(),
        services,
        problems: list(found.problems),
        problem_count: problem_count.saturating_add(found.omitted),
        service_count,
        checks_critical: found.checks_critical,
        details: SiteReportDetails {
            warning_count: count(found.warnings.len()),
            warnings: list(found.warnings),
            findings,
            finding_count: count(finding_count),
            untested,
            failing_change,
            failed_nodes: evidence.failed_nodes(failed_nodes),
            has_absent_nodes: evidence.is_any_node_group_down(),
            idle_selectors: evidence.unmatched_node_selectors(),
            departed_nodes: evidence.departed_nodes(is_visible),
            node_labels: Some(Arc::new(evidence.node_labels(is_visible))),
            ..SiteReportDetails::default()
        },
    };
    report.truncated()
}
