//! Reevaluates alias checks when their targets change.

use std::collections::BTreeSet;

use super::anti_entropy::CatalogNodeRecords;
use super::input::Output;
use super::machine::LocalState;
use crate::Instant;
use crate::health::alias;
use crate::health::spec::{CheckKind, CheckOutcome};
use crate::health::text;
use crate::origin::{DefinitionAuthor, PrivilegedAction};
use crate::state::tables::{NodeName, Status};

impl LocalState {
    /// Records that a local service or one of its checks has changed, so that the alias checks that reflect its health
    /// are reevaluated. An empty `service_id` stands for the node itself.
    pub(super) fn mark_alias_target_changed(&mut self, service_id: &str) {
        self.touched.insert((NodeName::new(), service_id.to_owned()));
    }

    pub(super) fn set_alias_target_records(&mut self, node: NodeName, remote: CatalogNodeRecords) {
        self.touched.insert((node.clone(), String::new()));
        self.mirrored.insert(node, remote);
    }

    /// Reevaluates the aliases whose targets changed. Evaluation runs in rounds, because an alias of an alias needs
    /// another round. The number of rounds is limited to the number of aliases plus one, so that a cycle of aliases
    /// cannot loop forever.
    pub(super) fn update_alias_checks(&mut self, now: Instant) {
        for _ in 0..=self.aliases.len() {
            let touched = std::mem::take(&mut self.touched);
            if touched.is_empty() {
                return;
            }
            let results: Vec<_> =
                self.aliases.iter().filter_map(|id| Some((id.clone(), self.evaluate_alias(id, &touched)?))).collect();
            for (id, CheckOutcome { status, output, .. }) in results {
                // Truncate the output. Otherwise, the output of two checks that are aliases of each other would grow
                // without bound.
                let output = text::truncate_output(output, self.settings.output_bytes_max);
                self.set_result(now, &id, CheckOutcome::new(status, output));
            }
        }
        self.touched.clear();
    }

    /// Evaluates the alias check `id`. Returns `None` if its target is unchanged or not yet known.
    fn evaluate_alias(&self, id: &str, touched: &BTreeSet<(NodeName, String)>) -> Option<CheckOutcome> {
        let local = self.view.checks.get(id)?;
        let CheckKind::Alias { node, service } = &local.spec.kind else { return None };
        let of_node = (node.clone(), String::new());
        let is_itself_new = touched.contains(&(NodeName::new(), local.check.service_id.clone()));
        if !is_itself_new && !touched.contains(&of_node) && !touched.contains(&(node.clone(), service.clone())) {
            return None;
        }
        let author = DefinitionAuthor { origin: local.spec.origin, service: &local.check.service_name };
        let copies_output = self.view.policy.allows(author, PrivilegedAction::CopyCheckOutput);
        if node.is_empty() && local.spec.sets_tag.is_some() && self.has_unverified_checks(service) {
            Some(CheckOutcome::new(Status::Critical, "an aliased check has no passing result yet".to_owned()))
        } else if node.is_empty() {
            let exists = self.view.services.contains_key(service);
            let checks = self.view.checks.values().map(|c| &c.check);
            Some(alias::compute_outcome(id, node, service, exists, copies_output, checks))
        } else {
            let remote = self.mirrored.get(node)?;
            let exists = remote.services.contains_key(service);
            Some(alias::compute_outcome(id, node, service, exists, copies_output, remote.checks.values().map(|c| &**c)))
        }
    }

    /// Requests a watch on each node that an alias check refers to, and stops watching all other nodes.
    pub(super) fn watch_alias_target_nodes(&mut self) {
        let wanted: BTreeSet<NodeName> = self.aliases.iter().filter_map(|id| self.alias_target_node(id)).collect();
        let is_same = wanted.iter().eq(self.watched.iter());
        if !is_same {
            self.mirrored.retain(|node, _| wanted.contains(node));
            self.watched.clone_from(&wanted);
            self.emit(Output::WatchNodes(wanted.into_iter().collect()));
        }
    }

    fn alias_target_node(&self, id: &str) -> Option<NodeName> {
        match &self.view.checks.get(id)?.spec.kind {
            CheckKind::Alias { node, .. } if !node.is_empty() => Some(node.clone()),
            _ => None,
        }
    }
}
