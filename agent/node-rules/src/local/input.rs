//! The inputs, outputs and errors of the local state machine.
//!
//! Error messages match Consul's, because clients depend on the exact text.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use agent_core::acl::ResolvedToken;
use agent_core::acl::effect::MissingPermission;
use agent_core::state::Command;
use agent_core::state::tables::{CheckId, NodeName, ServiceId, Status};
use serde::{Deserialize, Serialize};

use super::anti_entropy::CatalogNodeRecords;
use super::view::DefinitionSource;
use crate::health::spec::{CheckOutcome, CheckSpec, ServiceSpec};
use crate::origin::{Denial, OriginPolicy};
use crate::plugin::Schema;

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
    /// The checks whose files cannot be read.
    pub damaged_checks: Vec<super::damaged_checks::DamagedCheck>,
    /// The unexpired results of TTL checks.
    pub ttl: BTreeMap<CheckId, TtlCheckUpdate>,
}

/// The latest update of a TTL check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TtlCheckUpdate {
    /// The reported status.
    pub status: Status,
    /// The output text that the client sent with the update.
    pub output: String,
}

/// The declared plugins, each with the config schema of its active version, or `None` if no version is active.
pub type PluginSchemas = BTreeMap<String, Option<Arc<Schema>>>;

/// An input to the local state. A variant that is documented to produce a reply yields exactly one [`Output::Reply`].
#[derive(Clone, Debug)]
pub enum Input {
    /// Applies `input` if the caller's ACL token permits it. Both happen in one step, so the affected record cannot get
    /// a different owner in between. Produces a reply.
    Restricted {
        /// The token's permissions.
        token: Arc<ResolvedToken>,
        /// The input to apply. It must be a variant that produces a reply.
        input: Box<Input>,
    },
    /// A change on behalf of a discoverer. The change is rejected if it affects a record that the discoverer does not
    /// own. Produces a reply.
    Discovered {
        /// The name of the `discover` block.
        discoverer: String,
        /// The change to apply: [`Input::AddService`], [`Input::RemoveService`] or [`Input::RemoveCheck`].
        input: Box<Input>,
    },
    /// Loads the configured and persisted definitions at startup. Configuration files override persisted records with
    /// the same ID. If a definition is refused, the others are still registered. Produces a reply with the first
    /// refusal, if any.
    Load {
        /// The definitions from configuration files.
        config: Definitions,
        /// The state from the data directory.
        persisted: PersistedState,
    },
    /// Reloads the configuration. Definitions from files are replaced. Definitions from the API and all check statuses
    /// are kept. If a definition is refused, the others are still registered. Produces a reply with the first refusal,
    /// if any.
    Reload(Definitions),
    /// Replaces the set of services and checks that the hub has assigned to this node. [`super::HubDefinitionsStatus`]
    /// lists the refused definitions.
    Hub(Arc<Definitions>),
    /// Reruns the checks that the hub has assigned. Also reruns every check that uses a plugin in this set of plugin
    /// names.
    ///
    /// [`super::HubDefinitionsStatus::is_settled`] is false until the new results have reached the catalog.
    Recheck(BTreeSet<String>),
    /// Registers or replaces a service with its checks. Existing checks keep their status. Produces a reply.
    AddService {
        /// The definition.
        spec: Box<ServiceSpec>,
        /// The source of the definition.
        source: DefinitionSource,
        /// Whether to remove the service's checks that are not in `spec`.
        replace_existing_checks: bool,
    },
    /// Removes a service and its checks. As in Consul, an unknown service is not an error. Produces a reply.
    RemoveService {
        /// The service.
        id: ServiceId,
    },
    /// Registers or replaces a check. Produces a reply.
    AddCheck {
        /// The definition.
        spec: Box<CheckSpec>,
        /// The source of the definition.
        source: DefinitionSource,
    },
    /// Removes a check. As in Consul, an unknown check is not an error. Produces a reply.
    RemoveCheck {
        /// The check.
        id: CheckId,
    },
    /// Updates a TTL check. Produces a reply.
    TtlUpdate {
        /// The check.
        id: CheckId,
        /// The new status.
        status: Status,
        /// The check's new output text.
        output: String,
    },
    /// Enables or disables maintenance mode for the node. Produces a reply.
    NodeMaintenance {
        /// Whether to enable maintenance mode.
        enable: bool,
        /// The reason; empty for Consul's default text.
        reason: String,
    },
    /// Enables or disables maintenance mode for a service. Produces a reply.
    ServiceMaintenance {
        /// The service.
        id: ServiceId,
        /// Whether to enable maintenance mode.
        enable: bool,
        /// The reason; empty for Consul's default text.
        reason: String,
    },
    /// A check run has had no result for so long that the check's status expires. The run continues.
    ProbeOverdue {
        /// The check.
        id: CheckId,
        /// The ID of the run, from `Output::Run`.
        run: RunId,
        /// The check's output, which names the cause.
        output: String,
    },
    /// A check run finished.
    ProbeDone {
        /// The check.
        id: CheckId,
        /// The ID of the run, from `Output::Run`.
        run: RunId,
        /// The status and output that the run produced.
        outcome: CheckOutcome,
    },
    /// The catalog's records of a node that is the target of alias checks.
    AliasNode {
        /// The node name, as written in the alias check.
        node: NodeName,
        /// The catalog's records of `node`.
        remote: Box<CatalogNodeRecords>,
    },
    /// The catalog's records of a node that is the target of alias checks have been unreadable for too long.
    AliasNodeUnreadable(NodeName),
    /// Updates the settings that can change at runtime. The current output of each check is kept. Produces a reply.
    Adjust {
        /// The node's metadata.
        node_meta: BTreeMap<String, String>,
        /// Whether to discard all check output from now on.
        discard_check_output: bool,
    },
    /// Replaces the set of declared plugins. Registered checks are kept. Produces an `Output::Reply`.
    Plugins(PluginSchemas),
    /// Replaces the policy that limits what a definition may do, depending on its `Origin`. Registered checks that the
    /// new policy denies become critical at their next run. Produces a reply.
    Policy(Arc<OriginPolicy>),
    /// The number of cluster members, which scales the jitter of full syncs.
    ClusterSize(usize),
    /// A leader became known or servers changed: compare with the catalog soon.
    ServersChanged,
    /// The response to [`Output::ReadRemote`]: the catalog's records of this node, or the read error.
    RemoteView(Result<Box<CatalogNodeRecords>, String>),
    /// The catalog's records of this node, sent after every change by any writer.
    RemoteChanged(Box<CatalogNodeRecords>),
    /// The response to [`Output::Sync`], with one result for each of its commands, in order.
    SyncDone {
        /// The ID from the `Output::Sync`.
        id: SyncId,
        /// The result of each command.
        results: Vec<SyncResult>,
    },
    /// The time returned by [`super::LocalState::deadline`] has been reached.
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
pub enum PersistedRecord {
    /// A service, without its checks.
    Service(Box<ServiceSpec>),
    /// A check.
    Check(Box<CheckSpec>),
    /// The latest update of a TTL check.
    Ttl {
        /// The check.
        id: CheckId,
        /// The reported status and note.
        state: TtlCheckUpdate,
        /// How long `state` stays valid, in milliseconds.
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
        /// The ID of this run, to return in `Input::ProbeDone`.
        run: RunId,
    },
    /// Cancel a run, because its check was removed or changed.
    Cancel {
        /// The check.
        id: CheckId,
        /// The ID of the run to cancel.
        run: RunId,
    },
    /// Read the catalog's records of this node and respond with [`Input::RemoteView`].
    ReadRemote,
    /// Write these commands to the catalog and respond with [`Input::SyncDone`]. The first command must be applied
    /// first; the other commands may be applied in any order.
    Sync {
        /// The ID of this batch of commands, to return in `Input::SyncDone`.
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
    Persist(PersistedRecord),
    /// Remove a service from the data directory.
    ForgetService(ServiceId),
    /// Remove a check and its TTL state from the data directory.
    ForgetCheck(CheckId),
    /// Watch these nodes, because they are the targets of alias checks. Report each node's checks as
    /// [`Input::AliasNode`], now and whenever they change.
    WatchNodes(Vec<NodeName>),
    /// The reply to the current input.
    Reply(Result<(), Refusal>),
    /// A result has changed the status of this check.
    StatusChanged(CheckId),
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
    pub severity: LogSeverity,
    /// The message.
    pub message: &'static str,
    /// The affected service.
    pub service: Option<ServiceId>,
    /// The affected check.
    pub check: Option<CheckId>,
    /// The check's status.
    pub status: Option<Status>,
    /// The message of the error that the line reports, if any.
    pub error: Option<String>,
}

impl LogLine {
    /// Creates a line with only a message.
    pub fn new(severity: LogSeverity, message: &'static str) -> Self {
        LogLine { severity, message, ..LogLine::default() }
    }

    /// Sets the affected service.
    pub fn with_service(self, id: &str) -> Self {
        LogLine { service: Some(id.to_owned()), ..self }
    }

    /// Sets the affected check.
    pub fn with_check(self, id: &str) -> Self {
        LogLine { check: Some(id.to_owned()), ..self }
    }

    /// Sets the error.
    pub fn with_error(self, why: impl fmt::Display) -> Self {
        LogLine { error: Some(why.to_string()), ..self }
    }
}

/// The reason an input was rejected without changing anything. `Display` gives Consul's message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Only the agent itself creates checks with such an ID.
    #[error("the check ID {0:?} is reserved: choose another ID")]
    ReservedCheckId(CheckId),
    /// A check from the hub would set a tag of one of the node's own services.
    #[error("sets_tag cannot change a service that is not the hub's: define the check on the node")]
    TagOfLocalService,
    /// The token lacks a permission.
    #[error(transparent)]
    Denied(MissingPermission),
    /// The definition would cause a privileged action that the policy does not permit for the definition's origin.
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
    ScriptsDisabled(DefinitionSource),
    /// A check uses a plugin that is not declared here.
    #[error("Plugin {0:?} is not declared on this agent; declare it with a plugin block in the agent's configuration")]
    UnknownPlugin(String),
    /// A check's config does not match its plugin's schema.
    #[error("Invalid check: Config does not match the schema of plugin {plugin:?}: {}", .mistakes.join("; "))]
    PluginConfig {
        /// The name of the plugin that the check uses.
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
        /// The first port of the configured range for sidecar proxies.
        first: u16,
        /// The last port of the configured range for sidecar proxies.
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
    ServiceFromConfig {
        /// The service name.
        name: String,
        /// Why the service was rejected.
        why: Box<Refusal>,
    },
    /// A check from a configuration file was rejected.
    #[error("Failed to register check '{name}': {why}")]
    CheckFromConfig {
        /// The check name.
        name: String,
        /// The cause.
        why: Box<Refusal>,
    },
}

fn enable_scripts_hint(source: DefinitionSource) -> &'static str {
    match source {
        DefinitionSource::Api => " from remote calls; to enable, configure 'enable_script_checks' to true",
        DefinitionSource::Config | DefinitionSource::Hub => {
            "; to enable, configure 'enable_script_checks' or 'enable_local_script_checks' to true"
        }
    }
}
