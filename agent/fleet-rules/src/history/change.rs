//! A change that is about to be recorded, and its origin.

use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::UnixMs;
use agent_fleet_records::history::EventKind;
use agent_fleet_records::report::Report;

const EVENT_TEXT_BYTES_MAX: usize = 800;
const TEXT_BYTES_PER_SITE_MAX: usize = 300;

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

/// A change to record in the fleet's history. Similar changes to several sites become one `Event`.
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
