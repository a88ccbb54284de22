//! Registers and updates nodes, service instances and checks.
//!
//! An unchanged record keeps its index and wakes no blocking query.

use std::sync::Arc;

use super::{SERF_HEALTH, Shared, fold_name};
use crate::state::command::{Refusal, Register};
use crate::state::tables::{Check, Node, NodeName, Service, Status};
use crate::state::write::Write;
use crate::watch::Topic;

impl Write<'_> {
    /// Applies [`crate::state::Command::Register`] atomically.
    pub fn register_atomically(&mut self, register: &Register) -> Result<(), Refusal> {
        if self.is_registration_infallible(register) {
            let done = self.register(register);
            debug_assert!(done.is_ok(), "a validated registration was rejected: {done:?}");
            return done;
        }
        self.all_or_nothing(|draft| draft.register(register))
    }

    /// Whether a registration is certain to succeed. Such a registration needs no draft copy of the state for rollback.
    ///
    /// A draft is costly, because it shares its tables with the state. Each write to the draft therefore copies the
    /// affected parts of a table, even if an earlier command of the same batch has already copied those parts.
    fn is_registration_infallible(&self, register: &Register) -> bool {
        let Register { node, skip_node_update: _, service, checks } = register;
        let name = fold_name(&node.name);
        let keeps_its_id = match self.state.nodes.get(&name) {
            Some(known) => fold_name(&known.id) == fold_name(&node.id),
            None => node.id.is_empty() || !self.state.node_ids.contains_key(&fold_name(&node.id)),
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
                    && (check.node.is_empty() || fold_name(&check.node) == name)
                    && (check.service_id.is_empty() || there(&check.service_id))
            })
    }

    /// Registers the node, the service and the checks. A failure leaves partial changes behind, so call this method on
    /// a draft of the state.
    fn register(&mut self, register: &Register) -> Result<(), Refusal> {
        let name = &register.node.name;
        if !register.skip_node_update || !self.state.nodes.contains_key(&fold_name(name)) {
            self.put_node(&register.node).map_err(|refusal| wrap_refusal("node", &refusal))?;
        }
        if let Some(service) = &register.service {
            let service = Service { node: name.clone(), ..service.clone() };
            self.put_service(&service).map_err(|refusal| wrap_refusal("service", &refusal))?;
        }
        for check in &register.checks {
            if !check.node.is_empty() && fold_name(&check.node) != fold_name(name) {
                return Err(Refusal::Other(format!("check node {:?} does not match node {name:?}", check.node)));
            }
            let check = Check { node: name.clone(), ..check.clone() };
            self.put_check(&check).map_err(|refusal| match refusal {
                Refusal::MissingService => {
                    Refusal::Other(format!("failed inserting check: Missing service registration on node {name:?}"))
                }
                refusal => wrap_refusal("check", &refusal),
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
        let name = fold_name(&node.name);
        let mut create_index = None;
        if let Some(old_name) = self.previous_node_name(node) {
            self.reject_if_live_node_has_name(node, &format!("{:?} ({})", node.id, node.address), true)?;
            create_index = self.state.nodes.get(&old_name).map(|old| old.create_index);
            self.remove_node(&old_name);
        } else if !node.id.is_empty() && !self.state.node_ids.contains_key(&fold_name(&node.id)) {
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
            if fold_name(&existing.id) != fold_name(&record.id) && !existing.id.is_empty() {
                self.mark_node_gone(existing);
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
        self.state.node_ids.get(&fold_name(&node.id)).filter(|known| **known != fold_name(&node.name)).cloned()
    }

    /// Fails if the name belongs to a live node, meaning a node with a non-critical `serfHealth` check.
    fn reject_if_live_node_has_name(&self, node: &Node, who: &str, even_without_id: bool) -> Result<(), Refusal> {
        let name = fold_name(&node.name);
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
        let node = fold_name(&service.node);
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
        let name = fold_name(&record.name);
        let record = self.state.store_service(Arc::new(record));
        let relabelled = existing.is_none_or(|old| old.name != record.name || old.tags != record.tags);
        if let Some(old) = existing.filter(|old| fold_name(&old.name) != name) {
            self.mark_service_changed(&fold_name(&old.name));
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
        let node = fold_name(&check.node);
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
        self.copy_service_fields(&node, &mut record)?;
        self.fail_if_session_missing(&node, &mut record);
        let (id, status) = (record.id.clone(), record.status);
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
    fn copy_service_fields(&self, node: &NodeName, check: &mut Check) -> Result<(), Refusal> {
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

/// Wraps the error from one part of a registration.
fn wrap_refusal(part: &str, refusal: &Refusal) -> Refusal {
    Refusal::Other(format!("failed inserting {part}: {refusal}"))
}
