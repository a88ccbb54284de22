//! Stores and drops catalog records, and maintains the indexes that are derived from them.
//!
//! These functions are the only writers of the catalog's tables. They enforce no catalog rules and do not advance any
//! query index. Callers must store a node before its instances, and drop the instances before their node.

use std::sync::Arc;

use imbl::OrdMap;

use super::{Check, HealthInstance, Node, Service, ServiceName, fold_name_case};
use crate::state::tables::State;

/// A service name as registered, with the tags of all instances that have that name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceTags {
    /// The name. Names that differ in case are listed separately.
    pub name: ServiceName,
    instances: usize,
    /// The number of uses of each tag.
    tags: OrdMap<Arc<str>, usize>,
}

impl ServiceTags {
    /// The distinct tags, in order.
    pub fn tags(&self) -> impl Iterator<Item = &str> {
        self.tags.keys().map(|tag| &**tag)
    }

    /// Updates the instance and tag counts for an instance that is added (`change` is 1) or removed (`change` is -1).
    fn adjust_instance_counts(&mut self, service: &Service, change: isize) {
        self.instances = self.instances.saturating_add_signed(change);
        for tag in service.tags.iter().map(String::as_str) {
            match self.tags.get(tag).unwrap_or(&0).saturating_add_signed(change) {
                0 => self.tags.remove(tag),
                uses => self.tags.insert(tag.into(), uses),
            };
        }
    }
}

impl State {
    /// Adds or replaces a node.
    pub fn store_node(&mut self, node: Arc<Node>) {
        let name = fold_name_case(&node.name);
        if let Some(old) = self.nodes.insert(name.clone(), node.clone()) {
            self.node_ids.remove(&fold_name_case(&old.id));
        }
        if !node.id.is_empty() {
            self.node_ids.insert(fold_name_case(&node.id), name.clone());
        }
        self.update_instances(&name, "", |instance| instance.node = node.clone());
    }

    /// Removes a node that has no instances or checks.
    pub fn drop_node(&mut self, name: &str) {
        if let Some(old) = self.nodes.remove(&fold_name_case(name)) {
            self.node_ids.remove(&fold_name_case(&old.id));
        }
    }

    /// Adds or replaces an instance, and returns it as it is stored.
    pub fn store_service(&mut self, mut service: Arc<Service>) -> Arc<Service> {
        let name = fold_name_case(&service.name);
        if let Some(service) = Arc::get_mut(&mut service) {
            self.deduplicate_tags_and_meta(&name, service);
        }
        let old = self.services.insert(service.clone());
        if old.as_ref().is_none_or(|old| old.name != service.name || old.tags != service.tags) {
            self.update_service_tag_counts(&service, 1);
            old.iter().for_each(|old| self.update_service_tag_counts(old, -1));
        }
        self.update_mesh_instance_index(old.as_deref(), Some(&service));
        if let Some(old) = old.filter(|old| !old.name.eq_ignore_ascii_case(&name)) {
            self.remove_instance_from_index(&old);
        }
        if let Some(node) = self.nodes.get(&fold_name_case(&service.node)).cloned() {
            let of =
                |id| self.checks.records_on_node(&service.node).filter(move |check| check.service_id == id).cloned();
            let checks = of("").chain(of(service.id.as_str())).collect();
            let instance = HealthInstance { node, service: service.clone(), checks };
            self.instances.entry(name).or_default().insert(Arc::new(instance));
        }
        service
    }

    /// Removes an instance, but not its checks.
    pub fn drop_service(&mut self, node: &str, id: &str) {
        let Some(old) = self.services.take(node, id) else { return };
        self.update_service_tag_counts(&old, -1);
        self.update_mesh_instance_index(Some(&old), None);
        self.remove_instance_from_index(&old);
    }

    /// Adds or replaces a check.
    pub fn store_check(&mut self, mut check: Arc<Check>) {
        if let Some(check) = Arc::get_mut(&mut check)
            && let Some(service) = self.services.find(&check.node, &check.service_id)
        {
            check.service_tags.deduplicate_with(&service.tags);
        }
        if let Some(old) = self.checks.insert(check.clone()) {
            if old.status != check.status {
                self.checks_by_status[old.status as usize].take(&old.node, &old.id);
            }
            if old.service_id != check.service_id {
                self.remove_check_from_instances(&old);
            }
        }
        self.checks_by_status[check.status as usize].insert(check.clone());
        self.update_instances(&check.node, &check.service_id, |HealthInstance { checks, .. }| {
            // The list is sorted by service ID and then check ID. Node checks have an empty service ID, so they come
            // first.
            match checks.binary_search_by(|other| (&other.service_id, &other.id).cmp(&(&check.service_id, &check.id))) {
                Ok(at) => checks[at] = check.clone(),
                Err(at) => {
                    checks.reserve_exact(1);
                    checks.insert(at, check.clone());
                }
            }
        });
    }

    /// Removes a check and returns it.
    pub fn drop_check(&mut self, node: &str, id: &str) -> Option<Arc<Check>> {
        let old = self.checks.take(node, id)?;
        self.checks_by_status[old.status as usize].take(node, id);
        self.remove_check_from_instances(&old);
        Some(old)
    }

    /// Saves memory by letting `service` share its tags and metadata with another instance that has equal ones. `name`
    /// is the name of the service.
    ///
    /// Only the previous and the next instance of that service, in sort order, are compared. Unlike interning, this
    /// needs no pool of values that must be cleaned up.
    fn deduplicate_tags_and_meta(&self, name: &ServiceName, service: &mut Service) {
        let Some(instances) = self.instances.get(name) else { return };
        for neighbor in instances.neighbors_of(&*service).into_iter().flatten() {
            service.tags.deduplicate_with(&neighbor.service.tags);
            service.meta.deduplicate_with(&neighbor.service.meta);
        }
    }

    fn update_service_tag_counts(&mut self, service: &Service, change: isize) {
        let key = service.name.as_str();
        let mut summary = match self.service_tags.get(key) {
            Some(known) => ServiceTags::clone(known),
            None => ServiceTags { name: service.name.clone(), instances: 0, tags: OrdMap::new() },
        };
        summary.adjust_instance_counts(service, change);
        match summary.instances {
            0 => self.service_tags.remove(key),
            _ => self.service_tags.insert(key.into(), Arc::new(summary)),
        };
    }

    fn update_mesh_instance_index(&mut self, old: Option<&Service>, new: Option<&Service>) {
        let key =
            |service: &Service| Some((service.mesh_service_name()?, fold_name_case(&service.node), service.id.clone()));
        if let Some(key) = old.and_then(key) {
            self.mesh_instance_keys.remove(&key);
        }
        if let Some(key) = new.and_then(key) {
            self.mesh_instance_keys.insert(key, ());
        }
    }

    fn remove_instance_from_index(&mut self, service: &Service) {
        let name = fold_name_case(&service.name);
        let Some(instances) = self.instances.get_mut(&name) else { return };
        instances.take(&service.node, &service.id);
        if instances.is_empty() {
            self.instances.remove(&name);
        }
    }

    fn remove_check_from_instances(&mut self, check: &Check) {
        self.update_instances(&check.node, &check.service_id, |instance| {
            instance.checks.retain(|other| other.id != check.id);
        });
    }

    /// Applies `change` to the instance `id` on `node` in the per-service index of instances. If `id` is empty, applies
    /// `change` to all instances on the node.
    fn update_instances(&mut self, node: &str, id: &str, change: impl Fn(&mut HealthInstance)) {
        let update = |service: &Arc<Service>| {
            if let Some(instances) = self.instances.get_mut(&fold_name_case(&service.name))
                && let Some(known) = instances.find(node, &service.id)
            {
                let mut instance = HealthInstance::clone(known);
                change(&mut instance);
                instances.insert(Arc::new(instance));
            }
        };
        match id {
            "" => self.services.records_on_node(node).for_each(update),
            id => self.services.find(node, id).into_iter().for_each(update),
        }
    }
}
