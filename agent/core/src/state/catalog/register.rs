//! Registers and updates nodes, service instances and checks.
//!
//! An unchanged record keeps its index and wakes no blocking query.

use std::sync::Arc;

use super::{SERF_HEALTH, Shared, fold_name_case};
use crate::state::command::{Refusal, Register};
use crate::state::tables::{Check, Node, NodeName, Service, Status};
use crate::state::write::WriteContext;
use crate::watch::Topic;

impl WriteContext<'_> {
    /// Applies [`crate::state::Command::Register`] atomically.
    pub fn register_atomically(&mut self, register: &Register) -> Result<(), Refusal> {
        if self.is_registration_sure_to_succeed(register) {
            let done = self.register(register);
            debug_assert!(done.is_ok(), "a validated registration was rejected: {done:?}");
            return done;
        }
        self.run_atomically(|draft| draft.register(register))
    }

    /// Whether a registration is certain to succeed.
    ///
    /// A registration that might fail is applied to a draft copy of the state, so that it can be rolled back. One that
    /// cannot fail is applied directly, which is faster. The tables are copy-on-write, so a draft must copy each part
    /// that it changes. With one draft per command, a batch of commands would copy the same parts many times.
    fn is_registration_sure_to_succeed(&self, register: &Register) -> bool {
        let Register { node, skip_node_update: _, service, checks } = register;
        let name = fold_name_case(&node.name);
        let keeps_its_id = match self.state.nodes.get(&name) {
            Some(known) => fold_name_case(&known.id) == fold_name_case(&node.id),
            None => node.id.is_empty() || !self.state.node_ids.contains_key(&fold_name_case(&node.id)),
        };
        let has_id = |id: &str, name: &str| !id.is_empty() || !name.is_empty();
        let there = |id: &str| {
            let comes = service
                .as_ref()
                .is_some_and(|service| if service.id.is_empty() { service.name == *id } else { service.id == *id });
            comes || self.state.services.contains_key(&(name.clone(), id.to_owned()))
        };
        keeps_its_id
            && service.as_ref().is_none_or(|service| has_id(&service.id, &service.name))
            && checks.iter().all(|check| {
                has_id(&check.id, &check.name)
                    && (check.node.is_empty() || fold_name_case(&check.node) == name)
                    && (check.service_id.is_empty() || there(&check.service_id))
            })
    }

    /// Registers the node, the service and the checks. A failure leaves partial changes behind, so call this method on
    /// a draft of the state.
    fn register(&mut self, register: &Register) -> Result<(), Refusal> {
        let name = &register.node.name;
        if !register.skip_node_update || !self.state.nodes.contains_key(&fold_name_case(name)) {
            self.put_node(&register.node).map_err(|refusal| add_refusal_context("node", &refusal))?;
        }
        if let Some(service) = &register.service {
            let service = Service { node: name.clone(), ..service.clone() };
            self.put_service(&service).map_err(|refusal| add_refusal_context("service", &refusal))?;
        }
        for check in &register.checks {
            if !check.node.is_empty() && fold_name_case(&check.node) != fold_name_case(name) {
                return Err(Refusal::Other(format!("check node {:?} does not match node {name:?}", check.node)));
            }
            let check = Check { node: name.clone(), ..check.clone() };
            self.put_check(&check).map_err(|refusal| match refusal {
                Refusal::MissingService => {
                    Refusal::Other(format!("failed inserting check: Missing service registration on node {name:?}"))
                }
                refusal => add_refusal_context("check", &refusal),
            })?;
        }
        Ok(())
    }

    /// Adds or updates a node record.
    ///
    /// A node is identified by its ID. Registering the same ID under another name renames the node, and removes the
    /// services, checks and sessions that were registered under the old name. If a live node has an ID, no node with a
    /// different ID can take its name. A rename also fails if the new name belongs to a live node without an ID.
    pub fn put_node(&mut self, node: &Node) -> Result<(), Refusal> {
        let name = fold_name_case(&node.name);
        let mut create_index = None;
        if let Some(old_name) = self.previous_node_name(node) {
            self.reject_if_live_node_has_name(node, &format!("{:?} ({})", node.id, node.address), true)?;
            create_index = self.state.nodes.get(&old_name).map(|old| old.create_index);
            self.remove_node(&old_name);
        } else if !node.id.is_empty() && !self.state.node_ids.contains_key(&fold_name_case(&node.id)) {
            self.reject_if_live_node_has_name(node, &format!("{:?}", node.id), false)?;
        }
        let existing = self.state.nodes.get(&name).cloned();
        create_index = create_index.or(existing.as_ref().map(|existing| existing.create_index));
        let mut record = Node { create_index: create_index.unwrap_or(self.index), ..node.clone() };
        if let Some(existing) = &existing {
            record.modify_index = existing.modify_index;
            if **existing == record {
                return Ok(());
            }
        }
        record.modify_index = self.index;
        self.store_validated_node(name, record, existing.as_deref());
        Ok(())
    }

    fn store_validated_node(&mut self, name: NodeName, record: Node, existing: Option<&Node>) {
        if let Some(existing) = existing {
            if fold_name_case(&existing.id) != fold_name_case(&record.id) && !existing.id.is_empty() {
                self.mark_node_removed(existing);
            }
            if existing.meta != record.meta && self.state.services_of(&name).next().is_some() {
                self.touched.insert(Topic::Services);
            }
        }
        self.state.store_node(Arc::new(record));
        self.mark_node_record_changed(&name);
    }

    /// Returns the node's previous case-folded name if its ID is already registered under a different name.
    fn previous_node_name(&self, node: &Node) -> Option<NodeName> {
        if node.id.is_empty() {
            return None;
        }
        self.state
            .node_ids
            .get(&fold_name_case(&node.id))
            .filter(|known| **known != fold_name_case(&node.name))
            .cloned()
    }

    /// Fails if a live node already has the name `node.name`. A node is live if it has a non-critical `serfHealth`
    /// check.
    ///
    /// If `even_without_id` is false, a live node that has no ID is ignored.
    fn reject_if_live_node_has_name(&self, node: &Node, who: &str, even_without_id: bool) -> Result<(), Refusal> {
        let name = fold_name_case(&node.name);
        let Some(holder) = self.state.nodes.get(&name) else { return Ok(()) };
        let alive = self
            .state
            .checks
            .get(&(name, SERF_HEALTH.to_string()))
            .is_some_and(|check| check.status != Status::Critical);
        if !alive || (holder.id.is_empty() && !even_without_id) {
            return Ok(());
        }
        Err(Refusal::Other(format!(
            "Error while renaming Node ID: {who}: Node name {} is reserved by node {} with name {} ({})",
            node.name, holder.id, holder.name, holder.address
        )))
    }

    /// Adds or updates an instance, and copies its name and tags to its checks.
    pub fn put_service(&mut self, service: &Service) -> Result<(), Refusal> {
        let node = fold_name_case(&service.node);
        if !self.state.nodes.contains_key(&node) {
            return Err(Refusal::MissingNode);
        }
        let mut record = Service { create_index: self.index, ..service.clone() };
        if record.id.is_empty() {
            record.id = record.name.clone();
        }
        if record.id.is_empty() {
            return Err(Refusal::Other("failed inserting service: object missing primary index".to_string()));
        }
        let existing = self.state.services.find(&node, &record.id).cloned();
        if let Some(existing) = &existing {
            record.create_index = existing.create_index;
            record.modify_index = existing.modify_index;
            if **existing == record {
                return Ok(());
            }
        }
        record.modify_index = self.index;
        self.store_validated_service(&node, record, existing.as_deref());
        Ok(())
    }

    fn store_validated_service(&mut self, node: &NodeName, record: Service, existing: Option<&Service>) {
        let name = fold_name_case(&record.name);
        let record = self.state.store_service(Arc::new(record));
        let relabelled = existing.is_none_or(|old| old.name != record.name || old.tags != record.tags);
        if let Some(old) = existing.filter(|old| fold_name_case(&old.name) != name) {
            self.mark_service_changed(&fold_name_case(&old.name));
        }
        self.mark_mesh_service_changed(existing.and_then(Service::mesh_service_name), record.mesh_service_name());
        self.mark_instances_changed();
        self.mark_node_services_changed(node);
        self.mark_service_changed(&name);
        if relabelled {
            self.mark_service_names_changed();
            self.copy_name_and_tags_to_checks(node, &record);
        }
    }

    /// Copies an instance's name and tags to its checks.
    fn copy_name_and_tags_to_checks(&mut self, node: &NodeName, service: &Service) {
        let checks: Vec<Arc<Check>> =
            self.state.checks_of(node).filter(|check| check.service_id == service.id).cloned().collect();
        for check in checks {
            let record = Check {
                service_name: service.name.clone(),
                service_tags: service.tags.clone(),
                modify_index: self.index,
                ..(*check).clone()
            };
            self.mark_check_changed(node, &record);
            self.state.store_check(Arc::new(record));
        }
    }

    /// Adds or updates a check. A critical check invalidates the sessions bound to it.
    pub fn put_check(&mut self, check: &Check) -> Result<(), Refusal> {
        let node = fold_name_case(&check.node);
        if !self.state.nodes.contains_key(&node) {
            return Err(Refusal::MissingNode);
        }
        let mut record = Check { create_index: self.index, ..check.clone() };
        if record.id.is_empty() {
            record.id = record.name.clone();
        }
        if record.id.is_empty() {
            return Err(Refusal::Other("failed inserting check: object missing primary index".to_string()));
        }
        self.copy_service_name_and_tags(&node, &mut record)?;
        self.set_critical_if_session_missing(&node, &mut record);
        let id = record.id.clone();
        let status = record.status;
        self.store_validated_check(&node, record);
        if status == Status::Critical {
            self.end_sessions_of_check(&node, &id);
        }
        Ok(())
    }

    /// Stores a check that has already been validated. Does nothing if the check is unchanged. This method never
    /// invalidates sessions. `node` must be case-folded.
    pub(in crate::state) fn store_validated_check(&mut self, node: &NodeName, mut record: Check) {
        let existing = self.state.checks.find(node, &record.id).cloned();
        if let Some(existing) = &existing {
            record.create_index = existing.create_index;
            record.modify_index = existing.modify_index;
            if **existing == record {
                return;
            }
            if existing.service_id != record.service_id {
                self.mark_check_changed(node, existing);
            }
        }
        record.modify_index = self.index;
        self.mark_check_changed(node, &record);
        self.record_transition(node, &record.id, existing.map(|existing| existing.status), Some(record.status));
        self.state.store_check(Arc::new(record));
    }

    /// Copies the name and tags of a check's service instance into the check.
    fn copy_service_name_and_tags(&self, node: &NodeName, check: &mut Check) -> Result<(), Refusal> {
        if check.service_id.is_empty() {
            check.service_name.clear();
            check.service_tags = Shared::default();
            return Ok(());
        }
        let service = self.state.services.find(node, &check.service_id).ok_or(Refusal::MissingService)?;
        check.service_name = service.name.clone();
        check.service_tags = service.tags.clone();
        Ok(())
    }
}

/// Prefixes the message of `refusal` with the `part` of the registration that failed.
fn add_refusal_context(part: &str, refusal: &Refusal) -> Refusal {
    Refusal::Other(format!("failed inserting {part}: {refusal}"))
}
