//! An immutable snapshot of the local state, served by `/v1/agent/services` and related endpoints.
//!
//! The state machine publishes a new view after each step that changes the state.

use std::fmt;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

use super::hub::HubStatus;
use super::permits::ProxyAddresses;
use crate::health::spec::CheckSpec;
use crate::origin::{Origin, Policy};
use crate::state::tables::{Check, CheckId, Service, ServiceId};

/// Where a definition is stored, which decides what replaces and removes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The HTTP API: kept in the data directory, survives a restart.
    Api,
    /// A configuration file: read again at every start and reload.
    Config,
    /// The desired state from a hub. Definitions of the other sources take precedence.
    Hub,
}

impl Source {
    /// The origin of a definition from this source. Only stored registrations have several, and name their own.
    pub(super) fn origin(self, named: Origin) -> Origin {
        match self {
            Source::Api => named,
            Source::Config => Origin::File,
            Source::Hub => Origin::Hub,
        }
    }
}

/// A service of this agent.
#[derive(Clone, PartialEq, Eq)]
pub struct LocalService {
    /// The record as it goes to the catalog; its indexes are zero.
    pub service: Service,
    /// ACL token to sync with, empty for the agent's.
    pub token: String,
    /// Where it is stored.
    pub source: Source,
    /// The author.
    pub origin: Origin,
}

/// Omits the token.
impl fmt::Debug for LocalService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} from {:?}", self.service, self.origin)
    }
}

/// A check of this agent with its latest result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalCheck {
    /// How it runs.
    pub spec: Arc<CheckSpec>,
    /// The record as it goes to the catalog, with the latest status and output; its indexes are zero.
    pub check: Check,
    /// Who defined it.
    pub source: Source,
}

/// Everything this agent registered at one moment. `clone` copies nothing.
#[derive(Clone, Debug, Default)]
pub struct LocalView {
    /// Counts the changes of this view; equal versions of one agent are equal views.
    pub version: u64,
    /// Services by id.
    pub services: OrdMap<ServiceId, Arc<LocalService>>,
    /// Checks by id.
    pub checks: OrdMap<CheckId, Arc<LocalCheck>>,
    /// The services whose last registration in the catalog was denied by ACLs.
    pub blocked: OrdSet<ServiceId>,
    /// The state of the definitions from the hub.
    pub hub: Arc<HubStatus>,
    /// Whether the catalog still lacks the first results of the checks that the agent started with.
    pub is_starting: bool,
    /// What definitions may cause.
    pub policy: Arc<Policy>,
    /// The addresses of the proxies that this agent runs, by the proxy's ID.
    pub proxies: OrdMap<ServiceId, ProxyAddresses>,
}

impl LocalView {
    /// The checks of one service instance, by id; with an empty `service_id` those of the node.
    pub fn checks_of<'a>(&'a self, service_id: &'a str) -> impl Iterator<Item = &'a Arc<LocalCheck>> {
        self.checks.values().filter(move |c| c.check.service_id == service_id)
    }
}
