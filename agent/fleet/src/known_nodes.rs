//! The site leader's task that maintains the stored list of the site's nodes. The rules are in
//! [`agent_fleet_records::evidence`].

use std::time::Duration;

use agent_cluster::leader::Leader;
use agent_core::state::tables::Collection;
use agent_core::watch::Topic;
use agent_fleet_records::datacenters::DatacenterTargets;
use agent_fleet_records::evidence::ops_to_update_known_nodes;
use tokio::time::sleep;

use crate::Fleet;

/// How often the leader checks for nodes that have been gone long enough to be removed from the site's known nodes.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// The time during which changes are collected into one write.
const WRITE_BATCH_DELAY: Duration = Duration::from_millis(200);

const WRITE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Keeps the site's stored list of known nodes current.
pub(super) async fn maintain_known_nodes(fleet: &Fleet, leader: Leader) {
    let store = &fleet.context.store;
    loop {
        let records = store.watch(&[Topic::documents(Collection::Site)]);
        let nodes = store.watch(&[Topic::Nodes]);
        let now_ms = fleet.context.env.clock.wall_ms();
        let ops = store.read(|state| ops_to_update_known_nodes(state, now_ms));
        if !ops.is_empty() {
            if let Err(error) = leader.write_documents(ops).await {
                tracing::warn!(%error, "could not store the list of this site's nodes; retrying");
                sleep(WRITE_RETRY_DELAY).await;
            }
            continue;
        }
        let is_site_leader = store.read(|state| state.is_target_of_any_hub());
        tokio::select! {
            biased;
            () = records => {}
            () = nodes, if is_site_leader => sleep(WRITE_BATCH_DELAY).await,
            () = sleep(EXPIRY_CHECK_INTERVAL), if is_site_leader => {}
        }
    }
}
