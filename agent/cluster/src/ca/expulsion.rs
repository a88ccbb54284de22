//! Keeps revoked nodes out of a server's gossip pool.

use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_core::store::Store;
use agent_core::watch::Topic;

use crate::gossip::GossipHandle;

/// Passes the names of the expelled nodes to gossip whenever they change, until gossip stops.
pub async fn run(store: &Store, gossip: &GossipHandle) {
    let mut changed = store.watch(&[Collection::Revocation, Collection::Authority].map(Topic::documents));
    let mut excluded = Default::default();
    loop {
        let expelled = store.read(State::expelled_nodes);
        if expelled != excluded {
            if gossip.exclude(expelled.clone()).await.is_err() {
                return;
            }
            excluded = expelled;
        }
        (&mut changed).await;
    }
}
