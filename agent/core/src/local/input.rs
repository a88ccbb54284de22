//! The inputs, outputs and errors of the local state machine.
//!
//! Error messages match Consul's, because clients depend on the exact text.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::anti_entropy::CatalogNodeRecords;
use super::view::Source;
use crate::acl::ResolvedToken;
use crate::acl::effect::MissingPermission;
use crate::health::spec::{CheckSpec, Outcome, ServiceSpec};
use crate::origin::{Denial, Policy};
use crate::plugin::Schema;
use crate::secret::Secret;
use crate::state::Command;
use crate::state::tables::{CheckId, NodeName, ServiceId, Status};

/// Identifies one run of a check, so that a late result from an earlier run is not mistaken for the current run's
/// result.
pub type RunId = u64;

/// Identifies one batch of catalog writes.
pub type SyncId = u64;

/// Services and checks from configuration files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Definitions {
    /// Services with their checks.
    pub services: Vec<ServiceSpec>,
    /// Standalone checks.
    pub checks: Vec<CheckSpec>,
}

/// The state that a previous run of this agent stored in its data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PersistedState {
    /// Services registered over HTTP, without their checks.
    pub services: Vec<ServiceSpec>,
    /// Checks registered over HTTP.
    pub checks: Vec<CheckSpec>,
    /// The unexpired results of TTL checks.
    pub ttl: BTreeMap<CheckId, TtlState>,
}

/// The latest update of a TTL check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TtlState {
    /// The reported status.
    pub status: Status,
    /// The reported note.
    pub output: String,
}

/// The declared plugins, each with the config schema of its active version, or `None` if no version is active.
pub type Plugins = BTreeMap<String, Option<Arc<Schema>>>;

/// An input to the local state. A variant marked *Replies* yields exactly one [`Output::Reply`].
#[derive(Clone, Debug)]
pub enum Input {
    /// An input from a token with limited permissions. The input is authorized and applied in the same step, so the
    /// owner of a record cannot change after the authorization. *Replies.*
    Restricted {
        /// The token's permissions.
        token: Arc<ResolvedToken>,
        /// The input to apply, which must be a variant marked *Replies*.
        input: Box<Input>,
    },
    /// A change on behalf of a discoverer. The change is rejected if it affects a record that the discoverer does not
    /// own. *Replies.*
    Discovered {
        /// The name of the `discover` block.
        discoverer: String,
        /// [`Input::AddService`], [`Input::RemoveService`] or [`Input::RemoveCheck`].
        input: Box<Input>,
    },
    /// Loads the configured and persisted definitions at startup. Configuration files override persisted records with
    /// the same ID. A refused definition does not prevent the others from being registered. *Replies* with the first
    /// refusal, if any.
    Load {
        /// The definitions from configuration files.
        config: Definitions,
        /// The state from the data directory.
        persisted: PersistedState,
    },
    /// Reloads the configuration. Definitions from files are replaced. Definitions from the API and all check statuses
    /// are kept. A refused definition does not prevent the others from being registered. *Replies* with the first
    /// refusal, if any.
    Reload(Definitions),
    /// Replaces the services and checks from the hub. [`super::HubStatus`] lists the refused definitions.
    Hub(Arc<Definitions>),
    /// Reruns the hub's checks, and all checks that use one of the named plugins. See [`super::HubStatus::is_settled`].
    Recheck(BTreeSet<String>),
    /// Registers or replaces a service with its checks. Existing checks keep their status. *Replies.*
    AddService {
        /// The definition.
        spec: Box<ServiceSpec>,
        /// The source of the definition.
        source: Source,
        /// Whether to remove the service's checks that are not in `spec`.
        replace_existing_checks: bool,
    },
    /// Removes a service and its checks. As in Consul, an unknown service is not an error. *Replies.*
    RemoveService {
        /// The service.
        id: ServiceId,
    },
    /// Registers a check, or replaces it. *Replies.*
    AddCheck {
        /// The definition.
        spec: Box<CheckSpec>,
        /// The source of the definition.
        source: Source,
    },
    /// Removes a check. As in Consul, an unknown check is not an error. *Replies.*
    RemoveCheck {
        /// The check.
        id: CheckId,
    },
    /// Updates a TTL check. *Replies.*
    TtlUpdate {
        /// The check.
        id: CheckId,
        /// The new status.
        status: Status,
        /// The note.
        output: String,
    },
    /// Enables or disables maintenance mode for the node. *Replies.*
    NodeMaintenance {
        /// Whether to enable maintenance mode.
        enable: bool,
        /// The reason; empty for Consul's default text.
        reason: String,
    },
    /// Enables or disables maintenance mode for a service. *Replies.*
    ServiceMaintenance {
        /// The service.
        id: ServiceId,
        /// Whether to enable maintenance mode.
        enable: bool,
        /// The reason; empty for Consul's default text.
        reason: String,
    },
    /// A check run finished.
    ProbeDone {
        /// The check.
        id: CheckId,
        /// The run.
        run: RunId,
        /// The result.
        outcome: Outcome,
    },
    /// The catalog's records of a node that is the target of alias checks.
    AliasNode {
        /// The node name, as written in the alias check.
        node: NodeName,
        /// The node's records.
        remote: Box<CatalogNodeRecords>,
    },
    /// Updates the settings that can change at runtime. Checks keep their current output. *Replies.*
    Adjust {
        /// The node's metadata.
        node_meta: BTreeMap<String, String>,
        /// Whether to discard all check output from now on.
        discard_check_output: bool,
    },
    /// Replaces the set of declared plugins. Registered checks are kept. *Replies.*
    Plugins(Plugins),
    /// Replaces the origin policy. Registered checks that the new policy denies become critical at their next run.
    /// *Replies.*
    Policy(Arc<Policy>),
    /// Reports that this token has `agent:write`. The stored registrations that were made with the token then get the
    /// origin `Administrator`. *Replies.*
    Promote(Secret),
    /// The number of cluster members, which scales the jitter of full syncs.
    ClusterSize(usize),
    /// A leader became known or servers changed: compare with the catalog soon.
    ServersChanged,
    /// The response to [`Output::ReadRemote`]: the catalog's records of this node, or the read error.
    RemoteView(Result<Box<CatalogNodeRecords>, String>),
    /// The catalog's records of this node, sent after every change by any writer.
    RemoteChanged(Box<CatalogNodeRecords>),
    /// A batch of [`Output::Sync`] ended: one result for each of its commands, in order.
    SyncDone {
        /// The batch.
        id: SyncId,
        /// The result of each command.
        results: Vec<SyncResult>,
    },
    /// The time returned by [`super::Local::deadline`] has been reached.
    Tick,
}

/// The result of one command in a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SyncResult {
    /// The write succeeded.
    Done,
    /// The token is not authorized for the write. Contains the reason. This result does not trigger an early retry.
    Blocked(String),
    /// The servers have no space for the record. Contains the reason. The record waits for the next full sync, without
    /// delaying other records.
    Deferred(String),
    /// The write was rejected or its outcome is unknown. The reason is for the log.
    Failed(String),
}

/// A record to persist in the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// A service, without its checks.
    Service(Box<ServiceSpec>),
    /// A check.
    Check(Box<CheckSpec>),
    /// The latest update of a TTL check.
    Ttl {
        /// The check.
        id: CheckId,
        /// The reported status and note.
        state: TtlState,
        /// How long the update is valid, in milliseconds.
        ttl_ms: u64,
    },
}

/// An action for the driver to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Run a check once and respond with [`Input::ProbeDone`].
    Run {
        /// The check.
        spec: Arc<CheckSpec>,
        /// The run.
        run: RunId,
    },
    /// Cancel a run, because its check was removed or changed.
    Cancel {
        /// The check.
        id: CheckId,
        /// The run.
        run: RunId,
    },
    /// Read the catalog's records of this node and respond with [`Input::RemoteView`].
    ReadRemote,
    /// Write these commands to the catalog and respond with [`Input::SyncDone`]. The first command must be applied
    /// first; the other commands may be applied in any order.
    Sync {
        /// The batch.
        id: SyncId,
        /// The commands to write.
        commands: Vec<Command>,
        /// The token for each command; empty for the agent's own token.
        tokens: Vec<String>,
    },
    /// Announce this agent to the servers. The catalog no longer has this node, so the servers may be new and may not
    /// know any gossip members.
    Introduce,
    /// Store this record in the data directory.
    Persist(Record),
    /// Remove a service from the data directory.
    ForgetService(ServiceId),
    /// Remove a check and its TTL state from the data directory.
    ForgetCheck(CheckId),
    /// Watch these nodes, because they are the targets of alias checks. Report each node's checks as
    /// [`Input::AliasNode`], now and whenever they change.
    WatchNodes(Vec<NodeName>),
    /// The reply to the current input.
    Reply(Result<(), Refusal>),
    /// A message for the log.
    Log(LogLine),
}

/// The severity of a log line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogSeverity {
    /// Diagnostic detail.
    Debug,
    /// A normal event of interest to operators.
    #[default]
    Info,
    /// An unusual condition that is not a failure.
    Warn,
}

/// A log line. Its wording matches Consul's if Consul logs the same event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogLine {
    /// The severity.
    pub weight: LogSeverity,
    /// The message.
    pub message: &'static str,
    /// The affected service.
    pub service: Option<ServiceId>,
    /// The affected check.
    pub check: Option<CheckId>,
    /// The check's status.
    pub status: Option<Status>,
    /// The error.
    pub error: Option<String>,
}

impl LogLine {
    /// Creates a line with only a message.
    pub fn new(weight: LogSeverity, message: &'static str) -> Self {
        LogLine { weight, message, ..LogLine::default() }
    }

    /// Sets the affected service.
    pub fn service(self, id: &str) -> Self {
        LogLine { service: Some(id.to_owned()), ..self }
    }

    /// Sets the affected check.
    pub fn check(self, id: &str) -> Self {
        LogLine { check: Some(id.to_owned()), ..self }
    }

    /// Sets the error.
    pub fn error(self, why: impl fmt::Display) -> Self {
        LogLine { error: Some(why.to_string()), ..self }
    }
}

/// The reason an input was rejected without changing anything. `Display` gives Consul's message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The token lacks a permission.
    #[error(transparent)]
    Denied(MissingPermission),
    /// The definition would have an effect that the policy does not permit for the definition's origin.
    #[error(transparent)]
    NotPermitted(Denial),
    /// A container tried to replace an existing service that does not belong to any container.
    #[error("the ID {0:?} belongs to a service that is not a container's: change SERVICE_ID")]
    NotOfContainer(ServiceId),
    /// A discoverer tried to change a service or check that it did not register.
    #[error("the ID {0:?} belongs to a service or check that this discoverer did not register")]
    NotOwned(String),
    /// There is no check with this ID, or it is not a TTL check.
    #[error("CheckID {0:?} does not have associated TTL")]
    NoTtl(CheckId),
    /// Maintenance mode was requested for a service that is not registered here.
    #[error("No service registered with ID {0:?}")]
    UnknownService(ServiceId),
    /// A check names a service that is not registered here.
    #[error("ServiceID {0:?} does not exist")]
    MissingService(ServiceId),
    /// Script checks are not enabled for the definition's source.
    #[error("Scripts are disabled on this agent{}", enable_scripts_hint(*.0))]
    ScriptsDisabled(Source),
    /// A check uses a plugin that is not declared here.
    #[error("Plugin {0:?} is not declared on this agent; declare it with a plugin block in the agent's configuration")]
    UnknownPlugin(String),
    /// A check's config does not match its plugin's schema.
    #[error("Invalid check: Config does not match the schema of plugin {plugin:?}: {}", .mistakes.join("; "))]
    PluginConfig {
        /// The plugin.
        plugin: String,
        /// The errors, one per field.
        mistakes: Vec<String>,
    },
    /// The agent has reached its limit on services or checks.
    #[error("too many services or checks on this agent: deregister unused ones first")]
    TooMany,
    /// All sidecar proxy ports are in use.
    #[error("no free sidecar proxy port from {first} to {last}; raise 'ports.sidecar_max_port'")]
    NoSidecarPort {
        /// The first port of the range.
        first: u16,
        /// The last port of the range.
        last: u16,
    },
    /// A definition from the hub has the same ID as a local definition.
    #[error("this node has its own definition with this ID, which takes precedence: change one of the two IDs")]
    DefinedLocally,
    /// Two checks from the hub have the same ID.
    #[error("another check from the hub has this ID: change one of the two IDs")]
    DuplicateCheck,
    /// A service from a configuration file was rejected.
    #[error("Failed to register service {name:?}: {why}")]
    DefinedService {
        /// The service name.
        name: String,
        /// The cause.
        why: Box<Refusal>,
    },
    /// A check from a configuration file was rejected.
    #[error("Failed to register check '{name}': {why}")]
    DefinedCheck {
        /// The check name.
        name: String,
        /// The cause.
        why: Box<Refusal>,
    },
}

fn enable_scripts_hint(source: Source) -> &'static str {
    match source {
        Source::Api => " from remote calls; to enable, configure 'enable_script_checks' to true",
        Source::Config | Source::Hub => {
            "; to enable, configure 'enable_script_checks' or 'enable_local_script_checks' to true"
        }
    }
}
