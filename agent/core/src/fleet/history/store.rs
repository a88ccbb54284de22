//! Stores and reads the history.
//!
//! Events are documents of [`Collection::Setting`], for two reasons. First, version 0.7 reads that collection only by
//! ID, so it never sees the events. Second, a restore keeps the settings of both the backup and the running cluster, so
//! a restore erases no event.
//!
//! The history has several sections, each with its own limit, so that a flood of events in one section does not evict
//! the events of other sections.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use super::event::{Change, Event, EventKind, Origin, SiteEntry};
use crate::fleet::desired::RevisionId;
use crate::state::State;
use crate::state::document::{OPS_MAX, TEXT_BYTES_MAX};
use crate::state::tables::{Collection, Document, DocumentOp, Index, UnixMs};
use crate::watch::Topic;

/// The maximum number of sites in one event.
pub(super) const SITES_PER_EVENT_MAX: usize = 50;

/// The time during which further sites can be added to an event.
const AGGREGATION_WINDOW_MS: u64 = 10 * 60 * 1000;

/// How many of a section's newest events can still receive more sites.
const OPEN_EVENTS_MAX: usize = 4;

/// A part of the history.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Section {
    /// The prefix of the document IDs. The rest of an ID is the event's sequence number.
    prefix: &'static str,
    events_max: usize,
}

const FLEET: Section = Section { prefix: "fleet-history/fleet/", events_max: 500 };
const REGISTRY: Section = Section { prefix: "fleet-history/registry/", events_max: 200 };
const FAILURES: Section = Section { prefix: "fleet-history/failures/", events_max: 200 };
const FORWARDS: Section = Section { prefix: "fleet-history/forwards/", events_max: 200 };
const SECTIONS: [Section; 4] = [FLEET, REGISTRY, FAILURES, FORWARDS];

impl Section {
    fn of(change: &Change) -> Section {
        match change.kind {
            EventKind::SiteFailed | EventKind::SiteFailedLate | EventKind::SiteRejected | EventKind::SiteReverted => {
                FAILURES
            }
            EventKind::PortForwarded => FORWARDS,
            _ if change.site.is_some() => REGISTRY,
            _ => FLEET,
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
struct Draft {
    section: Section,
    id: String,
    /// The modify index of the stored event, or zero for a new event.
    index: Index,
    event: Event,
}

impl Draft {
    fn new(change: &Change, origin: &Origin, sequence: u64) -> Draft {
        let section = Section::of(change);
        let event = Event {
            time_ms: origin.now_ms,
            kind: change.kind,
            accessor: origin.accessor.clone(),
            revision: change.revision,
            text: String::new(),
            sites: Vec::new(),
        };
        Draft { section, id: format!("{}{sequence:020}", section.prefix), index: 0, event }
    }

    /// Returns a stored event to which the site in `change` can be added. Only events newer than the last fleet-wide
    /// event are considered, so that the history stays in order.
    fn reopen(state: &State, change: &Change, origin: &Origin) -> Option<Draft> {
        let (section, closed) = (Section::of(change), FLEET.last_sequence(state));
        let open: Vec<_> = section.documents(state).filter(|(sequence, _)| *sequence > closed).collect();
        let draft = |(_, document): (u64, &Arc<Document>)| {
            Some(Draft { section, id: document.id.clone(), index: document.modify_index, event: decode(document)? })
        };
        // Search from newest to oldest, but not past an event that already names this site, so that the events of each
        // site stay in order.
        let names_site = |draft: &Draft| draft.event.sites.iter().any(|site| change.site.as_ref() == Some(&site.name));
        let mut newest = open.into_iter().rev().take(OPEN_EVENTS_MAX).filter_map(draft);
        newest
            .find(|draft| draft.accepts(change, origin) || names_site(draft))
            .filter(|draft| draft.accepts(change, origin))
    }

    fn accepts(&self, change: &Change, origin: &Origin) -> bool {
        let event = &self.event;
        change.site.is_some()
            && (event.kind, event.revision, &event.accessor) == (change.kind, change.revision, &origin.accessor)
            && event.sites.len() < SITES_PER_EVENT_MAX
            && event.time_ms.abs_diff(origin.now_ms) < AGGREGATION_WINDOW_MS
    }

    fn add(&mut self, change: Change, origin: &Origin) {
        match change.site {
            Some(name) => self.event.sites.push(SiteEntry { name, time_ms: origin.now_ms, text: change.text }),
            None => self.event.text = change.text,
        }
    }

    fn put_op(&self) -> DocumentOp {
        let text = serde_json::to_string(&self.event).expect("strings and numbers can be serialized");
        let document = Box::new(Document::new(Collection::Setting, &self.id, text.into()));
        DocumentOp::Put { document, cas: Some(self.index) }
    }
}

fn drafts_for(state: &State, changes: Vec<Change>, origin: &Origin) -> Vec<Draft> {
    // Sequence numbers are based on the clock, so that after a restore the events from the backup and from the running
    // cluster sort in time order. The numbers keep increasing even if the clock is set back.
    let last = SECTIONS.iter().map(|section| section.last_sequence(state)).max().unwrap_or(0);
    let first = last.saturating_add(1).max(origin.now_ms);
    let mut drafts: Vec<Draft> = Vec::new();
    for change in changes {
        let position = drafts.iter().position(|draft| draft.accepts(&change, origin)).unwrap_or(drafts.len());
        if position == drafts.len() {
            let stored = Draft::reopen(state, &change, origin);
            let stored = stored.filter(|stored| drafts.iter().all(|draft| draft.id != stored.id));
            drafts.push(stored.unwrap_or_else(|| Draft::new(&change, origin, first.saturating_add(position as u64))));
        }
        drafts[position].add(change, origin);
    }
    drafts
}

fn text_bytes(op: &DocumentOp) -> usize {
    if let DocumentOp::Put { document, .. } = op { document.text.len() } else { 0 }
}

/// Adds operations to `ops` that record `changes` and delete the oldest events. The history must never make a command
/// invalid, so operations that exceed the limits of a command are omitted.
pub fn append(state: &State, mut ops: Vec<DocumentOp>, changes: Vec<Change>, origin: &Origin) -> Vec<DocumentOp> {
    if changes.is_empty() {
        return ops;
    }
    let drafts = drafts_for(state, changes, origin);
    let deletions = SECTIONS.into_iter().flat_map(|section| {
        let added = drafts.iter().filter(|draft| draft.section == section && draft.index == 0).count();
        let surplus = (section.documents(state).count() + added).saturating_sub(section.events_max);
        section.documents(state).take(surplus).map(|(_, document)| DocumentOp::Delete {
            collection: Collection::Setting,
            id: document.id.clone(),
            cas: None,
        })
    });
    let mut bytes: usize = ops.iter().map(text_bytes).sum();
    for op in drafts.iter().map(Draft::put_op).chain(deletions) {
        if ops.len() < OPS_MAX && bytes + text_bytes(&op) <= TEXT_BYTES_MAX {
            bytes += text_bytes(&op);
            ops.push(op);
        }
    }
    ops
}

/// Filters out the `failures` that the history has already recorded since `since_ms`. Such duplicates occur because a
/// site repeats its failure in every report.
pub fn unrecorded(state: &State, mut failures: Vec<Change>, since_ms: UnixMs) -> Vec<Change> {
    let stored = FAILURES.documents(state).filter_map(|(_, document)| decode(document));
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
    documents.sort_by_key(|(sequence, _)| Reverse(*sequence));
    documents.into_iter().filter_map(move |(_, document)| {
        let mut event = decode(document).filter(|event| filter.revision.is_none_or(|id| event.revision == Some(id)))?;
        event.sites.retain(|entry| filter.site.is_none_or(|site| entry.name == site));
        (filter.site.is_none() || !event.sites.is_empty()).then_some(event)
    })
}

/// The last index at which the history may have changed.
pub fn index(state: &State) -> Index {
    state.documents_change_index(Collection::Setting)
}

/// The index at which the latest failure of a site was recorded, or zero. Changes are signaled on [`topic`].
pub fn latest_failure_index(state: &State) -> Index {
    FAILURES.documents(state).map(|(_, document)| document.modify_index).max().unwrap_or(0)
}

/// Returns the topic that fires when the history may have changed.
pub fn topic() -> Topic {
    Topic::documents(Collection::Setting)
}
