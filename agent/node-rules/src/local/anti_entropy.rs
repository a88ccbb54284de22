//! Anti-entropy: makes the catalog's records for this node match the agent's local state.
//!
//! [`compare_with_catalog`] finds the differences, and [`plan_sync_commands`] returns the writes that fix them. The
//! catalog is authoritative only
//! for the tags of services with `enable_tag_override`. The records that the leader owns (the `consul` service and the
//! `serfHealth` check) are never modified.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent_compat::sort::CompactSort;
use agent_core::state::Command;
use agent_core::state::catalog::{SERF_HEALTH, SERVER_SERVICE};
use agent_core::state::command::Register;
use agent_core::state::tables::{Check, CheckId, Node, Service, ServiceId, State};
use serde::{Deserialize, Serialize};

use super::denials::AclFallbackWrite;
use super::view::{LocalCheck, LocalService, LocalView};

/// The catalog's records for a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogNodeRecords {
    /// The node record, if the node is in the catalog.
    pub node: Option<Arc<Node>>,
    /// The node's services.
    pub services: BTreeMap<ServiceId, Arc<Service>>,
    /// The node's checks.
    pub checks: BTreeMap<CheckId, Arc<Check>>,
}

impl CatalogNodeRecords {
    /// Returns the records of the node `name` in a state snapshot.
    pub fn of(state: &State, name: &str) -> CatalogNodeRecords {
        let Some((node, services)) = state.node_services(name).value else { return CatalogNodeRecords::default() };
        let checks = state.node_checks(&node.name).value;
        CatalogNodeRecords {
            node: Some(node),
            services: services.into_iter().map(|s| (s.id.clone(), s)).collect(),
            checks: checks.into_iter().map(|c| (c.id.clone(), c)).collect(),
        }
    }
}

/// The records that are out of sync with the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnsyncedRecords {
    /// Whether the node record differs from the catalog.
    pub node: bool,
    /// Services that are missing from the catalog, or differ from it.
    pub services: BTreeSet<ServiceId>,
    /// Checks that are missing from the catalog, or differ from it.
    pub checks: BTreeSet<CheckId>,
    /// Services to remove from the catalog.
    pub gone_services: BTreeSet<ServiceId>,
    /// Checks to remove from the catalog, each with the service that it belonged to.
    pub gone_checks: BTreeMap<CheckId, ServiceId>,
}

impl UnsyncedRecords {
    /// Whether the catalog is in sync.
    pub fn is_empty(&self) -> bool {
        let UnsyncedRecords { node, services, checks, gone_services, gone_checks } = self;
        !node && services.is_empty() && checks.is_empty() && gone_services.is_empty() && gone_checks.is_empty()
    }
}

/// The records that one command syncs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordToSync {
    /// The node record.
    Node(Box<Node>),
    /// A service record.
    Service(Arc<LocalService>),
    /// A check record.
    Check(Arc<LocalCheck>),
    /// The removal of a service.
    GoneService(ServiceId),
    /// The removal of a check.
    GoneCheck(CheckId),
    /// ACLs denied a check update, so the agent sends this write instead, using the agent token. For a service check,
    /// the write removes the failed service from the catalog. For a node check, it updates the check's status.
    Fallback(AclFallbackWrite),
}

/// The differences between this agent's local state and the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Drift {
    /// The records to write.
    pub pending: UnsyncedRecords,
    /// The catalog's tags for each service with `enable_tag_override`, if they differ from the local tags.
    pub tags: BTreeMap<ServiceId, Vec<String>>,
}

impl Drift {
    /// Whether the catalog and this agent agree.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.tags.is_empty()
    }
}

/// Finds the differences between the local state (`node` and `view`) and the catalog. If `is_deferred` returns true for
/// a check's ID, that check's output text is not compared, because it is synced later.
pub fn compare_with_catalog(
    node: &Node,
    view: &LocalView,
    is_deferred: impl Fn(&str) -> bool,
    remote: &CatalogNodeRecords,
) -> Drift {
    let mut drift = Drift::default();
    let pending = &mut drift.pending;
    pending.node = remote.node.as_ref().is_none_or(|known| !same_node(node, known));
    for (id, local) in &view.services {
        let Some(known) = remote.services.get(id) else {
            pending.services.insert(id.clone());
            continue;
        };
        let mut wanted = local.service.clone();
        if wanted.enable_tag_override && wanted.tags != known.tags {
            wanted.tags.clone_from(&known.tags);
            drift.tags.insert(id.clone(), known.tags.to_vec());
        }
        if !same_service(&wanted, known) {
            pending.services.insert(id.clone());
        }
    }
    for (id, local) in &view.checks {
        if !remote.checks.get(id).is_some_and(|known| same_check(&local.check, known, is_deferred(id))) {
            pending.checks.insert(id.clone());
        }
    }
    let is_strange = |id: &&ServiceId| !view.services.contains_key(*id) && *id != SERVER_SERVICE;
    pending.gone_services = remote.services.keys().filter(is_strange).cloned().collect();
    for (id, known) in &remote.checks {
        if !view.checks.contains_key(id) && id != SERF_HEALTH {
            pending.gone_checks.insert(id.clone(), known.service_id.clone());
        }
    }
    drift
}

/// Returns the commands that sync `pending`, each with the records that it covers. The node's command comes first; the
/// other commands may be applied in any order.
pub fn plan_sync_commands(
    node: &Node,
    view: &LocalView,
    pending: &UnsyncedRecords,
) -> Vec<(Command, Vec<RecordToSync>)> {
    let mut commands = Vec::new();
    if pending.node {
        let register = Register { node: node.clone(), ..Register::default() };
        commands.push((Command::Register(Box::new(register)), vec![RecordToSync::Node(Box::new(node.clone()))]));
    }
    commands.extend(plan_deregistrations(node, pending));
    let mut checks: BTreeMap<&str, Vec<Arc<LocalCheck>>> = BTreeMap::new();
    for check in pending.checks.iter().filter_map(|id| view.checks.get(id)) {
        checks.entry(&check.check.service_id).or_default().push(check.clone());
    }
    for service in pending.services.iter().filter_map(|id| view.services.get(id)) {
        let own = checks.remove(service.service.id.as_str()).unwrap_or_default();
        commands.push(build_register_command(node, Some(service.clone()), own));
    }
    for mut own in checks.into_values() {
        // Send a separate command for each token. A command has only one token, and if ACLs deny that token, the checks
        // that use other tokens must still be synced.
        own.compact_sort_by(|a, b| a.spec.token.cmp(&b.spec.token));
        let by_token = own.chunk_by(|a, b| a.spec.token == b.spec.token);
        commands.extend(by_token.map(|checks| build_register_command(node, None, checks.to_vec())));
    }
    commands
}

fn plan_deregistrations(node: &Node, pending: &UnsyncedRecords) -> Vec<(Command, Vec<RecordToSync>)> {
    let mut of_gone_services: BTreeMap<&str, Vec<RecordToSync>> = BTreeMap::new();
    let mut commands = Vec::new();
    for (id, service_id) in &pending.gone_checks {
        // When the catalog removes a service, it also removes the service's checks.
        if pending.gone_services.contains(service_id) {
            of_gone_services.entry(service_id).or_default().push(RecordToSync::GoneCheck(id.clone()));
        } else {
            commands.push((build_deregister_command(node, None, Some(id)), vec![RecordToSync::GoneCheck(id.clone())]));
        }
    }
    for id in &pending.gone_services {
        let mut covered = of_gone_services.remove(id.as_str()).unwrap_or_default();
        covered.push(RecordToSync::GoneService(id.clone()));
        commands.push((build_deregister_command(node, Some(id), None), covered));
    }
    commands
}

pub(super) fn build_deregister_command(node: &Node, service_id: Option<&str>, check_id: Option<&str>) -> Command {
    Command::Deregister {
        node: node.name.clone(),
        service_id: service_id.map(str::to_owned),
        check_id: check_id.map(str::to_owned),
    }
}

pub(super) fn build_register_command(
    node: &Node,
    service: Option<Arc<LocalService>>,
    checks: Vec<Arc<LocalCheck>>,
) -> (Command, Vec<RecordToSync>) {
    let register = Register {
        node: node.clone(),
        skip_node_update: true,
        service: service.as_ref().map(|s| s.service.clone()),
        checks: checks.iter().map(|c| c.check.clone()).collect(),
    };
    let covered =
        service.map(RecordToSync::Service).into_iter().chain(checks.into_iter().map(RecordToSync::Check)).collect();
    (Command::Register(Box::new(register)), covered)
}

/// Whether the catalog's node record matches the local record. Ignores the address, which the leader sets from gossip.
fn same_node(local: &Node, known: &Node) -> bool {
    local.id == known.id && local.tagged_addresses == known.tagged_addresses && local.meta == known.meta
}

pub(super) fn same_service(local: &Service, known: &Service) -> bool {
    let known = Service {
        node: local.node.clone(),
        create_index: local.create_index,
        modify_index: local.modify_index,
        ..known.clone()
    };
    *local == known
}

/// Whether the catalog has this check result. Ignores the service name and tags, which the catalog fills in.
pub(super) fn same_check(local: &Check, known: &Check, is_output_deferred: bool) -> bool {
    local.name == known.name
        && local.status == known.status
        && local.notes == known.notes
        && local.service_id == known.service_id
        && local.kind == known.kind
        && local.definition == known.definition
        && (is_output_deferred || local.output == known.output)
}
