//! The leader's duties: registering members, expiring sessions and documents, and reaping tombstones.
//!
//! The rules are state machines in `agent_core`. This loop feeds them events and proposes their commands. On a follower
//! it only waits for leadership.

pub mod levels;
pub mod propose;
pub mod servers;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use agent_core::Instant;
use agent_core::leader::document_timer::{self, DocumentExpiryTimer};
use agent_core::leader::reconcile;
use agent_core::leader::session_timer::{self, SessionLease, SessionTimer};
use agent_core::leader::tombstone_timer::{self, TombstoneTimer};
use agent_core::state::Command;
use agent_core::state::tables::{Collection, Session, SessionId};
use agent_core::store::Store;
use agent_core::watch::Topic;
use agent_raft::{Consensus, Leadership, ReadMode};
use agent_runtime::env::Env;
use agent_runtime::telemetry::{Counter, Metrics, Timer};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use tokio::sync::mpsc;

use crate::gossip::{GossipHandle, roster};
use crate::leader::levels::FeatureLevels;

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
    /// The Raft handle for changing the state.
    pub consensus: Consensus,
    /// The datacenter's feature level.
    pub levels: Arc<FeatureLevels>,
    /// The name of this agent's node.
    pub own_name: String,
    /// The datacenter.
    pub datacenter: String,
    /// The gossip pool.
    pub gossip: GossipHandle,
    /// The channel that receives the IDs of the sessions that clients have renewed.
    pub renewed: mpsc::Receiver<SessionId>,
    /// The metrics registry.
    pub metrics: Arc<Metrics>,
}

/// An event that wakes the loop.
enum Event {
    Stop,
    Leadership(Leadership),
    Renewed(SessionId),
    SessionsChanged,
    ExpiriesChanged,
    Due,
    MembersChanged,
    NodesChanged,
    Look,
}

/// Runs the leader loop until `stop` resolves. The loop performs the leader's duties whenever this server is the
/// leader.
pub async fn run(mut deps: Deps, stop: impl Future<Output = ()>) {
    let mut duties = LeaderDuties::default();
    let mut seen = deps.consensus.leadership();
    let mut sessions_changed = deps.store.watch(&[Topic::SESSIONS]);
    let mut nodes_changed = deps.store.watch(&[Topic::Nodes, Topic::documents(Collection::Revocation)]);
    let mut expiries_changed = deps.store.watch(&[Topic::EXPIRIES]);
    let mut looks_soon = false;
    let mut look = tokio::time::interval(RECONCILE_INTERVAL);
    look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut stop = std::pin::pin!(stop);
    if seen.is_self {
        log_new_leader(&seen);
        duties.on_leadership_acquired(&deps).await;
    }
    loop {
        let deadlines = [duties.sessions.deadline(), duties.tombstones.deadline(), duties.documents.deadline()];
        let deadline = deadlines.into_iter().flatten().min();
        let due = async {
            match deadline {
                Some((at, _)) => tokio::time::sleep_until(deps.env.to_tokio_instant(at)).await,
                None => std::future::pending().await,
            }
        };
        let event = tokio::select! {
            biased;
            () = &mut stop => Event::Stop,
            leadership = deps.consensus.wait_for_leadership_change(&seen) => Event::Leadership(leadership),
            Some(id) = deps.renewed.recv() => Event::Renewed(id),
            () = &mut sessions_changed => Event::SessionsChanged,
            () = &mut expiries_changed, if seen.is_self => Event::ExpiriesChanged,
            () = due => Event::Due,
            _ = deps.gossip.wait_for_roster_change(duties.members), if seen.is_self => Event::MembersChanged,
            _ = look.tick(), if seen.is_self => Event::Look,
            () = &mut nodes_changed, if seen.is_self && !looks_soon => Event::NodesChanged,
        };
        match event {
            Event::Stop => return,
            Event::Leadership(now) => {
                log_new_leader(&now);
                match (seen.is_self, now.is_self) {
                    (false, true) => duties.on_leadership_acquired(&deps).await,
                    (true, false) => duties.on_leadership_lost(&deps),
                    (true, true) | (false, false) => {}
                }
                seen = now;
            }
            Event::Renewed(id) => duties.step_session_timer(&deps, session_timer::Input::Renewed(id)).await,
            Event::SessionsChanged => duties.sync_session_timer(&deps).await,
            Event::ExpiriesChanged => duties.expire_documents(&deps).await,
            Event::Due => duties.tick_timers(&deps).await,
            Event::NodesChanged => {
                looks_soon = true;
                look.reset_after(RECONCILE_DELAY);
            }
            Event::MembersChanged => run_timed(&deps, Timer::LeaderReconcile, duties.reconcile_catalog(&deps)).await,
            Event::Look => {
                looks_soon = false;
                run_timed(&deps, Timer::LeaderReconcile, duties.reconcile_catalog(&deps)).await;
            }
        }
    }
}

fn log_new_leader(leadership: &Leadership) {
    if let Some(leader) = &leadership.leader {
        tracing::info!(payload = %leader.node, "New leader elected");
    }
}

/// The state machines that a leader runs.
#[derive(Default)]
struct LeaderDuties {
    sessions: SessionTimer,
    tombstones: TombstoneTimer,
    documents: DocumentExpiryTimer,
    /// The sessions that the session timer tracks. This field holds only the sessions, because a snapshot of the whole
    /// state would keep deleted keys in memory.
    known: OrdMap<SessionId, Arc<Session>>,
    /// The version of the gossip member list that the last reconciliation used.
    members: u64,
    /// When this server became the leader.
    leads_since: Instant,
}

impl LeaderDuties {
    async fn on_leadership_acquired(&mut self, deps: &Deps) {
        tracing::info!("cluster leadership acquired");
        deps.metrics.increment(Counter::RaftLeader);
        self.leads_since = deps.env.now();
        self.known = deps.store.read(|state| state.sessions.clone());
        let leases = self.known.values().map(|session| SessionLease::of(session)).collect();
        self.step_session_timer(deps, session_timer::Input::BecameLeader(leases)).await;
        // Wait until the previous leader's last writes are applied. One of those writes may record the failure of a
        // node that has since recovered. Without the wait, the node would stay marked as failed until the next periodic
        // reconciliation.
        if let Err(error) = deps.consensus.barrier(ReadMode::Lease).await {
            tracing::debug!(%error, "reconciling the catalog before all earlier writes are applied");
        }
        run_timed(deps, Timer::LeaderReconcile, self.reconcile_catalog(deps)).await;
    }

    fn on_leadership_lost(&mut self, deps: &Deps) {
        tracing::info!("cluster leadership lost");
        let now = deps.env.now();
        // The state machines produce no output when leadership is lost.
        drop(self.sessions.step(now, session_timer::Input::LostLeadership));
        drop(self.tombstones.step(now, tombstone_timer::Input::LostLeadership));
        drop(self.documents.step(now, document_timer::Input::LostLeadership));
    }

    /// Notifies the session timer of the sessions that were created or destroyed since the last call. The cost depends
    /// on the number of changed sessions, not on the total.
    async fn sync_session_timer(&mut self, deps: &Deps) {
        let now = deps.store.read(|state| state.sessions.clone());
        let inputs: Vec<session_timer::Input> = self
            .known
            .diff(&now)
            .filter_map(|change| match change {
                DiffItem::Add(_, session) => Some(session_timer::Input::SessionSeen(SessionLease::of(session))),
                DiffItem::Remove(id, _) => Some(session_timer::Input::Gone(id.clone())),
                DiffItem::Update { .. } => None,
            })
            .collect();
        self.known = now;
        for input in inputs {
            self.step_session_timer(deps, input).await;
        }
    }

    async fn tick_timers(&mut self, deps: &Deps) {
        self.step_session_timer(deps, session_timer::Input::Tick).await;
        self.step_tombstone_timer(deps, tombstone_timer::Input::Tick).await;
        self.expire_documents(deps).await;
    }

    async fn reconcile_catalog(&mut self, deps: &Deps) {
        let state = deps.store.snapshot();
        if !state.tombstones.is_empty() {
            self.step_tombstone_timer(deps, tombstone_timer::Input::Deleted(state.indexes.kv)).await;
        }
        let roster = deps.gossip.roster();
        self.members = roster.version;
        let members = roster::agents_in_datacenter(&roster, &deps.datacenter);
        let forget_unknown = deps.env.now().saturating_since(self.leads_since) >= UNKNOWN_NODE_GRACE_PERIOD;
        for command in reconcile::plan(&members, &deps.own_name, forget_unknown, &state) {
            propose(deps, command, "update the catalog from gossip").await;
        }
        self.expire_documents(deps).await;
    }

    async fn step_session_timer(&mut self, deps: &Deps, input: session_timer::Input) {
        for output in self.sessions.step(deps.env.now(), input) {
            match output {
                session_timer::Output::Expire(id) => {
                    tracing::debug!(session = %id, "Session TTL expired");
                    let command = Command::SessionDestroy { id };
                    run_timed(deps, Timer::SessionInvalidate, propose(deps, command, "invalidate an expired session"))
                        .await;
                }
            }
        }
    }

    async fn step_tombstone_timer(&mut self, deps: &Deps, input: tombstone_timer::Input) {
        for output in self.tombstones.step(deps.env.now(), input) {
            match output {
                tombstone_timer::Output::Reap(up_to) => {
                    let command = Command::TombstoneReap { up_to };
                    run_timed(
                        deps,
                        Timer::LeaderReapTombstones,
                        propose(deps, command, "reap tombstones of deleted keys"),
                    )
                    .await;
                }
            }
        }
    }

    async fn expire_documents(&mut self, deps: &Deps) {
        let (now, wall_ms) = (deps.env.now(), deps.env.clock.wall_ms());
        let due =
            deps.store.read(|state| self.documents.step(now, document_timer::Input::BecameLeader(state, wall_ms)));
        if let Some(document_timer::Output::Expire(command)) = due {
            propose(deps, command, "remove expired records").await;
        }
    }
}

/// Awaits `duty` and records its duration.
async fn run_timed(deps: &Deps, timer: Timer, duty: impl Future<Output = ()>) {
    let started = tokio::time::Instant::now();
    duty.await;
    deps.metrics.record_duration(timer, started.elapsed().as_secs_f64() * 1000.0);
}

/// Proposes a command, and logs a failure. The session timer retries its own failed commands soon. Other failed
/// commands are retried at the next reconciliation.
pub async fn propose(deps: &Deps, command: Command, what: &str) {
    if let Err(error) = propose::propose(&deps.consensus, &deps.levels, &deps.metrics, command).await {
        tracing::warn!(error = %error, "could not {what}");
    }
}
