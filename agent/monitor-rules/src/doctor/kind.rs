//! The kinds of problems, and how a problem is recognized over time and across nodes.

use agent_core::digest::Digest;
use serde::{Deserialize, Serialize};

/// What is wrong, whatever the wording of its message and remedy. Renaming a variant changes the IDs of its findings,
/// and so of their alerts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum FindingKind {
    AclsNotBootstrapped,
    BlockedGossip,
    BlockedPath,
    ClockSkew,
    ConnectionLimit,
    CpuStarvation,
    DeliveryOnHold,
    DeniedDiscoverer,
    DeniedRegistrations,
    DiskWear,
    DutyOfOneServer,
    EarlyInvitations,
    ExpiringCertificate,
    ExposedApi,
    ExposedDefaultToken,
    FailedMembers,
    FailedReload,
    FailingBackup,
    FailingDiscoverer,
    FailingNotifier,
    FailingPlugin,
    FailingRecursor,
    FailingReplication,
    FailingRequests,
    FailingTemplate,
    FailingWatch,
    FlappingCheck,
    FlappingMembers,
    ForeignGossipKey,
    ForeignGossipPool,
    IdentityConflict,
    IgnoredSetting,
    InvalidAgentToken,
    LargeRequests,
    LoadingPlugin,
    LostLeader,
    LowDiskSpace,
    MissingCertificate,
    MissingNotifier,
    NoFailureTolerance,
    NoFirstQuorum,
    NoLeader,
    NoServerDiscovered,
    NoServerReachable,
    NoWanConnection,
    NotifierFailingElsewhere,
    NotifierOnFewServers,
    OfflineSites,
    OutdatedPeer,
    OutdatedPlugin,
    OutdatedTemplate,
    OutdatedServers,
    PartialRemoteWrite,
    PendingClients,
    PendingDevices,
    PendingImport,
    PendingRestart,
    PlainGossip,
    RateLimit,
    ReadOnlyDisk,
    RejectedDiscovery,
    RejectedJoin,
    RejectedRevision,
    ReplicationLag,
    ServerCredential,
    SharedAddress,
    Shortage,
    SingleHubAddress,
    SlowDisk,
    UnenforcedGossipKey,
    UnhealthyServer,
    UnknownDnsToken,
    UnknownToken,
    UnmigratedNodes,
    UnreachableAddress,
    UnreachableServer,
    UnreadableTemplateData,
    UnsetClock,
    UnverifiedRpc,
    WaitingTemplate,
}

/// What tells a problem from all others. The default is that of a problem from another agent, which sends only its ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProblemIdentity {
    pub(super) kind: Option<FindingKind>,
    /// What the problem is about, where a check can find several of one kind.
    pub(super) subject: String,
    /// The names that the message lists, such as those of the failed members.
    pub(super) listed: Vec<String>,
}

impl ProblemIdentity {
    pub(super) fn finding_id(&self) -> String {
        let ProblemIdentity { kind, subject, listed } = self;
        Digest::of(format!("{kind:?} {subject:?} {listed:?}").as_bytes()).hex()[..12].to_owned()
    }

    /// Whether both differ at most in the names that they list.
    pub(super) fn is_same_list(&self, other: &ProblemIdentity) -> bool {
        self.kind == other.kind && self.subject == other.subject
    }
}
