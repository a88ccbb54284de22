//! Stores and reads the history.
//!
//! Events are documents of [`Collection::Setting`], because a restore keeps the settings of both the backup and the
//! running cluster, and so erases no event.
//!
//! The history has several sections, each with its own limit, so that a flood of events in one section does not evict
//! the events of other sections.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use agent_compat::sort::CompactSort;
use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_core::state::document::{OPS_MAX, TEXT_BYTES_MAX};
use agent_core::state::tables::{Collection, Document, DocumentOp, Index, UnixMs};
use agent_core::watch::Topic;
use agent_fleet_records::history::{Event, EventKind, EventSiteEntry};

use super::{Change, ChangeOrigin};

/// The maximum number of sites in one event.
pub(super) const SITES_PER_EVENT_MAX: usize = 50;

/// Similar changes to different sites are merged into one event if they happen within this time of the first change.
const EVENT_AGGREGATION_WINDOW_MS: u64 = 10 * 60 * 1000;

/// How many recent events are checked when looking for one to merge a new change into. Only events in the same
/// `HistorySection` as the change are considered.
const MERGE_CANDIDATES_MAX: usize = 4;

/// A section of the history. Each section holds one category of events, and has its own limit on the number of stored
/// events.
#[derive(Clone, Copy, PartialEq, Eq)]
struct HistorySection {
    /// The prefix of the document IDs. The rest of an ID is the event's sequence number.
    prefix: &'static str,
    events_max: usize,
}

const FLEET_WIDE_EVENTS: HistorySection = HistorySection { prefix: "fleet-history/fleet/", events_max: 500 };
const SITE_REGISTRY_EVENTS: HistorySection = HistorySection { prefix: "fleet-history/registry/", events_max: 200 };
const SITE_FAILURE_EVENTS: HistorySection = HistorySection { prefix: "fleet-history/failures/", events_max: 200 };
const PORT_FORWARD_EVENTS: HistorySection = HistorySection { prefix: "fleet-history/forwards/", events_max: 200 };
const INVITATION_EVENTS: HistorySection = HistorySection { prefix: "fleet-history/invitations/", events_max: 500 };
const SECTIONS: [HistorySection; 5] =
    [FLEET_WIDE_EVENTS, SITE_REGISTRY_EVENTS, SITE_FAILURE_EVENTS, PORT_FORWARD_EVENTS, INVITATION_EVENTS];

impl HistorySection {
    fn of(change: &Change) -> HistorySection {
        match change.kind {
            EventKind::SiteFailed | EventKind::SiteFailedLate | EventKind::SiteRejected | EventKind::SiteReverted => {
                SITE_FAILURE_EVENTS
            }
            EventKind::PortForwarded => PORT_FORWARD_EVENTS,
            EventKind::InvitationCreated | EventKind::InvitationUsed | EventKind::InvitationCanceled => {
                INVITATION_EVENTS
            }
            _ if change.site.is_some() => SITE_REGISTRY_EVENTS,
            _ => FLEET_WIDE_EVENTS,
        }
    }

    /// The section's documents with their sequence numbers, oldest first.
    fn documents(self, state: &State) -> impl Iterator<Item = (u64, &Arc<Document>)> {
        let documents = state.documents_with_id_prefix(Collection::Setting, self.prefix);
        documents.filter_map(|(sequence, document)| Some((sequence.parse().ok()?, document)))
    }

    fn last_sequence(self, state: &State) -> u64 {
        self.documents(state).last().map_or(0, |(sequence, _)| sequence)
    }
}

fn decode(document: &Document) -> Option<Event> {
    serde_json::from_str(&document.text).ok()
}

/// An event that is about to be written.
struct EventDraft {
    section: HistorySection,
    id: String,
    /// The modify index of the stored event, or zero for a new event.
    index: Index,
    event: Event,
}

impl EventDraft {
    fn new(change: &Change, origin: &ChangeOrigin, sequence: u64) -> EventDraft {
        let section = HistorySection::of(change);
        let event = Event {
            time_ms: origin.now_ms,
            kind: change.kind,
            accessor: origin.accessor.clone(),
            revision: change.revision,
            text: String::new(),
            sites: Vec::new(),
        };
        EventDraft { section, id: format!("{}{sequence:020}", section.prefix), index: 0, event }
    }

    /// Loads a stored event into which `change` can be merged. Only changes to a single site are merged, so this
    /// returns `None` if `change` concerns the whole fleet.
    ///
    /// The search goes back only as far as the latest event about the whole fleet, such as the start of a rollout.
    /// Merging into an older event would put the history out of order.
    fn load_event_to_merge_into(state: &State, change: &Change, origin: &ChangeOrigin) -> Option<EventDraft> {
        let section = HistorySection::of(change);
        let closed = FLEET_WIDE_EVENTS.last_sequence(state);
        let open: Vec<_> = section.documents(state).filter(|(sequence, _)| *sequence > closed).collect();
        let draft = |(_, document): (u64, &Arc<Document>)| {
            Some(EventDraft {
                section,
                id: document.id.clone(),
                index: document.modify_index,
                event: decode(document)?,
            })
        };
        // Search from newest to oldest. Stop at an event that already lists this site, because merging into an older
        // event would put the site's events out of order.
        let names_site =
            |draft: &EventDraft| draft.event.sites.iter().any(|site| change.site.as_ref() == Some(&site.name));
        let mut newest = open.into_iter().rev().take(MERGE_CANDIDATES_MAX).filter_map(draft);
        newest
            .find(|draft| draft.can_merge(change, origin) || names_site(draft))
            .filter(|draft| draft.can_merge(change, origin))
    }

    fn can_merge(&self, change: &Change, origin: &ChangeOrigin) -> bool {
        let event = &self.event;
        change.site.is_some()
            && (event.kind, event.revision, &event.accessor) == (change.kind, change.revision, &origin.accessor)
            && event.sites.len() < SITES_PER_EVENT_MAX
            && event.time_ms.abs_diff(origin.now_ms) < EVENT_AGGREGATION_WINDOW_MS
    }

    fn add_change(&mut self, change: Change, origin: &ChangeOrigin) {
        match change.site {
            Some(name) => self.event.sites.push(EventSiteEntry { name, time_ms: origin.now_ms, text: change.text }),
            None => self.event.text = change.text,
        }
    }

    fn to_put_op(&self) -> DocumentOp {
        let text = serde_json::to_string(&self.event).expect("strings and numbers can be serialized");
        let document = Box::new(Document::new(Collection::Setting, &self.id, text.into()));
        DocumentOp::Put { document, cas: Some(self.index) }
    }
}

fn draft_events(state: &State, changes: Vec<Change>, origin: &ChangeOrigin) -> Vec<EventDraft> {
    // Sequence numbers are based on the clock, so that events stay in order when a restore merges two histories. The
    // new events are numbered from the current time in milliseconds. If the clock was set back, they continue after the
    // last stored number instead.
    let last = SECTIONS.iter().map(|section| section.last_sequence(state)).max().unwrap_or(0);
    let first = last.saturating_add(1).max(origin.now_ms);
    let mut drafts: Vec<EventDraft> = Vec::new();
    for change in changes {
        let position = drafts.iter().position(|draft| draft.can_merge(&change, origin)).unwrap_or(drafts.len());
        if position == drafts.len() {
            let stored = EventDraft::load_event_to_merge_into(state, &change, origin);
            let stored = stored.filter(|stored| drafts.iter().all(|draft| draft.id != stored.id));
            drafts.push(
                stored.unwrap_or_else(|| EventDraft::new(&change, origin, first.saturating_add(position as u64))),
            );
        }
        drafts[position].add_change(change, origin);
    }
    drafts
}

fn written_document_size(op: &DocumentOp) -> usize {
    if let DocumentOp::Put { document, .. } = op { document.text.len() } else { 0 }
}

/// Appends to `ops` the operations that record `changes` and delete the oldest events.
///
/// A command has a size limit. History operations that do not fit are dropped, so that the command stays valid.
pub fn append_history_ops(
    state: &State,
    mut ops: Vec<DocumentOp>,
    changes: Vec<Change>,
    origin: &ChangeOrigin,
) -> Vec<DocumentOp> {
    if changes.is_empty() {
        return ops;
    }
    let drafts = draft_events(state, changes, origin);
    let deletions = SECTIONS.into_iter().flat_map(|section| {
        let added = drafts.iter().filter(|draft| draft.section == section && draft.index == 0).count();
        let surplus = (section.documents(state).count() + added).saturating_sub(section.events_max);
        section.documents(state).take(surplus).map(|(_, document)| DocumentOp::Delete {
            collection: Collection::Setting,
            id: document.id.clone(),
            cas: None,
        })
    });
    let mut bytes: usize = ops.iter().map(written_document_size).sum();
    for op in drafts.iter().map(EventDraft::to_put_op).chain(deletions) {
        if ops.len() < OPS_MAX && bytes + written_document_size(&op) <= TEXT_BYTES_MAX {
            bytes += written_document_size(&op);
            ops.push(op);
        }
    }
    ops
}

/// Filters out the `failures` that the history has already recorded since `since_ms`. Such duplicates occur because a
/// site repeats its failure in every report.
pub fn unrecorded_failures(state: &State, mut failures: Vec<Change>, since_ms: UnixMs) -> Vec<Change> {
    let stored = SITE_FAILURE_EVENTS.documents(state).filter_map(|(_, document)| decode(document));
    let recorded: BTreeSet<_> = stored
        .flat_map(|Event { kind, revision, sites, .. }| {
            let recent = sites.into_iter().filter(move |site| site.time_ms >= since_ms);
            recent.map(move |site| (kind, revision, Some(site.name)))
        })
        .collect();
    failures.retain(|change| !recorded.contains(&(change.kind, change.revision, change.site.clone())));
    failures
}

/// Selects events.
#[derive(Clone, Copy, Debug, Default)]
pub struct Filter<'a> {
    /// Selects only the events about this site, and omits the other sites from each event.
    pub site: Option<&'a str>,
    /// Only the events about this revision.
    pub revision: Option<RevisionId>,
}

/// The events that match `filter`, newest first.
pub fn events<'a>(state: &'a State, filter: Filter<'a>) -> impl Iterator<Item = Event> + 'a {
    let mut documents: Vec<_> = SECTIONS.into_iter().flat_map(|section| section.documents(state)).collect();
    documents.compact_sort_by_key(|(sequence, _)| Reverse(*sequence));
    documents.into_iter().filter_map(move |(_, document)| {
        let mut event = decode(document).filter(|event| filter.revision.is_none_or(|id| event.revision == Some(id)))?;
        event.sites.retain(|entry| filter.site.is_none_or(|site| entry.name == site));
        (filter.site.is_none() || !event.sites.is_empty()).then_some(event)
    })
}

/// The last index at which the history may have changed.
pub fn last_change_index(state: &State) -> Index {
    state.last_document_change_index(Collection::Setting)
}

/// The index at which the latest failure of a site was recorded, or zero. Changes are signaled on [`watch_topic`].
pub fn last_site_failure_index(state: &State) -> Index {
    SITE_FAILURE_EVENTS.documents(state).map(|(_, document)| document.modify_index).max().unwrap_or(0)
}

/// Returns the topic that fires when the history may have changed.
pub fn watch_topic() -> Topic {
    Topic::documents(Collection::Setting)
}
