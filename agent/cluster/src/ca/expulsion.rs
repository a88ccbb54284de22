//! Keeps revoked nodes out of a server's gossip pool.

use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_core::store::Store;
use agent_core::watch::Topic;

use crate::gossip::GossipHandle;

/// Keeps gossip's list of excluded nodes equal to `State::expelled_nodes`: the revoked nodes that must stay out of the
/// pool. Runs until the gossip task stops.
pub async fn exclude_revoked_nodes_from_gossip(store: &Store, gossip: &GossipHandle) {
    let mut changed = store.watch(&[Collection::Revocation, Collection::Authority].map(Topic::documents));
    let mut excluded = Default::default();
    loop {
        let expelled = store.read(State::expelled_nodes);
        if expelled != excluded {
            if gossip.set_excluded_members(expelled.clone()).await.is_err() {
                return;
            }
            excluded = expelled;
        }
        (&mut changed).await;
    }
}
