//! Starts a [`Consensus`] from a disk.
//!
//! The order is: read the disk, restore the state, bootstrap if requested, and, on a single server, become leader
//! before serving. Read `build_openraft_config` before changing a default: two of openraft's defaults are unsafe here.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_core::store::{StateReadiness, Store};
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{Fatal, RaftError};
use openraft::metrics::RaftServerMetrics;
use openraft::{RaftLogReader, ReadPolicy, SnapshotPolicy};
use parking_lot::Mutex;

use crate::abstention::VotingRestrictions;
use crate::admission::{self, WriteAdmission};
use crate::compaction::CompactionMeter;
use crate::consensus::{
    Consensus, Inner, LeaderWaitBackoff, LeaderWaitTimeoutError, Raft, Server, describe_fatal_error,
};
use crate::disk::watchdog::Watchdog;
use crate::disk::{BoxFuture, Disk, LogIntegrity, Op, WriteCompletion};
use crate::election::Elections;
use crate::lease::LEASE_MAX;
use crate::links::Links;
use crate::log::LogStore;
use crate::machine::StateMachine;
use crate::members::{ChangeError, initialize};
use crate::network::{Network, Transport};
use crate::proposals::ProposalTracker;
use crate::runtime::spawn;
use crate::snapshot::{SNAPSHOT_WRITE_RETRY_DELAY, SnapshotStore};
use crate::types::{Membership, TypeConfig, is_sole_voter, raft_id};

/// The factor from the configured election timeouts to openraft's, which are only a last resort; see `election`.
const OPENRAFT_TIMEOUT_FACTOR: u32 = 50;

/// The timeout for a single voter to elect itself and apply its log. Only a hung disk exceeds it.
const SINGLE_VOTER_ELECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// How long startup keeps waiting for Raft after the disk has stopped accepting writes. This short delay lets Raft
/// finish the startup work that needs no writes, such as loading the stored membership.
const DISK_FAULT_GRACE_PERIOD: Duration = Duration::from_millis(100);

/// How often Raft is asked again to take a snapshot, for as long as a snapshot is due.
const SNAPSHOT_REQUEST_INTERVAL: Duration = Duration::from_millis(100);

/// Generates a proposal's random ID and its wall time in milliseconds since the Unix epoch.
pub type ProposalStampFn = Arc<dyn Fn() -> (u128, u64) + Send + Sync>;

/// Heartbeat and election timing on a fast network. A single server never waits for either.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTiming {
    /// The heartbeat interval.
    pub heartbeat: Duration,
    /// The minimum election timeout.
    pub election_min: Duration,
    /// The maximum election timeout, which is also the lease that this server grants a leader. At least 300 ms.
    pub election_max: Duration,
}

impl Default for RaftTiming {
    /// Timing for servers on one LAN: a new leader is elected within about a second. The agent scales these values by
    /// its Raft multiplier.
    fn default() -> Self {
        let millis = Duration::from_millis;
        RaftTiming { heartbeat: millis(100), election_min: millis(300), election_max: millis(600) }
    }
}

/// The configuration and dependencies of a Raft server.
pub struct Config {
    /// This server, which the log identifies by its node ID.
    pub server: Server,
    /// Whether to form a single-server cluster if the disk has no membership.
    pub bootstrap: bool,
    /// The heartbeat and election timing.
    pub timing: RaftTiming,
    /// How long a write or read waits for a leader (Consul's `rpc_hold_timeout`).
    pub hold_time: Duration,
    /// The log storage.
    pub disk: Arc<dyn Disk>,
    /// The transport to the other servers.
    pub transport: Arc<dyn Transport>,
    /// The store to which the state is published.
    pub store: Arc<Store>,
    /// The source of IDs and wall time for proposals.
    pub stamp: ProposalStampFn,
}

/// Why Raft did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The disk failed or contains invalid data.
    #[error("could not read the raft log: {0}")]
    Disk(io::Error),
    /// The disk belongs to another server.
    #[error(
        "the data dir belongs to node id {owner}, but this agent's node id is {id}: set -node-id={owner}, or \
         start with an empty -data-dir"
    )]
    OtherServer {
        /// The node ID of the disk's owner.
        owner: String,
        /// This server's node ID.
        id: String,
    },
    /// The settings contradict each other.
    #[error("raft settings are invalid: {0}")]
    Settings(String),
    /// Raft stopped during startup.
    #[error("raft stopped while starting: {0}")]
    Stopped(String),
}

impl From<Fatal<TypeConfig>> for StartError {
    fn from(fatal: Fatal<TypeConfig>) -> Self {
        StartError::Stopped(describe_fatal_error(&fatal))
    }
}

impl Consensus {
    /// Restores the state from the disk and starts Raft.
    ///
    /// When this returns, the server of a one-server cluster is the leader, and the store reflects its whole log. On a
    /// server with peers, the store reflects the snapshot and the entries that are known to be committed, and the
    /// [`StateReadiness`] is set accordingly.
    ///
    /// # Errors
    /// Returns a [`StartError`] if Raft cannot start. The disk is closed in that case.
    pub fn start(config: Config) -> BoxFuture<'static, Result<Consensus, StartError>> {
        Box::pin(async move {
            let disk = config.disk.clone();
            let started = start(config).await;
            if started.is_err() {
                disk.close().await;
            }
            started
        })
    }
}

async fn start(config: Config) -> Result<Consensus, StartError> {
    let Config { server, bootstrap, timing, hold_time, disk, transport, store, stamp } = config;
    let id = raft_id(&server.id);
    let (disk, watchdog) = Watchdog::attach(disk);
    let meter = Arc::new(CompactionMeter::new(disk.health()));
    let snapshots = SnapshotStore::load(disk.clone(), meter.clone()).await.map_err(StartError::Disk)?;
    let log = LogStore::load(disk.clone(), meter.clone()).await.map_err(StartError::Disk)?;
    if meter.health.fault().is_some()
        && is_sole_member_with_complete_log(&snapshots, &log, id).await.map_err(StartError::Disk)?
    {
        // The disk is not accepting writes, so this server cannot store a vote and elect itself. Until it is the
        // leader, it cannot commit entries. But it is the only member, so all its entries will be committed eventually.
        // Apply them now, so that reads see every acknowledged write in the meantime.
        log.assume_all_entries_committed();
    }
    let machine = StateMachine::new(store.clone(), snapshots.clone());
    let reached = machine.last_applied_handle();
    let lock_delays = Arc::clone(&machine.lock_delays);
    let settings = Arc::new(build_openraft_config(timing)?);
    let links = Arc::new(Links::new(id, timing));
    let network = Network { id, links: links.clone(), snapshots, transport: transport.clone() };
    let raft = Raft::build(id, settings, network, log.clone(), machine).await.map_err(|error| match error {
        RaftError::Fatal(fatal) => fatal.into(),
        RaftError::APIError(error) => StartError::Settings(error.to_string()),
    })?;

    let reached = reached.lock().clone();
    let tail = log.summarize_unapplied(reached.last_log_id).await.map_err(StartError::Disk)?;
    // The newest membership in the log applies, whether or not it is committed.
    let membership = tail.membership.unwrap_or_else(|| reached.last_membership.membership().clone());
    let abstention = initial_voting_restrictions(&*disk, &log, &membership, id, bootstrap).await;
    // Bootstrap only with a complete log. An incomplete log may lack the entries that added the other servers.
    let is_complete = !abstention.is_log_incomplete(log.newest_log_id());
    let bootstrap = bootstrap && is_complete;
    if bootstrap {
        reject_log_of_another_server(&membership, id, &server)?;
    }
    let is_new = membership.nodes().next().is_none();
    let alone = (is_complete && is_sole_member_and_voter(&membership, id)) || (is_new && bootstrap);
    let is_intact = is_complete && abstention.recovery_state.integrity == LogIntegrity::Intact;
    // The server of a one-server cluster applies its last entries only after it has elected itself. Until then its
    // state may be outdated, so it starts as `Behind`.
    store.reset_readiness(if alone {
        StateReadiness::Behind
    } else {
        initial_readiness(&store, is_intact && !tail.has_writes)
    });
    raft.runtime_config().elect(is_intact);
    if !alone || has_voted_for_another_server(&log, id).await.map_err(StartError::Disk)? {
        // This server may have granted a lease to a leader before the restart. The server has forgotten the lease, but
        // the leader may still serve reads under it, so wait for the lease to expire.
        if log.has_vote() {
            tokio::time::sleep(timing.election_max.max(LEASE_MAX)).await;
        }
    }
    raft.run();
    let mut is_waiting_to_lead = false;
    tokio::select! {
        biased;
        joined = join_or_form_cluster(&raft, is_new, alone, (&server, &stamp)) => joined?,
        fault = wait_for_disk_fault(&meter) => match is_new {
            true => return Err(StartError::Stopped(fault)),
            false => is_waiting_to_lead = alone,
        },
    }
    let alone = alone && !(is_waiting_to_lead && tail.has_writes);
    if alone {
        store.advance_readiness(StateReadiness::Ready);
    }
    let inner = Arc::new(Inner {
        raft,
        raft_id: id,
        server,
        timing,
        links,
        elections: Elections::new(tokio::time::Instant::now() + timing.election_min),
        overdue_index: AtomicU64::new(0),
        fell_behind: tokio::sync::Notify::new(),
        disk,
        transport,
        stamp,
        hold_time,
        lease_reads: Arc::default(),
        quorum_reads: Arc::default(),
        changing: tokio::sync::Mutex::default(),
        receiving: Mutex::default(),
        heard: Mutex::default(),
        proposals: ProposalTracker::default(),
        voting_restrictions: Mutex::new(abstention),
        storing: tokio::sync::Mutex::default(),
        log,
        admission: WriteAdmission::new(meter.clone()),
        leader_hint: tokio::sync::watch::Sender::default(),
        leader_term: tokio::sync::watch::Sender::default(),
        leader_lost: tokio::sync::Notify::new(),
        lock_delays,
        store,
        alone: AtomicBool::new(alone),
        has_usable_old_state: AtomicBool::new(false),
        resigned: AtomicBool::new(false),
        shut_down: AtomicBool::new(false),
    });
    spawn(crate::catch_up::run(Arc::downgrade(&inner)));
    spawn(record_leader_contact_on_role_change(Arc::downgrade(&inner), inner.raft.server_metrics()));
    spawn(run_background_tasks(Arc::downgrade(&inner), inner.raft.server_metrics(), meter, watchdog));
    spawn(crate::election::run(Arc::downgrade(&inner)));
    spawn(crate::probes::run(Arc::downgrade(&inner)));
    spawn(crate::term::run(Arc::downgrade(&inner)));
    if is_waiting_to_lead {
        spawn(elect_self_after_disk_recovers(Arc::clone(&inner)));
    }
    Ok(Consensus { inner })
}

/// Sets up the cluster membership at startup:
///
/// - A server with a stored membership waits until Raft's metrics show it.
/// - A new server forms a cluster if it is `alone`.
///
/// Afterward, a server that is `alone` elects itself.
async fn join_or_form_cluster(
    raft: &Raft,
    is_new: bool,
    alone: bool,
    (server, stamp): (&Server, &ProposalStampFn),
) -> Result<(), StartError> {
    if !is_new {
        wait_for_stored_membership(raft).await?;
    } else if alone {
        initialize(raft, std::slice::from_ref(server), stamp().0).await.map_err(initialization_error)?;
    }
    if alone { elect_single_voter(raft).await } else { Ok(()) }
}

/// Waits until the disk stops accepting writes, and returns the cause. Before returning, waits for
/// `DISK_FAULT_GRACE_PERIOD`, so that Raft can finish work that needs no writes.
async fn wait_for_disk_fault(meter: &CompactionMeter) -> String {
    let fault = meter.health.until_writes_suspended().await;
    tokio::time::sleep(DISK_FAULT_GRACE_PERIOD).await;
    fault
}

/// Waits until the disk accepts writes again, and then elects this server as leader. This server must be the only
/// voter.
async fn elect_self_after_disk_recovers(inner: Arc<Inner>) {
    let _no_membership_change = inner.changing.lock().await;
    while inner.reject_if_stopped().is_ok() {
        match elect_single_voter(&inner.raft).await {
            Ok(()) => {
                inner.store.advance_readiness(StateReadiness::Ready);
                return inner.alone.store(inner.reject_if_stopped().is_ok(), Ordering::Release);
            }
            Err(_) => tokio::time::sleep(DISK_FAULT_GRACE_PERIOD).await,
        }
    }
}

/// Whether the log is complete and names this server as the only member.
async fn is_sole_member_with_complete_log(snapshots: &SnapshotStore, log: &LogStore, id: u64) -> io::Result<bool> {
    let stored = snapshots.meta();
    let recovery_state = log.initial_recovery_state;
    let in_log = log.summarize_unapplied(stored.last_log_id).await?.membership;
    let is_complete = !VotingRestrictions::new(recovery_state, false).is_log_incomplete(log.newest_log_id())
        && (recovery_state.integrity == LogIntegrity::Intact || recovery_state.has_other_voters != Some(true));
    Ok(is_complete && is_sole_member_and_voter(in_log.as_ref().unwrap_or(stored.last_membership.membership()), id))
}

/// Returns the initial `StateReadiness` of a server that has peers. `is_applied` means that the log is intact and all
/// of its writes are applied.
fn initial_readiness(store: &Store, is_applied: bool) -> StateReadiness {
    match (is_applied, store.read(|state| state.index)) {
        (false, _) => StateReadiness::Behind,
        (true, 0) => StateReadiness::Empty,
        (true, _) => StateReadiness::Ready,
    }
}

/// Builds openraft's configuration. Settings not listed keep their defaults.
fn build_openraft_config(timing: RaftTiming) -> Result<openraft::Config, StartError> {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let settings = openraft::Config {
        cluster_name: "lictor".to_owned(),
        heartbeat_interval: millis(timing.heartbeat),
        election_timeout_min: millis(timing.election_min * OPENRAFT_TIMEOUT_FACTOR),
        election_timeout_max: millis(timing.election_max * OPENRAFT_TIMEOUT_FACTOR),
        // A server that rejoins after a partition must not depose a healthy leader.
        enable_pre_vote: Some(true),
        // Disable leader restore, so that a crashed leader needs a new election. A leader replicates entries before it
        // flushes them locally. If it resumed its term after a crash, it could write different entries at indexes that
        // followers already have, and the state machines would diverge.
        enable_leader_restore: Some(false),
        // A server with a configured node ID rejoins under that ID after losing its disk, and needs the whole log
        // again. Without this setting, the leader would continue from the server's previous position.
        allow_log_reversion: Some(true),
        // Snapshots are triggered by the log's size in bytes; see `compaction`.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: 0,
        ..openraft::Config::default()
    };
    settings.validate().map_err(|error| StartError::Settings(error.to_string()))
}

/// Determines the voting restrictions with which a server starts.
async fn initial_voting_restrictions(
    disk: &dyn Disk,
    log: &LogStore,
    membership: &Membership,
    id: u64,
    bootstrap: bool,
) -> VotingRestrictions {
    let mut recovery_state = log.initial_recovery_state;
    let is_torn = recovery_state.integrity == LogIntegrity::TornTail;
    if is_torn && membership.voter_ids().all(|voter| voter == id) {
        // The last log record was only partly written and is lost. According to the rest of the log, there are no other
        // voters.
        //
        // If that is true, no other server could supply the record, so treat the log as intact. But the lost record may
        // be the very one that added other voters, and then the log is damaged. `has_other_voters` tells the two cases
        // apart, because it is stored outside the log.
        let lost_membership = recovery_state.has_other_voters == Some(true);
        recovery_state.integrity = if lost_membership { LogIntegrity::Damaged } else { LogIntegrity::Intact };
        // Do not wait for this write to finish. The disk stores it before any later vote or entry.
        disk.submit(Op::RecoveryState(recovery_state), WriteCompletion::ignore_result()).await;
    }
    let is_empty = membership.nodes().next().is_none() && !log.has_vote();
    VotingRestrictions::new(recovery_state, is_empty && !bootstrap)
}

/// Whether this server's last vote was for another server.
///
/// This matters even if this server is now the only member. The other server may have been removed without noticing,
/// and may still act as the leader.
async fn has_voted_for_another_server(log: &LogStore, id: u64) -> io::Result<bool> {
    let vote = log.clone().read_vote().await?;
    Ok(vote.is_some_and(|vote| vote.leader_id.voted_for != id))
}

fn is_sole_member_and_voter(membership: &Membership, id: u64) -> bool {
    membership.nodes().count() == 1 && is_sole_voter(membership, id)
}

/// Rejects bootstrapping if the log belongs to another server's single-server cluster. This server could never become
/// the leader there.
///
/// Do not call this for a server that joins a cluster. While that server catches up, its log may list only the
/// cluster's first server.
fn reject_log_of_another_server(membership: &Membership, id: u64, server: &Server) -> Result<(), StartError> {
    let mut nodes = membership.nodes();
    match (nodes.next(), nodes.next()) {
        (Some((owner, node)), None) if *owner != id => {
            Err(StartError::OtherServer { owner: node.id.clone(), id: server.id.clone() })
        }
        _ => Ok(()),
    }
}

fn initialization_error(error: ChangeError) -> StartError {
    match error {
        ChangeError::Refused(why) => StartError::Settings(why),
        ChangeError::Unknown | ChangeError::NoLeader => StartError::Stopped(error.to_string()),
    }
}

/// Waits until the metrics show the stored membership. Without this wait, code that runs right after startup could find
/// no cluster ID, and report to other servers that this server has none.
async fn wait_for_stored_membership(raft: &Raft) -> Result<(), StartError> {
    let mut metrics = raft.server_metrics();
    while metrics.borrow_and_update().membership_config.membership().nodes().next().is_none() {
        metrics.changed().await.map_err(|_| StartError::Stopped("the raft task exited".to_owned()))?;
    }
    Ok(())
}

/// Elects the single voter immediately, waits until it has applied its whole log, and stops Raft's ticker.
async fn elect_single_voter(raft: &Raft) -> Result<(), StartError> {
    raft.trigger().elect(false).await?;
    let mut hold = LeaderWaitBackoff::new(SINGLE_VOTER_ELECTION_TIMEOUT);
    loop {
        match raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
            Ok(_) => break,
            Err(RaftError::Fatal(fatal)) => return Err(fatal.into()),
            Err(RaftError::APIError(error)) => {
                let why = error.to_string();
                hold.wait_before_retry().await.map_err(|LeaderWaitTimeoutError| StartError::Stopped(why))?;
            }
        }
    }
    // No other server can be elected or needs heartbeats, so an idle server can sleep.
    raft.runtime_config().tick(false);
    Ok(())
}

/// Runs the background tasks until Raft stops. Then turns off the single-voter fast path (`Inner::alone`), which would
/// otherwise keep serving reads without noticing that Raft has stopped.
async fn run_background_tasks(
    inner: Weak<Inner>,
    mut metrics: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    meter: Arc<CompactionMeter>,
    watchdog: Arc<Watchdog>,
) {
    let is_only_voter =
        || inner.upgrade().is_some_and(|inner| is_sole_voter(inner.membership().membership(), inner.raft_id));
    let finish_changes = async {
        while metrics.changed().await.is_ok() {
            finish_pending_joint_configuration(&inner, &metrics);
        }
    };
    tokio::select! {
        biased;
        () = finish_changes => {}
        () = watchdog.run(is_only_voter) => {}
        () = trigger_snapshots_when_due(&inner, &meter) => {}
        () = admission::monitor_disk(inner.clone(), meter.clone()) => {}
    }
    if let Some(inner) = inner.upgrade() {
        inner.alone.store(false, Ordering::Release);
    }
}

async fn trigger_snapshots_when_due(inner: &Weak<Inner>, meter: &CompactionMeter) {
    loop {
        meter.wait_until_due().await;
        // Repeat the request, because Raft ignores snapshot requests until it has noticed that the previous snapshot is
        // done.
        while meter.is_due() {
            let Some(inner) = inner.upgrade() else { return };
            if inner.disk_fault().is_none() && inner.raft.trigger().snapshot().await.is_err() {
                return;
            }
            drop(inner);
            let is_failing = meter.has_last_snapshot_failed() || meter.health.fault().is_some();
            tokio::time::sleep(if is_failing { SNAPSHOT_WRITE_RETRY_DELAY } else { SNAPSHOT_REQUEST_INTERVAL }).await;
        }
    }
}

/// Sets the last contact time to the current time when this server gains or loses leadership. A new leader needs this
/// because it has no acknowledgments yet. A former leader needs it because it was in contact with other servers until
/// it lost leadership.
async fn record_leader_contact_on_role_change(
    inner: Weak<Inner>,
    mut metrics: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
) {
    let mut led = false;
    while metrics.changed().await.is_ok() {
        let Some(inner) = inner.upgrade() else { return };
        let leads = metrics.borrow_watched().current_leader == Some(inner.raft_id);
        if leads != led {
            inner.record_leader_contact();
        }
        if leads {
            inner.links.record_own_leadership();
        }
        led = leads;
    }
}

/// On the leader, completes a pending joint configuration, unless a membership change is already running.
fn finish_pending_joint_configuration(
    inner: &Weak<Inner>,
    metrics: &WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
) {
    let Some(inner) = inner.upgrade() else { return };
    let is_due = {
        let metrics = metrics.borrow_watched();
        metrics.current_leader == Some(inner.raft_id)
            && metrics.membership_config.membership().get_joint_config().len() > 1
    };
    if is_due && inner.changing.try_lock().is_ok() {
        spawn(async move {
            let _one_at_a_time = inner.changing.lock().await;
            // If this fails, the next leader completes the change.
            inner.finish_joint_configuration().await.ok();
        });
    }
}
