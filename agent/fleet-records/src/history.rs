//! The event types of the fleet's history.

use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::UnixMs;
use serde::{Deserialize, Serialize};

/// The kind of an event. When a server reads the history, it skips events whose kind it does not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[expect(missing_docs, reason = "`EventKind::title` describes the variants")]
pub enum EventKind {
    RevisionStored,
    RolloutStarted,
    StagePassed,
    RolloutPaused,
    RolloutResumed,
    RolloutHalted,
    RolloutUndone,
    RolloutComplete,
    HubRestored,
    RestoreConfirmed,
    WindowChanged,
    WindowOverridden,
    SitePolicyChanged,
    SiteFailed,
    SiteFailedLate,
    SiteRejected,
    SiteReverted,
    SiteJoined,
    SiteConverted,
    SiteApproved,
    SiteReplaced,
    SiteLabeled,
    SiteRemoved,
    DeviceRejected,
    ClientJoined,
    ClientApproved,
    ClientRemoved,
    PortForwarded,
    RepairOrdered,
    InvitationCreated,
    InvitationUsed,
    InvitationCanceled,
}

impl EventKind {
    /// A short description for people.
    pub fn title(self) -> &'static str {
        match self {
            EventKind::RevisionStored => "revision stored",
            EventKind::RolloutStarted => "rollout started",
            EventKind::StagePassed => "stage passed",
            EventKind::RolloutPaused => "rollout paused",
            EventKind::RolloutResumed => "rollout resumed",
            EventKind::RolloutHalted => "rollout halted",
            EventKind::RolloutUndone => "rollout undone",
            EventKind::RolloutComplete => "rollout complete",
            EventKind::HubRestored => "hub restored",
            EventKind::RestoreConfirmed => "restore confirmed",
            EventKind::WindowChanged => "window changed",
            EventKind::WindowOverridden => "window overridden",
            EventKind::SitePolicyChanged => "site policy changed",
            EventKind::SiteFailed => "site failed",
            EventKind::SiteFailedLate => "site failed after the rollout",
            EventKind::SiteRejected => "site rejected the revision",
            EventKind::SiteReverted => "site reverted the revision",
            EventKind::SiteJoined => "site joined",
            EventKind::SiteConverted => "datacenter converted to a site",
            EventKind::SiteApproved => "site approved",
            EventKind::SiteReplaced => "site replaced",
            EventKind::SiteLabeled => "site labeled",
            EventKind::SiteRemoved => "site removed",
            EventKind::DeviceRejected => "device rejected",
            EventKind::ClientJoined => "client agent joined",
            EventKind::ClientApproved => "client agent approved",
            EventKind::ClientRemoved => "client agent removed",
            EventKind::PortForwarded => "port forwarded",
            EventKind::RepairOrdered => "repair ordered",
            EventKind::InvitationCreated => "invitation created",
            EventKind::InvitationUsed => "invitation used",
            EventKind::InvitationCanceled => "invitation canceled",
        }
    }
}

/// A stored event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Event {
    /// When the event happened. For an event with several sites, this is the time for the first site.
    pub time_ms: UnixMs,
    /// What happened.
    pub kind: EventKind,
    /// The accessor ID of the token that caused the event: empty without ACLs, and `None` for the hub itself.
    pub accessor: Option<String>,
    /// The revision that the event is about.
    pub revision: Option<RevisionId>,
    /// The description of a fleet-wide event. It may include text that an operator or a site has supplied.
    pub text: String,
    /// The sites that the event is about, in the order in which they were added. Empty for an event about the whole
    /// fleet.
    pub sites: Vec<EventSiteEntry>,
}

/// An event can cover several sites. This is the entry for one of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct EventSiteEntry {
    /// The name of the site.
    pub name: String,
    /// When the event happened to this site.
    pub time_ms: UnixMs,
    /// The details of what happened to this site. They may include text that the site has sent.
    pub text: String,
}
