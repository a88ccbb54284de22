//! The event types of the fleet's history.

use serde::{Deserialize, Serialize};

use crate::fleet::desired::RevisionId;
use crate::fleet::report::Report;
use crate::state::tables::UnixMs;

const EVENT_TEXT_BYTES_MAX: usize = 800;
const TEXT_BYTES_PER_SITE_MAX: usize = 300;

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
        }
    }
}

/// Who makes a change, and when.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeOrigin {
    /// The accessor ID of the operator's token, which is empty without ACLs. `None` for the hub itself.
    pub accessor: Option<String>,
    /// The time of the change, by the hub's clock.
    pub now_ms: UnixMs,
}

impl ChangeOrigin {
    /// The origin of a change that the hub makes or observes by itself.
    pub fn hub(now_ms: UnixMs) -> ChangeOrigin {
        ChangeOrigin { accessor: None, now_ms }
    }
}

/// A change to record in the fleet's history. Similar changes to several sites become one [`Event`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub(super) kind: EventKind,
    pub(super) revision: Option<RevisionId>,
    pub(super) site: Option<String>,
    pub(super) text: String,
}

impl Change {
    /// A change to the whole fleet.
    pub fn for_whole_fleet(kind: EventKind, revision: Option<RevisionId>, text: &str) -> Change {
        Change { kind, revision, site: None, text: truncated(text, EVENT_TEXT_BYTES_MAX) }
    }

    /// A change to one site.
    pub fn for_site(kind: EventKind, revision: Option<RevisionId>, site: &str, text: &str) -> Change {
        Change { kind, revision, site: Some(site.to_owned()), text: truncated(text, TEXT_BYTES_PER_SITE_MAX) }
    }

    /// Creates a `Change` for the latest revision that the site has reverted or rejected, according to `report`.
    /// Returns `None` if the report has no such revision.
    pub fn from_reported_failure(site: &str, report: &Report) -> Option<Change> {
        let (kind, revision, reason) =
            match (&report.details.reverted, &report.rejected, &report.details.earlier_revert) {
                (Some(reverted), ..) | (None, None, Some(reverted)) => {
                    (EventKind::SiteReverted, reverted.revision, &reverted.reason)
                }
                (None, Some(rejected), _) => (EventKind::SiteRejected, rejected.revision, &rejected.error),
                (None, None, None) => return None,
            };
        Some(Change::for_site(kind, Some(revision), site, reason))
    }

    /// The revision that the change is about.
    pub fn revision(&self) -> Option<RevisionId> {
        self.revision
    }
}

fn truncated(text: &str, bytes_max: usize) -> String {
    match text.len() > bytes_max {
        true => format!("{}...", &text[..text.floor_char_boundary(bytes_max)]),
        false => text.to_owned(),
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
    /// The accessor ID of the token that caused the event. See [`ChangeOrigin::accessor`].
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
