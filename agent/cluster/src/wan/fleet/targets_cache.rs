//! Caches the target revisions of the sites. Loading them decodes every member of the rollout.

use std::collections::VecDeque;
use std::sync::Arc;

use agent_core::fleet::rollout::Targets;
use agent_core::state::State;
use agent_core::state::tables::Index;
use parking_lot::Mutex;

/// The number of cached versions of the targets. While sites are added to a rollout stage, thousands of deliveries
/// still use earlier snapshots of the state. If only one version were cached, almost every delivery would load the
/// targets again.
const VERSIONS_MAX: usize = 4;

/// The targets by [`Targets::index`], in the order in which they were loaded.
#[derive(Default)]
pub(super) struct TargetsCache(Mutex<VecDeque<(Index, Option<Arc<Targets>>)>>);

impl TargetsCache {
    /// Returns the cached result of [`Targets::load`] for `state`, and loads it if necessary.
    pub fn get(&self, state: &State) -> Option<Arc<Targets>> {
        let (mut versions, index) = (self.0.lock(), Targets::index(state));
        if let Some((_, targets)) = versions.iter().find(|(cached, _)| *cached == index) {
            return targets.clone();
        }
        if versions.len() == VERSIONS_MAX {
            versions.pop_front();
        }
        let targets = Targets::load(state).map(Arc::new);
        versions.push_back((index, targets.clone()));
        targets
    }
}

#[cfg(test)]
mod tests {
    use agent_core::fleet::desired::{Revision, RevisionId};
    use agent_core::fleet::rollout::operations::{StartRequest, start};
    use agent_core::fleet::rollout::{Policy, Sites};
    use agent_core::state::tables::DocumentOp;
    use agent_core::state::{Command, Proposal, Reply, apply};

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
        let (base, policy) = (revision - 1, Policy::default());
        let request = StartRequest { revision, base, stages: Vec::new(), policy, is_emergency: false };
        let ops = start(&state, &request, &Sites::new(), 0).expect("a valid rollout");
        commit(&mut state, ops);
        state
    }

    #[test]
    fn rollout_targets_stay_cached_when_lookups_alternate_between_two_snapshots() {
        let older = with_stable_revision(State::default(), 1);
        let newer = with_stable_revision(older.clone(), 2);
        let cache = TargetsCache::default();

        let found = [&older, &newer, &older, &newer].map(|state| cache.get(state).unwrap());

        assert_eq!(found.each_ref().map(|targets| targets.revision("shop")), [1, 2, 1, 2]);
        assert!(Arc::ptr_eq(&found[0], &found[2]) && Arc::ptr_eq(&found[1], &found[3]));
    }
}
