//! Deregisters nodes, service instances and checks, along with their dependent records.
//!
//! Deregistering a missing record has no effect.

use super::fold_name_case;
use crate::state::tables::{CheckId, NodeName, ServiceId};
use crate::state::write::WriteContext;

impl WriteContext<'_> {
    /// Applies [`crate::state::Command::Deregister`]: removes the service if `service_id` is set, else the check if
    /// `check_id` is set, else the node.
    pub fn deregister(&mut self, node: &str, service_id: Option<&str>, check_id: Option<&str>) {
        let node = fold_name_case(node);
        match (service_id, check_id) {
            (Some(service), _) => self.remove_service(&node, service),
            (None, Some(check)) => self.remove_check(&node, check),
            (None, None) => self.remove_node(&node),
        }
    }

    /// Removes a node with its sessions, instances and checks. `node` must be case-folded.
    pub fn remove_node(&mut self, node: &NodeName) {
        let Some(record) = self.state.nodes.get(node).cloned() else { return };
        let services: Vec<ServiceId> = self.state.services_of(node).map(|service| service.id.clone()).collect();
        for id in services {
            self.remove_service(node, &id);
        }
        let checks: Vec<CheckId> = self.state.checks_of(node).map(|check| check.id.clone()).collect();
        for id in checks {
            self.remove_check(node, &id);
        }
        self.end_sessions_of_node(node);
        self.state.drop_node(node);
        self.state.node_indexes.remove(node);
        self.mark_node_removed(&record);
    }

    /// Removes an instance with its checks. `node` must be case-folded.
    pub fn remove_service(&mut self, node: &NodeName, id: &str) {
        let Some(record) = self.state.services.find(node, id).cloned() else { return };
        let checks: Vec<CheckId> = self
            .state
            .checks_of(node)
            .filter(|check| check.service_id == record.id)
            .map(|check| check.id.clone())
            .collect();
        for check in checks {
            self.remove_check(node, &check);
        }
        let name = fold_name_case(&record.name);
        self.mark_mesh_service_changed(record.mesh_service_name(), None);
        self.state.drop_service(node, id);
        self.mark_instances_changed();
        self.mark_node_services_changed(node);
        self.mark_service_changed(&name);
        self.mark_service_names_changed();
    }

    /// Removes a check and invalidates the sessions bound to it. `node` must be case-folded.
    pub fn remove_check(&mut self, node: &NodeName, id: &str) {
        let Some(record) = self.state.drop_check(node, id) else { return };
        self.mark_check_changed(node, &record);
        self.record_transition(node, id, Some(record.status), None);
        self.end_sessions_of_check(node, &record.id);
    }
}
