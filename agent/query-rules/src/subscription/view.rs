//! A subscriber's copy of the instances of one service.
//!
//! The copy is a [`State`] that holds only these instances, so the same query code works on a server's state and on the
//! copy. Updates may come from a site, which is not trusted, so they are validated and limited in size.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use agent_core::state::State;
use agent_core::state::catalog::TERMINATING_SERVICE_KIND;
use agent_core::state::tables::{Check, Index, fold_case};
use imbl::OrdMap;

use super::publisher::InstanceSetVersion;
use super::{Cursor, InstanceKey, InstanceRecords, Subject, Update, UpdateBase, digest_of_instances, key_of};

/// The estimated memory overhead of one record, in bytes. It includes the record's entries in the state's indexes, but
/// not its strings.
const RECORD_OVERHEAD_BYTES_ESTIMATE: usize = 512;

/// The estimated memory overhead of one tag or map entry, in bytes, excluding its strings.
const MAP_ENTRY_OVERHEAD_BYTES_ESTIMATE: usize = 96;

/// Why an update was not applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UpdateError {
    /// The update does not match the view's contents, so the subscriber needs a snapshot.
    #[error("the update does not continue this view")]
    Diverged,
    /// An instance in the update has no ID, does not belong to the subscribed service, or does not match the node or
    /// checks that came with it.
    #[error("the update contains an invalid instance")]
    Invalid,
    /// The view would exceed its size limit.
    #[error("the service is too large for a view")]
    TooLarge,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    bytes: usize,
    has_host_name: bool,
}

/// The instances of a subscribed service that one token may read.
#[derive(Clone, Debug)]
pub struct View {
    /// The instances with their nodes and checks.
    pub state: Arc<State>,
    /// The position to poll from.
    pub cursor: Cursor,
    /// The `X-Consul-Index` of responses.
    pub index: Index,
    /// The index of the last update that changed the view's contents. Unlike `index`, it does not advance for an update
    /// without changes.
    pub changed_index: Index,
    /// Whether the server always indents its JSON responses. Responses from this view must then be indented too.
    pub pretty: bool,
    entries: OrdMap<InstanceKey, Entry>,
    bytes: usize,
    host_names: usize,
}

impl View {
    /// Returns the view that results from an update.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub fn with_update_applied(
        old: Option<&View>,
        subject: &Subject,
        update: Update,
        bytes_max: usize,
    ) -> Result<View, UpdateError> {
        let Update { cursor, index, pretty, base, instances } = update;
        let is_empty_delta =
            instances.is_empty() && matches!(&base, UpdateBase::Delta { removed } if removed.is_empty());
        let unchanged = old.filter(|old| is_empty_delta && old.cursor.is_filtered == cursor.is_filtered);
        let changed_index = unchanged.map_or(index, |old| old.changed_index);
        let mut view = match (&base, old) {
            (UpdateBase::Empty, _) => {
                let state = Arc::default();
                let entries = OrdMap::new();
                View { state, cursor, index, changed_index, pretty, entries, bytes: 0, host_names: 0 }
            }
            (_, Some(old)) => View { cursor, index, changed_index, pretty, ..old.clone() },
            (_, None) => return Err(UpdateError::Diverged),
        };
        match &base {
            UpdateBase::Empty | UpdateBase::Resume { unchanged: None, .. } => {}
            UpdateBase::Delta { removed } => removed.iter().for_each(|key| view.remove(subject, key)),
            UpdateBase::Resume { unchanged: Some(unchanged), .. } => {
                let unchanged: BTreeSet<_> = unchanged.iter().collect();
                view.entries
                    .clone()
                    .keys()
                    .filter(|key| !unchanged.contains(key))
                    .for_each(|key| view.remove(subject, key));
            }
        }
        for instance in instances {
            if !is_valid_instance(subject, &instance) {
                return Err(UpdateError::Invalid);
            }
            view.insert(subject, instance);
            if view.bytes > bytes_max {
                return Err(UpdateError::TooLarge);
            }
        }
        // Advance the state's indexes, so that caches of encoded responses notice the change. If a service has no entry
        // in `service_indexes`, queries for it return `service_extinction` instead, so advance that index too.
        let state = Arc::make_mut(&mut view.state);
        (state.indexes.service_extinction, state.indexes.services, state.index) = (index, index, index);
        match base {
            UpdateBase::Resume { digest: expected, .. }
                if digest_of_instances(InstanceSetVersion::from_state(&view.state, subject).instances(subject))
                    != expected =>
            {
                Err(UpdateError::Diverged)
            }
            _ => Ok(view),
        }
    }

    /// The approximate memory of the view.
    pub fn memory_bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the view has no instances.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether every instance has an IP address. If an instance has a host name instead, a DNS answer may need other
    /// catalog records.
    pub fn has_only_ip_addresses(&self) -> bool {
        self.host_names == 0
    }

    fn remove_entry_from_totals(&mut self, key: &InstanceKey) {
        if let Some(entry) = self.entries.remove(key) {
            self.bytes -= entry.bytes;
            self.host_names -= usize::from(entry.has_host_name);
        }
    }

    /// Removes the checks on `node` for which `is_selected` returns `true`.
    fn drop_checks(&mut self, node: &str, is_selected: impl Fn(&Check) -> bool) {
        let selected: Vec<_> =
            self.state.checks.records_on_node(node).filter(|check| is_selected(check)).cloned().collect();
        for check in selected {
            Arc::make_mut(&mut self.state).drop_check(node, &check.id);
        }
    }

    fn remove(&mut self, subject: &Subject, key: &InstanceKey) {
        let (node, id) = key;
        Arc::make_mut(&mut self.state).mesh_instance_keys.remove(&(
            fold_case(subject.name()),
            node.clone(),
            id.clone(),
        ));
        self.remove_entry_from_totals(key);
        self.drop_checks(node, |check| check.service_id == *id);
        Arc::make_mut(&mut self.state).drop_service(node, id);
        if self.state.services.records_on_node(node).next().is_none() {
            self.drop_checks(node, |_| true);
            Arc::make_mut(&mut self.state).drop_node(node);
        }
    }

    fn insert(&mut self, subject: &Subject, instance: InstanceRecords) {
        let key = key_of(&instance.service);
        let bytes = estimated_memory_bytes(&instance);
        let InstanceRecords { node, service, checks } = instance;
        let address = if service.address.is_empty() { &node.address } else { &service.address };
        let entry = Entry { bytes, has_host_name: address.parse::<IpAddr>().is_err() };
        self.remove_entry_from_totals(&key);
        self.bytes += entry.bytes;
        self.host_names += usize::from(entry.has_host_name);
        let current: BTreeSet<&str> = checks.iter().map(|check| check.id.as_str()).collect();
        self.drop_checks(&key.0, |old| does_check_apply_to_service(old, &key.1) && !current.contains(old.id.as_str()));
        // Store a record only if it has changed, so that the encoded form of an unchanged record can be reused.
        if self.state.nodes.get(&key.0) != Some(&node) {
            Arc::make_mut(&mut self.state).store_node(node);
        }
        if self.state.services.get(&key) != Some(&service) {
            let state = Arc::make_mut(&mut self.state);
            // Record that this terminating gateway serves the subscribed service. A server would find that in the
            // gateway's config entry, but a view contains no config entries.
            if state.store_service(service).kind == TERMINATING_SERVICE_KIND && matches!(subject, Subject::Connect(_)) {
                state.mesh_instance_keys.insert((fold_case(subject.name()), key.0.clone(), key.1.clone()), ());
            }
        }
        for check in checks {
            if self.state.checks.get(&(key.0.clone(), check.id.clone())) != Some(&check) {
                Arc::make_mut(&mut self.state).store_check(check);
            }
        }
        self.entries.insert(key, entry);
    }
}

fn does_check_apply_to_service(check: &Check, service_id: &str) -> bool {
    check.service_id.is_empty() || check.service_id == service_id
}

fn is_valid_instance(subject: &Subject, InstanceRecords { node, service, checks }: &InstanceRecords) -> bool {
    let is_own = |check: &Arc<Check>| {
        check.node.eq_ignore_ascii_case(&node.name) && does_check_apply_to_service(check, &service.id)
    };
    subject.includes(service)
        && !service.id.is_empty()
        && service.node.eq_ignore_ascii_case(&node.name)
        && checks.iter().all(is_own)
}

fn estimated_memory_bytes(instance: &InstanceRecords) -> usize {
    let InstanceRecords { node, service, checks } = instance;
    let of_check = |check: &Arc<Check>| {
        let headers = check.definition.header.values().map(|values| 1 + values.len());
        check.service_tags.len() + headers.sum::<usize>()
    };
    let entries = node.tagged_addresses.len()
        + node.meta.len()
        + service.tags.len()
        + service.tagged_addresses.len()
        + service.meta.len()
        + checks.iter().map(of_check).sum::<usize>();
    let text = postcard::serialized_size(instance).expect("records can be serialized");
    (2 + checks.len()) * RECORD_OVERHEAD_BYTES_ESTIMATE + entries * MAP_ENTRY_OVERHEAD_BYTES_ESTIMATE + text
}
