//! Makes failed members leave if nobody expects them back soon: client agents with `advertise_reconnect_timeout`, and
//! the servers that a repair has left behind. Records the members that an operator has pruned.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_compat::duration;
use agent_core::ca::node_keys::prune_node_op;
use agent_gossip::{Member, Status};
use tokio::time::{Instant, sleep_until};

use super::Leader;
use super::servers::Deps;
use crate::gossip::GossipHandle;

/// Runs on the leader until the future is dropped.
pub(super) async fn run(deps: &Deps, leader: Leader) {
    let mut deadlines = BTreeMap::new();
    loop {
        let roster = deps.gossip.roster();
        let now = Instant::now();
        record_pruned_members(deps, &leader).await;
        let failed = roster.members.iter().filter(|member| member.status == Status::Failed);
        let expiring = failed.filter_map(|member| {
            let name = member.profile.name.to_string();
            let deadline = now.checked_add(failed_time_max(deps, member)?)?;
            Some((name.clone(), deadlines.get(&name).copied().unwrap_or(deadline)))
        });
        deadlines = expiring.collect();
        for (name, deadline) in &deadlines {
            if *deadline <= now && deps.gossip.force_leave(name, false).await.is_err() {
                return;
            }
        }
        let next = deadlines.values().copied().filter(|deadline| *deadline > now).min();
        tokio::select! {
            biased;
            _ = deps.gossip.wait_for_roster_change(roster.version) => {}
            () = sleep_until(next.unwrap_or(now)), if next.is_some() => {}
        }
    }
}

/// The members that were pruned recently, and have not joined again.
pub(super) async fn pruned_names(pool: &GossipHandle) -> Vec<String> {
    let pruned = pool.inspect(|gossip| {
        let names = gossip.pruned_members().map(|member| member.name.to_string());
        names.filter(|name| gossip.member(name).is_none()).collect()
    });
    pruned.await.unwrap_or_default()
}

/// If the write fails, the next change of the roster repeats it.
async fn record_pruned_members(deps: &Deps, leader: &Leader) {
    for name in pruned_names(&deps.gossip).await {
        if let Some(op) = deps.store.read(|state| prune_node_op(state, &name))
            && let Err(error) = leader.write_documents(vec![op]).await
        {
            return tracing::debug!(node = name, %error, "could not record that a node was pruned");
        }
    }
}

fn failed_time_max(deps: &Deps, member: &Member) -> Option<Duration> {
    let tags = &member.profile.tags;
    if tags.get("role").is_some_and(|role| role == "consul") {
        let is_in_raft = deps.consensus.servers().iter().any(|server| *server.node == *member.profile.name);
        return (!is_in_raft && !deps.identity.retires.is_empty()).then_some(Duration::ZERO);
    }
    u64::try_from(duration::parse(tags.get("rc_tm")?).ok()?).ok().filter(|time| *time > 0).map(Duration::from_nanos)
}
