//! Finds a changed definition that fails on every running node that it selects. If the definition was already failing
//! before the change, this site cannot show whether the revision would break the definition at other sites.

use std::collections::BTreeSet;

use super::Evidence;
use crate::fleet::desired::ItemKind;
use crate::fleet::report::{Problem, ProblemKind};
use crate::state::State;
use crate::state::tables::fold_case;

impl Evidence {
    /// Returns one of the site's `problems` if an affected definition fails on every running node that it selects.
    pub(in crate::fleet) fn failing_change<'a>(&self, state: &State, problems: &'a [Problem]) -> Option<&'a Problem> {
        let (change, _) = self.change.as_ref()?;
        change.definitions.iter().find_map(|(kind, name, selector)| {
            let nodes = self.nodes.iter().filter(|node| node.is_running() && node.matches(selector));
            first_if_all_some(
                nodes.map(|node| NodeFaults { state, node: &node.name, problems }.definition_problem(*kind, name)),
            )
        })
    }
}

/// Looks up the problems of one node, ignoring those that are only notices.
struct NodeFaults<'a, 'b> {
    state: &'b State,
    node: &'b str,
    problems: &'a [Problem],
}

impl<'a> NodeFaults<'a, '_> {
    fn find(&self, is_wanted: impl Fn(&Problem) -> bool) -> Option<&'a Problem> {
        self.problems.iter().find(|problem| problem.node == self.node && !problem.is_notice() && is_wanted(problem))
    }

    /// Returns a problem that shows that the definition fails on this node. A template also counts as failing if every
    /// health-checked service on the node fails, because a bad rendered file causes failures in the services that use
    /// it.
    fn definition_problem(&self, kind: ItemKind, name: &str) -> Option<&'a Problem> {
        let named = |kind: ProblemKind| self.find(|problem| problem.kind == kind && problem.name == name);
        named(ProblemKind::Definition).or_else(|| match kind {
            ItemKind::Service => self.of_service(name),
            ItemKind::Check => named(ProblemKind::Check),
            ItemKind::Plugin => named(ProblemKind::Plugin),
            ItemKind::Template => named(ProblemKind::Template).or_else(|| self.problem_if_all_services_fail()),
            _ => None,
        })
    }

    fn of_service(&self, id: &str) -> Option<&'a Problem> {
        let folded = fold_case(self.node);
        let is_of_service = |check: &str| self.state.checks.find(&folded, check).is_some_and(|it| it.service_id == id);
        self.find(|problem| problem.kind == ProblemKind::Check && is_of_service(&problem.name))
    }

    fn problem_if_all_services_fail(&self) -> Option<&'a Problem> {
        let folded = fold_case(self.node);
        let ids: BTreeSet<&str> = self.state.checks_of(&folded).map(|check| check.service_id.as_str()).collect();
        first_if_all_some(ids.into_iter().filter(|id| !id.is_empty()).map(|id| self.of_service(id)))
    }
}

/// Returns the first problem if all entries are `Some`, and `None` otherwise.
fn first_if_all_some<'a>(mut problems: impl Iterator<Item = Option<&'a Problem>>) -> Option<&'a Problem> {
    let first = problems.next()??;
    problems.all(|problem| problem.is_some()).then_some(first)
}
