//! The inputs, outputs and errors of the local state machine.
//!
//! Error messages match Consul's, because clients depend on them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::anti_entropy::Remote;
use super::view::Source;
use crate::acl::ResolvedToken;
use crate::acl::effect::MissingPermission;
use crate::health::spec::{CheckSpec, Outcome, ServiceSpec};
use crate::origin::{Denial, Policy};
use crate::plugin::Schema;
use crate::secret::Secret;
use crate::state::Command;
use crate::state::tables::{CheckId, NodeName, ServiceId, Status};

/// Names one run of a check, so that a late result of an earlier run is not taken for the current one.
pub type RunId = u64;

/// Names one batch of catalog writes.
pub type SyncId = u64;

/// Services and checks from configuration files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Definitions {
    /// Services with their checks.
    pub services: Vec<ServiceSpec>,
    /// Checks defined on their own.
    pub checks: Vec<CheckSpec>,
}

/// The state that a previous run of this agent stored in its data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PersistedState {
    /// Services registered over HTTP, without their checks.
    pub services: Vec<ServiceSpec>,
    /// Checks registered over HTTP.
    pub checks: Vec<CheckSpec>,
    /// Results of TTL checks that have not expired meanwhile.
    pub ttl: BTreeMap<CheckId, TtlState>,
}

/// The latest word of a TTL check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TtlState {
    /// The status it was given.
    pub status: Status,
    /// The note that came with it.
    pub output: String,
}

/// The declared plugins, each with the config schema of its active version, or `None` if no version is active.
pub type Plugins = BTreeMap<String, Option<Arc<Schema>>>;

/// An input to the local state. Those marked *replies* yield exactly one [`Output::Reply`].
#[derive(Clone, Debug)]
pub enum Input {
    /// An input from a token with limited permissions. It is authorized in the same step that applies it, so the owner
    /// of a record cannot change in between. *Replies.*
    Restricted {
        /// The token's permissions.
        token: Arc<ResolvedToken>,
        /// An input that replies.
        input: Box<Input>,
    },
    /// A change on behalf of a discoverer. It is rejected if it affects a record that the discoverer does not own. *Replies.*
    Discovered {
        /// The name of the `discover` block.
        discoverer: String,
        /// [`Input::AddService`], [`Input::RemoveService`] or [`Input::RemoveCheck`].
        input: Box<Input>,
    },
    /// The agent starts: definitions from files, and what was persisted. The files win over persisted records of the same id.
    /// *Replies* with the first refusal; what was not refused is registered.
    Load {
        /// From configuration files.
        config: Definitions,
        /// From the data directory.
        persisted: PersistedState,
    },
    /// The configuration was read again. Services and checks of the API stay, those of files are replaced; statuses are kept.
    /// *Replies* with the first refusal; what was not refused is registered.
    Reload(Definitions),
    /// Replaces the services and checks from the hub. [`super::HubStatus`] lists the refused ones.
    Hub(Arc<Definitions>),
    /// Runs the hub's checks and all checks of these plugins again. See [`super::HubStatus::is_settled`].
    Recheck(BTreeSet<String>),
    /// Registers a service with its checks, or replaces it. Checks that exist keep their status. *Replies.*
    AddService {
        /// The definition.
        spec: Box<ServiceSpec>,
        /// Who defines it.
        source: Source,
        /// Whether checks of the service that are not in `spec` go away.
        replace_existing_checks: bool,
    },
    /// Removes a service and its checks; one that is not there is no error, as in Consul. *Replies.*
    RemoveService {
        /// The service.
        id: ServiceId,
    },
    /// Registers a check, or replaces it. *Replies.*
    AddCheck {
        /// The definition.
        spec: Box<CheckSpec>,
        /// Who defines it.
        source: Source,
    },
    /// Removes a check; one that is not there is no error, as in Consul. *Replies.*
    RemoveCheck {
        /// The check.
        id: CheckId,
    },
    /// A client speaks for a TTL check. *Replies.*
    TtlUpdate {
        /// The check.
        id: CheckId,
        /// What it is now.
        status: Status,
        /// The note.
        output: String,
    },
    /// Takes the node out of service or back. *Replies.*
    NodeMaintenance {
        /// Out of service.
        enable: bool,
        /// Why, empty for Consul's default text.
        reason: String,
    },
    /// Takes a service out of service or back. *Replies.*
    ServiceMaintenance {
        /// The service.
        id: ServiceId,
        /// Out of service.
        enable: bool,
        /// Why, empty for Consul's default text.
        reason: String,
    },
    /// A run ended.
    ProbeDone {
        /// The check.
        id: CheckId,
        /// The run.
        run: RunId,
        /// What it found.
        outcome: Outcome,
    },
    /// The catalog's records of a node that alias checks mirror.
    AliasNode {
        /// The node, as the alias check names it.
        node: NodeName,
        /// Its records.
        remote: Box<Remote>,
    },
    /// Settings that may change while the agent runs. Checks keep the output they have. *Replies.*
    Adjust {
        /// The node's metadata.
        node_meta: BTreeMap<String, String>,
        /// Keep no output at all from now on.
        discard_check_output: bool,
    },
    /// Which plugins the agent has from now on. Checks that are registered already stay. *Replies.*
    Plugins(Plugins),
    /// Replaces the policy. Registered checks that it denies become critical at their next run. *Replies.*
    Policy(Arc<Policy>),
    /// This token has `agent:write`, so its stored registrations are an administrator's. *Replies.*
    Promote(Secret),
    /// The number of members of the cluster: spaces full syncs out.
    ClusterSize(usize),
    /// A leader became known or servers changed: compare with the catalog soon.
    ServersChanged,
    /// The catalog's records of this node, as [`Output::ReadRemote`] asked for, or why they could not be read.
    RemoteView(Result<Box<Remote>, String>),
    /// The catalog's records of this node, whenever they have changed, whoever did it.
    RemoteChanged(Box<Remote>),
    /// A batch of [`Output::Sync`] ended: one result for each of its commands, in order.
    SyncDone {
        /// The batch.
        id: SyncId,
        /// What came of each command.
        results: Vec<SyncResult>,
    },
    /// The time of [`super::Local::deadline`] has come.
    Tick,
}

/// The result of one command in a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SyncResult {
    /// The catalog has it.
    Done,
    /// The token may not write it, and why. That is no reason to try again soon.
    Blocked(String),
    /// The servers have no space for it, and why. It waits for the next full sync, without delaying other records.
    Deferred(String),
    /// It was refused or its outcome is unknown; the reason is for the log.
    Failed(String),
}

/// A record to persist in the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// A service, without its checks.
    Service(Box<ServiceSpec>),
    /// A check.
    Check(Box<CheckSpec>),
    /// The latest word of a TTL check.
    Ttl {
        /// The check.
        id: CheckId,
        /// What was said.
        state: TtlState,
        /// For how long it holds, in milliseconds.
        ttl_ms: u64,
    },
}

/// An action for the driver to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Run a check once and answer with [`Input::ProbeDone`].
    Run {
        /// The check.
        spec: Arc<CheckSpec>,
        /// The run.
        run: RunId,
    },
    /// Stop caring for a run: its check is gone or has changed.
    Cancel {
        /// The check.
        id: CheckId,
        /// The run.
        run: RunId,
    },
    /// Read the catalog's records of this node and answer with [`Input::RemoteView`].
    ReadRemote,
    /// Write these to the catalog and answer with [`Input::SyncDone`]. The first goes first, the others in any order.
    Sync {
        /// The batch.
        id: SyncId,
        /// What to write.
        commands: Vec<Command>,
        /// The token to write each with; empty for the agent's own.
        tokens: Vec<String>,
    },
    /// The catalog does not have this node any more: the servers may be new and know nobody, so tell them that we are there.
    Introduce,
    /// Keep this in the data directory.
    Persist(Record),
    /// Remove a service from the data directory.
    ForgetService(ServiceId),
    /// Remove a check and its TTL state from the data directory.
    ForgetCheck(CheckId),
    /// The set of nodes that alias checks mirror: report the checks of each, now and when they change, as [`Input::AliasNode`].
    WatchNodes(Vec<NodeName>),
    /// The answer to the input that was stepped.
    Reply(Result<(), Refusal>),
    /// Something an operator would want to know.
    Log(LogLine),
}

/// How much a line of the log matters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Weight {
    /// For finding out why.
    Debug,
    /// An operator would want to know.
    #[default]
    Info,
    /// Odd but working.
    Warn,
}

/// A line for the log. Its texts are Consul's where Consul has the line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogLine {
    /// How much it matters.
    pub weight: Weight,
    /// What happened.
    pub message: &'static str,
    /// To which service.
    pub service: Option<ServiceId>,
    /// To which check.
    pub check: Option<CheckId>,
    /// The check's status.
    pub status: Option<Status>,
    /// Why.
    pub error: Option<String>,
}

impl LogLine {
    /// A line without fields.
    pub fn new(weight: Weight, message: &'static str) -> Self {
        LogLine { weight, message, ..LogLine::default() }
    }

    /// The line, about a service.
    pub fn service(self, id: &str) -> Self {
        LogLine { service: Some(id.to_owned()), ..self }
    }

    /// The line, about a check.
    pub fn check(self, id: &str) -> Self {
        LogLine { check: Some(id.to_owned()), ..self }
    }

    /// The line, with a reason.
    pub fn error(self, why: impl fmt::Display) -> Self {
        LogLine { error: Some(why.to_string()), ..self }
    }
}

/// Why an input was refused; nothing was changed. `Display` gives Consul's text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The token lacks a permission.
    #[error(transparent)]
    Denied(MissingPermission),
    /// The definition's origin may not cause one of its effects.
    #[error(transparent)]
    NotPermitted(Denial),
    /// A container tried to replace a service that does not belong to a container.
    #[error("the ID {0:?} belongs to a service that is not a container's: change SERVICE_ID")]
    NotOfContainer(ServiceId),
    /// A discoverer tried to change a service or check that it did not register.
    #[error("the ID {0:?} belongs to a service or check that this discoverer did not register")]
    NotOwned(String),
    /// No check of this id, or not a TTL check.
    #[error("CheckID {0:?} does not have associated TTL")]
    NoTtl(CheckId),
    /// Maintenance of a service that is not registered here.
    #[error("No service registered with ID {0:?}")]
    UnknownService(ServiceId),
    /// A check names a service that is not registered here.
    #[error("ServiceID {0:?} does not exist")]
    MissingService(ServiceId),
    /// A script check, and scripts are not enabled for who defined it.
    #[error("Scripts are disabled on this agent{}", scripts_remedy(*.0))]
    ScriptsDisabled(Source),
    /// A check of a plugin that is not declared here.
    #[error("Plugin {0:?} is not declared on this agent; declare it with a plugin block in the agent's configuration")]
    UnknownPlugin(String),
    /// A check whose plugin does not take its config.
    #[error("Invalid check: Config does not match the schema of plugin {plugin:?}: {}", .mistakes.join("; "))]
    PluginConfig {
        /// The plugin.
        plugin: String,
        /// What is wrong, a field each.
        mistakes: Vec<String>,
    },
    /// As many services or checks as one agent may have.
    #[error("too many services or checks on this agent: deregister unused ones first")]
    TooMany,
    /// All ports for proxies are taken.
    #[error("no free sidecar proxy port from {first} to {last}; raise 'ports.sidecar_max_port'")]
    NoSidecarPort {
        /// The first of them.
        first: u16,
        /// The last.
        last: u16,
    },
    /// A definition from the hub has the ID of a local one.
    #[error("this node has its own definition with this ID, which takes precedence: change one of the two IDs")]
    DefinedLocally,
    /// Two checks from the hub have the same ID.
    #[error("another check from the hub has this ID: change one of the two IDs")]
    DuplicateCheck,
    /// A service of a configuration file.
    #[error("Failed to register service {name:?}: {why}")]
    DefinedService {
        /// Its name.
        name: String,
        /// Why it was refused.
        why: Box<Refusal>,
    },
    /// A check of a configuration file.
    #[error("Failed to register check '{name}': {why}")]
    DefinedCheck {
        /// Its name.
        name: String,
        /// Why it was refused.
        why: Box<Refusal>,
    },
}

fn scripts_remedy(source: Source) -> &'static str {
    match source {
        Source::Api => " from remote calls; to enable, configure 'enable_script_checks' to true",
        Source::Config | Source::Hub => {
            "; to enable, configure 'enable_script_checks' or 'enable_local_script_checks' to true"
        }
    }
}
