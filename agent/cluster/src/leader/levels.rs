//! Tracks the datacenter's feature level, and lets a server request a higher one.
//!
//! The rules are in [`agent_core::level`]. Only the leader raises the level. It does so in the same loop that adds
//! servers, so an older server cannot join while the level is being raised.
//!
//! A server that needs a higher level asks for it with a gossip tag, which remains visible to the next leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use agent_core::level::{BASE_LEVEL, DOCUMENT_ID, DatacenterAgents, Level};
use agent_core::state::State;
use agent_core::state::tables::{Collection, Index};
use agent_core::store::Store;
use agent_core::watch::Topic;
use arc_swap::ArcSwapOption;
use tokio::sync::Notify;

/// One server's view of the feature level, which determines the commands and messages that may be used.
pub struct FeatureLevels {
    store: Arc<Store>,
    wanted: AtomicU32,
    /// This server advertises at least this level in its gossip tags. Set by `advertise_level`.
    advertised: AtomicU32,
    wished: Notify,
    /// The level that each agent supports, as last observed. `None` until some server requests a higher level.
    view: ArcSwapOption<DatacenterAgents>,
    looked: Notify,
}

/// The error returned when some agents may not support the requested level. Nothing was written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this operation requires feature level {level}: upgrade {}", agents.join(", "))]
pub(super) struct OutdatedAgents {
    /// The requested level.
    pub level: Level,
    /// The names of the agents that do not support the level, or have not reported their version.
    pub agents: Vec<String>,
}

impl FeatureLevels {
    /// Creates a tracker that reads the datacenter's feature level from `store`.
    pub fn new(store: Arc<Store>) -> FeatureLevels {
        FeatureLevels {
            store,
            wanted: AtomicU32::new(BASE_LEVEL),
            advertised: AtomicU32::new(0),
            wished: Notify::new(),
            view: ArcSwapOption::empty(),
            looked: Notify::new(),
        }
    }

    /// The feature level as applied on this server. It never decreases.
    pub fn current_level(&self) -> Level {
        self.store.read(State::level)
    }

    /// Whether the datacenter has reached `level`. Does not wait, and takes less than 1 µs.
    pub(super) fn has_reached(&self, level: Level) -> bool {
        self.current_level() >= level
    }

    /// Requests `level`. The leader raises the datacenter to that level once all agents support it.
    fn request_level(&self, level: Level) {
        if self.wanted.fetch_max(level, Ordering::Relaxed) < level {
            // Discard the cached list of the levels that the agents support. It was collected when a lower level was
            // requested, and may be outdated by now.
            self.view.store(None);
            self.wished.notify_one();
        }
    }

    /// Raises the level that this server advertises. A server advertises a lower level while its software update is
    /// unconfirmed.
    pub fn advertise_level(&self, level: Level) {
        self.advertised.store(level, Ordering::Relaxed);
        self.wished.notify_one();
    }

    /// The level from [`FeatureLevels::advertise_level`], or zero.
    pub(crate) fn advertised_level(&self) -> Level {
        self.advertised.load(Ordering::Relaxed)
    }

    /// Requests `level` and waits until it is reached. Waits indefinitely while older agents block the level.
    async fn wait_for_level(&self, level: Level) {
        self.request_level(level);
        loop {
            let written = self.store.watch(&[Topic::document(Collection::Setting, DOCUMENT_ID)]);
            if self.has_reached(level) {
                return;
            }
            written.await;
        }
    }

    /// Requests `level` and waits until it is reached, or until an older agent is known to block it.
    ///
    /// # Errors
    /// [`OutdatedAgents`].
    pub(super) async fn try_reach_level(&self, level: Level) -> Result<(), OutdatedAgents> {
        tokio::select! {
            biased;
            () = self.wait_for_level(level) => Ok(()),
            older = self.detect_outdated_agents(level) => Err(older),
        }
    }

    async fn detect_outdated_agents(&self, level: Level) -> OutdatedAgents {
        loop {
            let mut looked = std::pin::pin!(self.looked.notified());
            // Register as a waiter before reading the agents' levels, so that no update is missed.
            looked.as_mut().enable();
            if let Some(view) = &*self.view.load() {
                let agents: Vec<String> = view.agents_below_level(level).into_iter().map(str::to_owned).collect();
                if !agents.is_empty() {
                    return OutdatedAgents { level, agents };
                }
            }
            looked.await;
        }
    }

    /// The Raft index of this server's state.
    pub(crate) fn applied_raft_index(&self) -> Index {
        self.store.read(|state| state.index)
    }

    /// The level that this server has requested and is waiting for; zero for none.
    pub(crate) fn pending_requested_level(&self) -> Level {
        let wanted = self.wanted.load(Ordering::Relaxed);
        if self.has_reached(wanted) { 0 } else { wanted }
    }

    /// Resolves when this server may have to update the feature levels in its gossip tags. That happens when the server
    /// requests a higher level, or calls `advertise_level`.
    pub(crate) async fn wait_for_level_tag_change(&self) {
        self.wished.notified().await;
    }

    /// Records the agents' current levels and wakes waiters.
    pub(crate) fn set_agent_levels(&self, view: DatacenterAgents) {
        self.view.store(Some(Arc::new(view)));
        self.looked.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use agent_core::level::{AgentFeatureLevels, raise_level_command};
    use agent_core::state::{Proposal, apply};

    use super::*;

    fn agents_with_levels(levels: &[(&str, Level)]) -> DatacenterAgents {
        let agent = |(name, level): &(&str, Level)| AgentFeatureLevels {
            id: (*name).to_owned(),
            name: (*name).to_owned(),
            is_alive: true,
            level: *level,
            wants: 0,
        };
        DatacenterAgents { agents: levels.iter().map(agent).collect(), servers: Vec::new() }
    }

    fn raise_to(store: &Store, level: Level) {
        let mut state = State::clone(&store.snapshot());
        let proposal = Proposal { id: 1, now_ms: 1, command: raise_level_command(&state, level) };
        let index = state.index + 1;
        let applied = apply(&mut state, index, &proposal);
        store.publish(state, &applied.changes);
    }

    #[tokio::test]
    async fn a_server_requests_the_base_level_until_it_is_committed() {
        let store = Arc::new(Store::new(State::default()));
        let levels = Arc::new(FeatureLevels::new(Arc::clone(&store)));
        assert_eq!((levels.pending_requested_level(), levels.has_reached(BASE_LEVEL)), (BASE_LEVEL, false));
        let waits = tokio::spawn({
            let levels = Arc::clone(&levels);
            async move { levels.try_reach_level(BASE_LEVEL).await }
        });
        levels.set_agent_levels(agents_with_levels(&[("n1", BASE_LEVEL), ("n2", BASE_LEVEL)]));
        raise_to(&store, BASE_LEVEL);
        assert_eq!(waits.await.unwrap(), Ok(()));
        assert_eq!((levels.pending_requested_level(), levels.has_reached(BASE_LEVEL)), (0, true));
    }

    #[tokio::test]
    async fn the_error_for_an_unavailable_feature_level_lists_the_outdated_agents() {
        let levels = FeatureLevels::new(Arc::new(Store::new(State::default())));
        levels.request_level(99);
        levels.set_agent_levels(agents_with_levels(&[("n1", 99), ("n2", 98), ("n3", 98)]));
        let older = levels.try_reach_level(99).await.unwrap_err();
        assert_eq!(older.to_string(), "this operation requires feature level 99: upgrade n2, n3");
        assert_eq!(levels.pending_requested_level(), 99);
    }
}
