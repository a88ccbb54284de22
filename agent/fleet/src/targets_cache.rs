//! Caches the target revisions of the sites. Loading them is expensive, because it decodes the whole list of sites in
//! the active rollout.

use std::collections::VecDeque;
use std::sync::Arc;

use agent_core::state::State;
use agent_core::state::tables::Index;
use agent_fleet_records::rollout::TargetRevisions;
use parking_lot::Mutex;

/// The maximum number of entries in the cache.
///
/// The target revisions change each time sites are added to a rollout stage. Meanwhile, thousands of site connections
/// still use older snapshots of the state, and so need the older target revisions. With only one entry, they would keep
/// replacing each other's entry.
const CACHE_ENTRIES_MAX: usize = 4;

/// A cache of the sites' target revisions. Each entry holds the target revisions of all sites at one point in time,
/// identified by [`TargetRevisions::last_change_index`]. When the cache is full, the entry that was loaded first is
/// evicted.
#[derive(Default)]
pub(super) struct TargetRevisionsCache(Mutex<VecDeque<(Index, Option<Arc<TargetRevisions>>)>>);

impl TargetRevisionsCache {
    /// Returns the cached result of [`TargetRevisions::load`] for `state`, and loads it if necessary.
    pub fn get(&self, state: &State) -> Option<Arc<TargetRevisions>> {
        let mut versions = self.0.lock();
        let index = TargetRevisions::last_change_index(state);
        if let Some((_, targets)) = versions.iter().find(|(cached, _)| *cached == index) {
            return targets.clone();
        }
        if versions.len() == CACHE_ENTRIES_MAX {
            versions.pop_front();
        }
        let targets = TargetRevisions::load(state).map(Arc::new);
        versions.push_back((index, targets.clone()));
        targets
    }
}

#[cfg(test)]
mod tests {
    use agent_core::state::bundle::RevisionId;
    use agent_core::state::tables::DocumentOp;
    use agent_core::state::{Command, Proposal, Reply, apply};
    use agent_fleet_records::desired::Revision;
    use agent_fleet_records::rollout::Policy;
    use agent_fleet_rules::rollout::Sites;
    use agent_fleet_rules::rollout::operations::{StartRequest, start};

    use super::*;

    fn commit(state: &mut State, ops: Vec<DocumentOp>) {
        let index = state.index + 1;
        let proposal = Proposal { id: index.into(), now_ms: 1, command: Command::Documents(ops) };
        assert_eq!(apply(state, index, &proposal).reply, Reply::Bool(true));
    }

    fn with_stable_revision(mut state: State, revision: RevisionId) -> State {
        let documents = Revision::new(revision, Vec::new()).documents().into_iter();
        let ops = documents.map(|document| DocumentOp::Put { document: Box::new(document), cas: None });
        commit(&mut state, ops.collect());
        let base = revision - 1;
        let policy = Policy::default();
        let request = StartRequest { revision, base, stages: Vec::new(), policy, is_emergency: false };
        let ops = start(&state, &request, &Sites::new(), 0).expect("a valid rollout");
        commit(&mut state, ops);
        state
    }

    #[test]
    fn target_revisions_of_two_states_can_be_cached_at_the_same_time() {
        let older = with_stable_revision(State::default(), 1);
        let newer = with_stable_revision(older.clone(), 2);
        let cache = TargetRevisionsCache::default();

        let found = [&older, &newer, &older, &newer].map(|state| cache.get(state).unwrap());

        assert_eq!(found.each_ref().map(|targets| targets.revision("shop")), [1, 2, 1, 2]);
        assert!(Arc::ptr_eq(&found[0], &found[2]) && Arc::ptr_eq(&found[1], &found[3]));
    }
}
