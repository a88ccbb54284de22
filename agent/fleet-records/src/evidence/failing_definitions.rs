//! Finds a changed definition that fails on every running node that it selects.
//!
//! A rollout tries a new revision on a few sites, and watches them for new failures. Suppose that the revision changes
//! a service that was already failing on all of a site's nodes. That site would show no new failure even if the change
//! were broken. It therefore cannot show whether the revision is safe for other sites.

use std::collections::BTreeSet;

use agent_core::state::State;
use agent_core::state::tables::fold_case;
use agent_monitor_rules::node_status::problem::{Problem, ProblemKind};

use super::RevisionCoverage;
use crate::desired::ItemKind;

impl RevisionCoverage {
    /// Looks among the definitions that the new revision affects for one that works nowhere: the definition fails on
    /// all running nodes that match its selector. Returns one of those failures from `problems`.
    pub(crate) fn find_failing_definition<'a>(&self, state: &State, problems: &'a [Problem]) -> Option<&'a Problem> {
        let (change, _) = self.change.as_ref()?;
        change.definitions.iter().find_map(|(kind, name, selector)| {
            let nodes = self.nodes.iter().filter(|node| node.is_running() && node.matches(selector));
            first_problem_if_all_fail(
                nodes.map(|node| NodeFaults { state, node: &node.name, problems }.definition_problem(*kind, name)),
            )
        })
    }
}

/// Looks up the faults of one node. A fault is any problem except an informational notice (`Problem::is_notice`).
struct NodeFaults<'a, 'b> {
    state: &'b State,
    node: &'b str,
    problems: &'a [Problem],
}

impl<'a> NodeFaults<'a, '_> {
    fn find(&self, is_wanted: impl Fn(&Problem) -> bool) -> Option<&'a Problem> {
        self.problems.iter().find(|problem| problem.node == self.node && !problem.is_notice() && is_wanted(problem))
    }

    /// Returns a problem if the definition with this `kind` and `name` fails on this node.
    ///
    /// A template can render without an error, and still produce a file that breaks the services that use it. A
    /// template therefore also counts as failing if every service on the node fails its health checks. Services without
    /// checks are ignored.
    fn definition_problem(&self, kind: ItemKind, name: &str) -> Option<&'a Problem> {
        let named = |kind: ProblemKind| self.find(|problem| problem.kind == kind && problem.name == name);
        named(ProblemKind::Definition).or_else(|| match kind {
            ItemKind::Service => self.service_problem(name),
            ItemKind::Check => named(ProblemKind::Check),
            ItemKind::Plugin => named(ProblemKind::Plugin),
            ItemKind::Template => named(ProblemKind::Template).or_else(|| self.first_problem_if_all_services_fail()),
            _ => None,
        })
    }

    fn service_problem(&self, id: &str) -> Option<&'a Problem> {
        let folded = fold_case(self.node);
        let is_of_service = |check: &str| self.state.checks.find(&folded, check).is_some_and(|it| it.service_id == id);
        self.find(|problem| problem.kind == ProblemKind::Check && is_of_service(&problem.name))
    }

    fn first_problem_if_all_services_fail(&self) -> Option<&'a Problem> {
        let folded = fold_case(self.node);
        let ids: BTreeSet<&str> = self.state.checks_of(&folded).map(|check| check.service_id.as_str()).collect();
        first_problem_if_all_fail(ids.into_iter().filter(|id| !id.is_empty()).map(|id| self.service_problem(id)))
    }
}

/// Each entry of `problems` is the problem of one node or service, or `None` if that node or service is healthy.
/// Returns the first problem if none of them is healthy, and `None` otherwise.
fn first_problem_if_all_fail<'a>(mut problems: impl Iterator<Item = Option<&'a Problem>>) -> Option<&'a Problem> {
    let first = problems.next()??;
    problems.all(|problem| problem.is_some()).then_some(first)
}
