//! Datacenters as the targets of a hub: the hub's own, and those of its federation.
//!
//! The hub stores no record of such a target. It keeps the name patterns that its revisions have used, and matches them
//! against the members of the federation. A target stores the name of the hub that it has accepted.

use std::collections::BTreeSet;

use agent_core::sites::HUB_DOCUMENT_PREFIX;
use agent_core::sites::record::{load_record, new_record, store_record_op};
use agent_core::state::State;
use agent_core::state::tables::{Collection, Document, DocumentOp, Index, UnixMs};
use agent_core::watch::Topic;
use serde::{Deserialize, Serialize};

use crate::desired::Revision;
use crate::wire::ServerInfo;

/// In [`Collection::Revision`].
const PATTERNS_DOCUMENT_ID: &str = "datacenters";

/// In [`Collection::Site`].
const HUB_DOCUMENT_ID: &str = "datacenter-hub";

/// The most patterns that a hub keeps. With more, it treats every datacenter as a target.
const PATTERNS_MAX: usize = 256;

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct AcceptedHub {
    name: String,
    since_ms: UnixMs,
}

/// Reads the records about datacenters as targets from the [`State`].
pub trait DatacenterTargets {
    /// The datacenters that a revision could select: `own`, and the members of its federation.
    fn selectable_datacenters(&self, own: &str) -> BTreeSet<String>;

    /// Those that a stored revision has ever selected. A datacenter stays a target when a later revision drops it, so
    /// that its definitions are removed however long it is away.
    fn selected_datacenters(&self, own: &str) -> BTreeSet<String>;

    /// An index that changes whenever [`DatacenterTargets::selected_datacenters`] may have. Zero if no revision has ever
    /// selected a datacenter.
    fn selected_datacenters_index(&self) -> Index;

    /// The datacenter from which this one takes its revisions without being its site. That can be this one itself.
    fn datacenter_hub(&self) -> Option<String>;

    /// Whether the [`DatacenterTargets::datacenter_hub`] has been removed from the federation.
    fn is_datacenter_hub_removed(&self) -> bool;

    /// Whether this datacenter is a site, or has a [`DatacenterTargets::datacenter_hub`].
    fn is_target_of_any_hub(&self) -> bool;

    /// Whether another primary has taken over since the last change of a rollout here. The revisions of this datacenter,
    /// `own`, are then outdated, and must not spread if it becomes the primary again.
    fn has_superseded_revisions(&self, own: &str) -> bool;
}

impl DatacenterTargets for State {
    fn selectable_datacenters(&self, own: &str) -> BTreeSet<String> {
        let members = self.datacenter_records().into_iter().filter(|(_, record)| !record.removed);
        members.map(|(name, _)| name).chain([own.to_owned()]).collect()
    }

    fn selected_datacenters(&self, own: &str) -> BTreeSet<String> {
        let patterns = stored_patterns(self);
        let mut names = self.selectable_datacenters(own);
        names.retain(|name| patterns.iter().any(|pattern| agent_compat::go::matches(pattern, name)));
        names
    }

    fn selected_datacenters_index(&self) -> Index {
        let Some(patterns) = self.document(Collection::Revision, PATTERNS_DOCUMENT_ID).value else { return 0 };
        let federation = [Collection::Setting, Collection::Authority];
        federation.map(|it| self.last_document_change_index(it)).into_iter().fold(patterns.modify_index, Index::max)
    }

    fn datacenter_hub(&self) -> Option<String> {
        let accepted = load_record::<AcceptedHub>(self, HUB_DOCUMENT_ID)?;
        // Joining a hub as a site ends the relation.
        let mut hubs = self.documents_with_id_prefix(Collection::Site, HUB_DOCUMENT_PREFIX);
        hubs.all(|(_, hub)| hub.modify_index < accepted.index).then_some(accepted.content.known.name)
    }

    fn is_datacenter_hub_removed(&self) -> bool {
        self.datacenter_hub().and_then(|hub| self.datacenter_record(&hub)).is_some_and(|record| record.removed)
    }

    fn is_target_of_any_hub(&self) -> bool {
        self.has_hub() || self.datacenter_hub().is_some()
    }

    fn has_superseded_revisions(&self, own: &str) -> bool {
        load_record::<AcceptedHub>(self, HUB_DOCUMENT_ID).is_some_and(|accepted| {
            accepted.content.known.name != own && accepted.index > self.last_document_change_index(Collection::Rollout)
        })
    }
}

/// The topics that signal a change of [`DatacenterTargets::selected_datacenters`], or of the superseded revisions.
pub fn selection_topics() -> Vec<Topic> {
    let own = [Topic::document(Collection::Revision, PATTERNS_DOCUMENT_ID), Topic::documents(Collection::Rollout)];
    own.into_iter().chain(agent_core::datacenters::topics()).collect()
}

fn stored_patterns(state: &State) -> BTreeSet<String> {
    let document = state.document(Collection::Revision, PATTERNS_DOCUMENT_ID).value;
    document.and_then(|document| serde_json::from_str(&document.text).ok()).unwrap_or_default()
}

/// Returns the operation that makes the datacenters of `revision` targets, unless they already are. It belongs in the
/// command that stores the revision.
pub fn op_to_add_selected_datacenters(state: &State, revision: &Revision) -> Option<DocumentOp> {
    let stored = stored_patterns(state);
    let mut patterns: BTreeSet<String> =
        revision.datacenter_patterns().map(str::to_owned).chain(stored.clone()).collect();
    if patterns.len() > PATTERNS_MAX || patterns.contains("*") {
        patterns = BTreeSet::from(["*".to_owned()]);
    }
    let text = serde_json::to_string(&patterns).expect("strings can be serialized");
    let document = Box::new(Document::new(Collection::Revision, PATTERNS_DOCUMENT_ID, text.into()));
    (patterns != stored).then_some(DocumentOp::Put { document, cas: None })
}

/// Returns the operation that makes `hub` the [`DatacenterTargets::datacenter_hub`], unless it already is.
pub fn op_to_accept_hub(state: &State, hub: &str, now_ms: UnixMs) -> Option<DocumentOp> {
    let mut record = load_record(state, HUB_DOCUMENT_ID).unwrap_or_else(|| new_record(AcceptedHub::default()));
    record.content.known = AcceptedHub { name: hub.to_owned(), since_ms: now_ms };
    (state.datacenter_hub().as_deref() != Some(hub)).then(|| store_record_op(HUB_DOCUMENT_ID, &record))
}

/// The JSON with which a stream between a hub and a datacenter starts. A [`SessionReply`] answers it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionRequest {
    /// The hub's leader offers a session, which lasts as long as this stream.
    Offer(SessionOffer),
    /// The target's leader opens a stream within a session. It then continues as a stream of a site connection does.
    Stream {
        /// The target.
        datacenter: String,
        /// [`SessionOffer::secret`].
        secret: u64,
    },
}

/// A hub's invitation to follow it. The target fetches everything from the named server, so a forged offer can deliver
/// nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SessionOffer {
    /// The hub's leader, as the WAN pool names it.
    pub server: String,
    /// A random number, without which no other datacenter can read the target's bundle or report in its name.
    pub secret: u64,
    /// Whether the hub has ACLs.
    pub has_acls: bool,
}

/// The response to a [`SessionRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionReply {
    /// The request is accepted.
    Accepted {
        /// The accepting server.
        server: ServerInfo,
        /// Its clock.
        wall_ms: UnixMs,
    },
    /// The request is refused.
    Refused(SessionError),
}

/// Why a hub has no session with a datacenter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum SessionError {
    #[error("it is unreachable")]
    Unreachable,
    #[error("it has no leader")]
    NoLeader,
    #[error("it is too old: upgrade all of its servers to lictor 0.12")]
    TooOld,
    #[error("this datacenter is not its primary: set primary_datacenter on its servers")]
    OtherPrimary,
    #[error("it follows another hub: see fleet.hub on its servers, and whether it is a site")]
    OtherHub,
    #[error("it has ACLs, and this datacenter has none: enable them here")]
    HubWithoutAcls,
    #[error("another primary has delivered revisions since these: run `lictor fleet apply` again")]
    Superseded,
}

#[cfg(test)]
mod tests {
    use agent_core::labels::{Labels, datacenter_labels};
    use agent_core::state::{Command, Proposal, apply};

    use super::*;
    use crate::desired::{Assignment, AssignmentTier};

    fn commit(state: &mut State, op: DocumentOp) {
        let index = state.index + 1;
        apply(state, index, &Proposal { id: index.into(), now_ms: 1, command: Command::Documents(vec![op]) });
    }

    fn by_name(pattern: &str) -> Labels {
        Labels::from([("name".into(), pattern.into())])
    }

    fn revision(pattern: &str) -> Revision {
        Revision::new(1, vec![Assignment { datacenters: by_name(pattern), ..Assignment::default() }])
    }

    #[test]
    fn only_a_datacenters_selector_selects_a_datacenter() {
        let all = Assignment { name: "north".into(), ..Assignment::default() };
        for (assignment, expected) in [
            (all.clone(), [true, false]),
            (Assignment { sites: by_name("*"), ..all.clone() }, [true, false]),
            (Assignment { tier: AssignmentTier::Site, ..all.clone() }, [true, false]),
            (Assignment { datacenters: by_name("n*"), ..all.clone() }, [false, true]),
            (Assignment { datacenters: by_name("south"), ..all.clone() }, [false, false]),
            (Assignment { sites: by_name("*"), datacenters: by_name("*"), ..all.clone() }, [true, true]),
        ] {
            let revision = Revision::new(1, vec![assignment]);
            let selects = |labels| !revision.matching_assignment_positions("north", &labels).is_empty();
            assert_eq!([Labels::new(), datacenter_labels()].map(selects), expected, "{revision:?}");
        }
    }

    #[test]
    fn a_datacenter_stays_a_target_when_a_later_revision_drops_it() {
        let mut state = State::default();
        assert_eq!(op_to_add_selected_datacenters(&state, &Revision::default()), None);
        assert_eq!(state.selected_datacenters_index(), 0);

        for (pattern, is_target) in [("south", false), ("n*", true), ("west", true)] {
            let op = op_to_add_selected_datacenters(&state, &revision(pattern)).unwrap();
            commit(&mut state, op);
            assert_eq!(state.selected_datacenters("north").contains("north"), is_target, "{pattern}");
        }
        assert_eq!(op_to_add_selected_datacenters(&state, &revision("south")), None);
    }

    #[test]
    fn revisions_are_superseded_from_another_primarys_offer_until_the_next_rollout() {
        let mut state = State::default();
        for (hub, is_superseded) in [("north", false), ("south", true)] {
            let op = op_to_accept_hub(&state, hub, 1).unwrap();
            commit(&mut state, op);
            assert_eq!((state.datacenter_hub().unwrap(), op_to_accept_hub(&state, hub, 2)), (hub.to_owned(), None));
            assert_eq!(state.has_superseded_revisions("north"), is_superseded);
        }

        let document = Box::new(Document::new(Collection::Rollout, "any", "{}".into()));
        commit(&mut state, DocumentOp::Put { document, cas: None });
        assert!(!state.has_superseded_revisions("north"));
    }
}
