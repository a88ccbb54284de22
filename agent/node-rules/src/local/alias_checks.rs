//! Reevaluates alias checks when their targets change.

use std::collections::{BTreeMap, BTreeSet};

use agent_core::Instant;
use agent_core::state::tables::{Check, CheckId, NodeName, ServiceId, Status};

use super::anti_entropy::CatalogNodeRecords;
use super::input::Output;
use super::machine::LocalState;
use crate::health::spec::{CheckKind, CheckOutcome};
use crate::health::{alias, text};
use crate::origin::{DefinitionAuthor, PrivilegedAction};

/// The alias checks, by their targets. The name of the local node is empty, and so is the service ID of a node.
#[derive(Debug, Default)]
pub(super) struct AliasIndex {
    targets: BTreeMap<CheckId, (NodeName, ServiceId)>,
    by_node: BTreeMap<NodeName, BTreeSet<(ServiceId, CheckId)>>,
}

impl AliasIndex {
    pub(super) fn insert(&mut self, id: &str, node: &str, service: &str) {
        self.targets.insert(id.to_owned(), (node.to_owned(), service.to_owned()));
        self.by_node.entry(node.to_owned()).or_default().insert((service.to_owned(), id.to_owned()));
    }

    pub(super) fn remove(&mut self, id: &str) {
        let Some((node, service)) = self.targets.remove(id) else { return };
        let of_node = self.by_node.get_mut(&node).expect("both maps have the same checks");
        of_node.remove(&(service, id.to_owned()));
        if of_node.is_empty() {
            self.by_node.remove(&node);
        }
    }

    /// Returns the aliases that a change of `service` affects. A change of a node affects all of its services.
    fn affected_by<'a>(&'a self, node: &str, service: &'a str) -> impl Iterator<Item = &'a CheckId> {
        let of_node = self.by_node.get(node).into_iter();
        let from_service = of_node.flat_map(move |aliases| aliases.range((service.to_owned(), CheckId::new())..));
        from_service.take_while(move |(target, _)| service.is_empty() || target == service).map(|(_, id)| id)
    }
}

impl LocalState {
    /// Records that a local service or one of its checks has changed, so that the alias checks that reflect its health
    /// are reevaluated. An empty `service_id` stands for the node itself.
    pub(super) fn mark_alias_target_changed(&mut self, service_id: &str) {
        self.touched.insert((NodeName::new(), service_id.to_owned()));
    }

    pub(super) fn set_alias_target_records(&mut self, node: NodeName, remote: Option<CatalogNodeRecords>) {
        self.touched.insert((node.clone(), String::new()));
        self.mirrored.insert(node, remote);
    }

    /// Reevaluates the aliases whose targets changed. Evaluation runs in rounds, because an alias of an alias needs
    /// another round. The number of rounds is limited to the number of aliases plus one, so that a cycle of aliases
    /// cannot loop forever.
    pub(super) fn update_alias_checks(&mut self, now: Instant) {
        for _ in 0..=self.aliases.targets.len() {
            let touched = std::mem::take(&mut self.touched);
            if touched.is_empty() || self.aliases.targets.is_empty() {
                return;
            }
            for (id, CheckOutcome { status, output, .. }) in self.evaluate_aliases_of(&touched) {
                // Truncate the output. Otherwise, the output of two checks that are aliases of each other would grow
                // without bound.
                let output = text::truncate_output(output, self.settings.output_bytes_max);
                self.set_result(now, &id, CheckOutcome::new(status, output));
                // The target may be healthy, so an outage of the servers does not count toward a deregistration.
                if self.aliases.targets.get(&id).is_some_and(|(node, _)| matches!(self.mirrored.get(node), Some(None)))
                {
                    self.tracks.entry(id).or_default().critical_since = None;
                }
            }
        }
        self.touched.clear();
    }

    /// Evaluates the aliases of the `touched` targets, and those that belong to a touched service and may be new.
    fn evaluate_aliases_of(&self, touched: &BTreeSet<(NodeName, ServiceId)>) -> Vec<(CheckId, CheckOutcome)> {
        let mut affected = BTreeSet::new();
        for (node, service) in touched {
            affected.extend(self.aliases.affected_by(node, service));
            if node.is_empty() {
                let own = self.view.checks_of(service).map(|local| &local.check.id);
                affected.extend(own.filter(|id| self.aliases.targets.contains_key(*id)));
            }
        }
        if affected.is_empty() {
            return Vec::new();
        }
        let worst_of_node = alias::worst_node_check(self.view.checks_of("").map(|local| &local.check));
        affected.into_iter().filter_map(|id| Some((id.clone(), self.evaluate_alias(id, worst_of_node)?))).collect()
    }

    /// Evaluates the alias check `id`. Returns `None` if its target is not yet known.
    fn evaluate_alias(&self, id: &str, worst_of_node: Option<&Check>) -> Option<CheckOutcome> {
        let local = self.view.checks.get(id)?;
        let CheckKind::Alias { node, service } = &local.spec.kind else { return None };
        let author = DefinitionAuthor { origin: local.spec.origin, service: &local.check.service_name };
        let copies_output = self.view.policy.allows(author, PrivilegedAction::CopyCheckOutput);
        let critical = |output: String| Some(CheckOutcome::new(Status::Critical, output));
        if node.is_empty() && local.spec.sets_tag.is_some() && self.has_unverified_checks(service) {
            return critical("an aliased check has no passing result yet".to_owned());
        }
        if node.is_empty() {
            let exists = self.view.services.contains_key(service);
            let of_service = (!service.is_empty()).then(|| self.view.checks_of(service)).into_iter().flatten();
            let checks = of_service.map(|local| &local.check).chain(worst_of_node);
            return Some(alias::compute_outcome(id, node, service, exists, copies_output, checks));
        }
        let Some(remote) = self.mirrored.get(node)? else {
            return critical(format!("The health of node {node} is unknown, because no server responds"));
        };
        if service.is_empty() && remote.node.is_none() {
            return critical(format!("Node {node} could not be found, or the agent's token cannot read it"));
        }
        let exists = remote.services.contains_key(service);
        Some(alias::compute_outcome(id, node, service, exists, copies_output, remote.checks.values().map(|c| &**c)))
    }

    /// Requests a watch on each node that an alias check refers to, and stops watching all other nodes.
    pub(super) fn watch_alias_target_nodes(&mut self) {
        let wanted = self.aliases.by_node.keys().filter(|node| !node.is_empty());
        if !wanted.clone().eq(&self.watched) {
            self.watched = wanted.cloned().collect();
            self.mirrored.retain(|node, _| self.watched.contains(node));
            self.emit(Output::WatchNodes(self.watched.iter().cloned().collect()));
        }
    }
}
