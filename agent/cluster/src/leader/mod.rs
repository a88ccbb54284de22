//! The leader's duties: registering members, expiring sessions, documents and uploads, and reaping tombstones.
//!
//! The rules are state machines in `agent_core`. One loop for each duty feeds them events and proposes their commands.
//! Like all leader-only work, the loops run in a [`LeaderScope`].

mod failed_members;
pub mod levels;
pub mod propose;
mod scope;
pub mod servers;
mod sessions;
mod unmigrated_hosts;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use agent_core::Instant;
use agent_core::leader::document_timer::DocumentExpiryTimer;
use agent_core::leader::failures::PendingFailures;
use agent_core::leader::reconcile;
use agent_core::leader::tombstone_timer::{self, TombstoneTimer};
use agent_core::leader::upload_timer::UploadTimer;
use agent_core::state::Command;
use agent_core::state::tables::Collection;
use agent_core::store::Store;
use agent_core::watch::Topic;
use agent_runtime::env::Env;
use agent_runtime::telemetry::{Counter, Metrics, Timer};
use tokio::time::sleep;

use crate::gossip::{GossipHandle, roster};

pub use scope::{Leader, LeaderScope};
pub use sessions::SessionDeadlines;

/// How often the leader reconciles the catalog with the gossip members, and schedules the tombstones of deleted keys
/// for reaping.
const RECONCILE_INTERVAL: Duration = tombstone_timer::TOMBSTONE_BATCH_INTERVAL;

/// The delay between a change to a catalog node and the next reconciliation. If the node of a live agent was removed,
/// that reconciliation restores the node and its health.
const RECONCILE_DELAY: Duration = Duration::from_secs(1);

/// How long a new leader waits before it deregisters nodes that are missing from its gossip pool. Their agents need
/// time to find the new leader.
const UNKNOWN_NODE_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// The dependencies of the leader loop.
pub struct Deps {
    /// The clock, network and random source.
    pub env: Env,
    /// The replicated state.
    pub store: Arc<Store>,
    /// The name of this agent's node.
    pub own_name: String,
    /// The datacenter.
    pub datacenter: String,
    /// The gossip pool.
    pub gossip: GossipHandle,
    /// The deadlines that renewals move.
    pub sessions: SessionDeadlines,
    /// The metrics registry.
    pub metrics: Arc<Metrics>,
}

/// Performs the leader's duties whenever this server is the leader. Runs until the future is dropped.
pub async fn run(scope: LeaderScope, deps: Deps) {
    let mut documents = DocumentExpiryTimer::new(deps.env.now(), deps.env.clock.wall_ms());
    loop {
        scope.run_for_one_term(|leader| perform_duties(&deps, leader, &mut documents)).await;
        deps.sessions.clear();
        tracing::info!("cluster leadership lost");
    }
}

async fn perform_duties(deps: &Deps, leader: Leader, documents: &mut DocumentExpiryTimer) {
    tracing::info!("cluster leadership acquired");
    deps.metrics.increment(Counter::RaftLeader);
    tokio::join!(
        reconcile_catalog(deps, &leader),
        unmigrated_hosts::probe_unmigrated_hosts(deps, &leader),
        sessions::expire_sessions(deps, &leader),
        remove_expired_records(deps, &leader, documents)
    );
}

/// Keeps the catalog in line with the gossip members.
async fn reconcile_catalog(deps: &Deps, leader: &Leader) {
    let leads_since = deps.env.now();
    let mut failures = PendingFailures::default();
    let mut nodes_changed = deps.store.watch(&[Topic::Nodes, Topic::documents(Collection::Revocation)]);
    loop {
        let now = deps.env.now();
        let roster = deps.gossip.roster();
        let reconcile = async {
            let members = roster::agents_in_datacenter(&roster, &deps.datacenter);
            let unknown = reconcile::UnknownAgents {
                pruned: failed_members::pruned_names(&deps.gossip).await,
                is_discovery_over: now.saturating_since(leads_since) >= UNKNOWN_NODE_GRACE_PERIOD,
            };
            let mut plan = reconcile::plan(&members, &deps.own_name, &unknown, &deps.store.snapshot());
            for name in failures.hold_back(now, &mut plan) {
                // An error means that the agent is shutting down.
                let _ = deps.gossip.sync_with_member(name).await;
            }
            for command in plan {
                write_or_warn(leader, command, "update the catalog from gossip").await;
                // A write can take long, and a failed agent may have returned since.
                if deps.gossip.roster().version != roster.version && deps.env.now() >= now + RECONCILE_DELAY {
                    break;
                }
            }
        };
        run_timed(deps, Timer::LeaderReconcile, reconcile).await;
        tokio::select! {
            biased;
            _ = deps.gossip.wait_for_roster_change(roster.version) => {}
            () = async { (&mut nodes_changed).await; sleep(RECONCILE_DELAY).await } => {}
            () = sleep_until(&deps.env, failures.deadline()) => {}
            () = sleep(RECONCILE_INTERVAL) => {}
        }
    }
}

/// Removes expired documents, idle plugin uploads, and the tombstones of deleted keys.
async fn remove_expired_records(deps: &Deps, leader: &Leader, documents: &mut DocumentExpiryTimer) {
    let mut tombstones = TombstoneTimer::default();
    let mut expiries_changed = deps.store.watch(&[Topic::EXPIRIES]);
    let mut uploads = UploadTimer::default();
    loop {
        let deleted = deps.store.read(|state| (!state.tombstones.is_empty()).then_some(state.indexes.kv));
        let input = deleted.map_or(tombstone_timer::Input::Tick, tombstone_timer::Input::Deleted);
        for tombstone_timer::Output::Reap(up_to) in tombstones.step(deps.env.now(), input) {
            let reap = write_or_warn(leader, Command::TombstoneReap { up_to }, "reap tombstones of deleted keys");
            run_timed(deps, Timer::LeaderReapTombstones, reap).await;
        }
        if let Some(command) = deps.store.read(|state| documents.step(deps.env.now(), deps.env.clock.wall_ms(), state))
        {
            write_or_warn(leader, command, "remove expired records").await;
        }
        for command in deps.store.read(|state| uploads.step(deps.env.now(), leader.term.is_memory_short(), state)) {
            write_or_warn(leader, command, "discard an idle plugin upload").await;
        }
        let deadline = tombstones.deadline().into_iter().chain(documents.deadline()).map(|(at, _)| at).min();
        tokio::select! {
            biased;
            () = &mut expiries_changed => {}
            () = sleep_until(&deps.env, deadline) => {}
            () = sleep(RECONCILE_INTERVAL) => {}
        }
    }
}

async fn sleep_until(env: &Env, deadline: Option<Instant>) {
    match deadline {
        Some(at) => tokio::time::sleep_until(env.to_tokio_instant(at)).await,
        None => std::future::pending().await,
    }
}

/// Awaits `duty` and records its duration.
async fn run_timed(deps: &Deps, timer: Timer, duty: impl Future<Output = ()>) {
    let started = tokio::time::Instant::now();
    duty.await;
    deps.metrics.record_duration(timer, started.elapsed().as_secs_f64() * 1000.0);
}

/// Proposes a command, and logs a failure. Each duty repeats its failed commands in its next round.
async fn write_or_warn(leader: &Leader, command: Command, what: &str) {
    if let Err(error) = leader.propose(command).await {
        tracing::warn!(error = %error, "could not {what}");
    }
}
