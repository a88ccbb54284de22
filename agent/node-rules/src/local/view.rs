//! An immutable snapshot of the local state, served by `/v1/agent/services` and related endpoints.
//!
//! The state machine publishes a new view after each step that changes the state.

use std::fmt;
use std::sync::Arc;

use agent_core::state::tables::{Check, CheckId, Service, ServiceId};
use imbl::{OrdMap, OrdSet};

use super::hub::HubDefinitionsStatus;
use super::origin_authorization::ProxyAddresses;
use crate::health::spec::CheckSpec;
use crate::origin::{Origin, OriginPolicy};

/// Where a definition comes from. This determines which operations replace and remove the definition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefinitionSource {
    /// The HTTP API. The definition is persisted in the data directory and survives a restart.
    Api,
    /// A configuration file, which is read at every start and reload.
    Config,
    /// The desired state from a hub. Definitions from the API or a configuration file take precedence.
    Hub,
}

impl DefinitionSource {
    /// Returns the `Origin` to use for a definition from this source. A definition from the API keeps `named`, the
    /// value of its own `origin` field. A definition from a file or a hub always gets `Origin::File` or `Origin::Hub`.
    pub(super) fn effective_origin(self, named: Origin) -> Origin {
        match self {
            DefinitionSource::Api => named,
            DefinitionSource::Config => Origin::File,
            DefinitionSource::Hub => Origin::Hub,
        }
    }
}

/// A service of this agent.
#[derive(Clone, PartialEq, Eq)]
pub struct LocalService {
    /// The catalog record. Its indexes are zero.
    pub service: Service,
    /// The tags of the definition. Checks with `sets_tag` change those of `service`.
    pub defined_tags: Vec<String>,
    /// The ACL token to sync with: see [`super::SyncToken`].
    pub token: String,
    /// Where the definition comes from: the API, a configuration file or a hub.
    pub source: DefinitionSource,
    /// The author of the definition.
    pub origin: Origin,
}

impl LocalService {
    /// Returns the service as it was defined.
    pub fn definition(&self) -> Service {
        Service { tags: self.defined_tags.clone().into(), ..self.service.clone() }
    }
}

/// Formats the service without its token.
impl fmt::Debug for LocalService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} from {:?}", self.service, self.origin)
    }
}

/// A check of this agent with its latest result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalCheck {
    /// The check definition.
    pub spec: Arc<CheckSpec>,
    /// The catalog record, with the latest status and output. Its indexes are zero.
    pub check: Check,
    /// Where the definition is stored.
    pub source: DefinitionSource,
}

/// A catalog update that ACLs denied.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeniedUpdate {
    /// The update of the node record.
    Node,
    /// The registration of a service.
    Service(ServiceId),
    /// The registration or update of a check.
    Check(CheckId),
    /// The deregistration of a service.
    ServiceRemoval(ServiceId),
    /// The deregistration of a check.
    CheckRemoval(CheckId),
}

/// A snapshot of this agent's services and checks. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub struct LocalView {
    /// The change counter. Two views of one agent with the same version are equal.
    pub version: u64,
    /// Services by ID.
    pub services: OrdMap<ServiceId, Arc<LocalService>>,
    /// Checks by ID.
    pub checks: OrdMap<CheckId, Arc<LocalCheck>>,
    /// The ID of each check, after that of its service. The service ID of a node check is empty.
    pub checks_by_service: OrdSet<(ServiceId, CheckId)>,
    /// The checks that have become critical, and that the catalog may still list with their previous status. The keys
    /// are those of `checks_by_service`.
    pub unsynced_failures: OrdSet<(ServiceId, CheckId)>,
    /// The services that have been removed, and that the catalog may still list.
    pub unsynced_removals: OrdMap<ServiceId, Arc<LocalService>>,
    /// Whether a service of the last reload has yet to be sent to the catalog.
    pub is_syncing_reload: bool,
    /// The services whose last registration in the catalog was denied by ACLs.
    pub blocked: OrdSet<ServiceId>,
    /// The catalog updates that ACLs denied at the last attempt, each with the reason.
    pub denied: OrdMap<DeniedUpdate, String>,
    /// The services that the agent has withdrawn from the catalog. The agent does this when a check fails and ACLs deny
    /// the check's update.
    ///
    /// A service stays in this set until it is back in the catalog or is deregistered. Passing checks alone do not
    /// remove it from the set.
    pub withdrawn: OrdSet<ServiceId>,
    /// The state of the definitions from the hub.
    pub hub: Arc<HubDefinitionsStatus>,
    /// Whether the agent is still waiting for the checks loaded at startup to run once and be synced to the catalog.
    /// The wait has a timeout.
    pub is_starting: bool,
    /// The policy that limits what service and check definitions may do.
    pub policy: Arc<OriginPolicy>,
    /// The addresses of the proxies that this agent runs, by the proxy's ID.
    pub proxies: OrdMap<ServiceId, ProxyAddresses>,
}

impl LocalView {
    /// Returns the checks of a service instance, ordered by ID, or the node checks if `service_id` is empty.
    pub fn checks_of<'a>(&'a self, service_id: &'a str) -> impl Iterator<Item = &'a Arc<LocalCheck>> {
        entries_of(&self.checks_by_service, service_id).filter_map(|id| self.checks.get(id))
    }

    /// The checks of a service, or of the node for an empty ID, whose failure the catalog may not show yet.
    pub fn unsynced_failures_of<'a>(&'a self, service_id: &'a str) -> impl Iterator<Item = &'a Check> {
        entries_of(&self.unsynced_failures, service_id).filter_map(|id| Some(&self.checks.get(id)?.check))
    }

    /// Adds or replaces a check.
    pub(crate) fn insert_check(&mut self, local: Arc<LocalCheck>) {
        let key = key_by_service(&local.check);
        if self.checks.get(&local.check.id).is_some_and(|previous| previous.check.service_id != key.0) {
            self.remove_check(&local.check.id);
        }
        self.checks.insert(local.check.id.clone(), local);
        self.checks_by_service.insert(key);
    }

    pub(super) fn remove_check(&mut self, id: &str) -> Option<Arc<LocalCheck>> {
        let local = self.checks.remove(id)?;
        let key = key_by_service(&local.check);
        self.checks_by_service.remove(&key);
        self.unsynced_failures.remove(&key);
        Some(local)
    }
}

pub(super) fn key_by_service(check: &Check) -> (ServiceId, CheckId) {
    (check.service_id.clone(), check.id.clone())
}

fn entries_of<'a>(set: &'a OrdSet<(ServiceId, CheckId)>, service_id: &'a str) -> impl Iterator<Item = &'a CheckId> {
    let from_first = set.range((service_id.to_owned(), CheckId::new())..);
    from_first.take_while(move |(owner, _)| owner == service_id).map(|(_, id)| id)
}
