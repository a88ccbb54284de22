//! Starts a [`Consensus`] from a disk.
//!
//! The order is: read the disk, restore the state, bootstrap if requested, and, on a single server, become leader
//! before serving. Read `build_openraft_config` before changing a default: two of openraft's defaults are unsafe here.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_core::store::{Readiness, Store};
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{Fatal, RaftError};
use openraft::metrics::RaftServerMetrics;
use openraft::{RaftLogReader, ReadPolicy, SnapshotPolicy};
use parking_lot::Mutex;

use crate::abstention::Abstention;
use crate::admission::{self, Admission};
use crate::compaction::CompactionMeter;
use crate::consensus::{Consensus, Inner, LeaderWait, LeaderWaitTimeout, Raft, Server, describe_fatal_error};
use crate::disk::{Completion, Disk, Integrity, Op};
use crate::log::LogStore;
use crate::machine::Machine;
use crate::members::{ChangeError, initialize};
use crate::network::{Network, Transport};
use crate::proposals::Proposals;
use crate::snapshot::{SNAPSHOT_WRITE_RETRY_DELAY, SnapshotStore};
use crate::types::{Membership, TypeConfig, is_sole_voter, raft_id};

/// The timeout for transferring a whole snapshot. A retry after this timeout does not resend the chunks that have
/// already arrived.
const SNAPSHOT_TIMEOUT_MS: u64 = 600_000;

/// The timeout for a single voter to elect itself and apply its log. Only a hung disk exceeds it.
const SELF_ELECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// How long startup waits for Raft once the disk has stopped accepting writes.
const DISK_FAULT_GRACE_PERIOD: Duration = Duration::from_millis(100);

/// The interval at which the request for a snapshot is repeated while the snapshot is still due.
const SNAPSHOT_REQUEST_INTERVAL: Duration = Duration::from_millis(100);

/// Generates a proposal's random ID and its wall time in milliseconds since the Unix epoch.
pub type ProposalStampFn = Arc<dyn Fn() -> (u128, u64) + Send + Sync>;

/// Heartbeat and election timing. A single server never waits for either.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The heartbeat interval. It must exceed 4/3 of the round-trip time, including the time for a disk flush.
    pub heartbeat: Duration,
    /// The minimum election timeout.
    pub election_min: Duration,
    /// The maximum election timeout, which is also the leader's lease.
    pub election_max: Duration,
}

impl Default for Timing {
    /// Timing for servers on one LAN: a new leader is elected within about a second.
    fn default() -> Self {
        let millis = Duration::from_millis;
        Timing { heartbeat: millis(100), election_min: millis(300), election_max: millis(600) }
    }
}

/// The configuration and dependencies of a Raft server.
pub struct Config {
    /// This server, which the log identifies by its node ID.
    pub server: Server,
    /// Whether to form a single-server cluster if the disk has no membership.
    pub bootstrap: bool,
    /// The heartbeat and election timing.
    pub timing: Timing,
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
    /// When this returns, a single server is the leader and has published its whole log. A server with peers has
    /// published its snapshot and the entries it knows to be committed, and has set the [`Readiness`] accordingly.
    ///
    /// # Errors
    /// Returns a [`StartError`] if Raft cannot start. The disk is closed in that case.
    pub async fn start(config: Config) -> Result<Consensus, StartError> {
        let disk = config.disk.clone();
        let started = start(config).await;
        if started.is_err() {
            disk.close().await;
        }
        started
    }
}

async fn start(config: Config) -> Result<Consensus, StartError> {
    let Config { server, bootstrap, timing, hold_time, disk, transport, store, stamp } = config;
    let id = raft_id(&server.id);
    let meter = Arc::new(CompactionMeter::new(disk.health()));
    let snapshots = SnapshotStore::load(disk.clone(), meter.clone()).await.map_err(StartError::Disk)?;
    let log = LogStore::load(disk.clone(), meter.clone()).await.map_err(StartError::Disk)?;
    if meter.health.fault().is_some()
        && is_sole_member_with_complete_log(&snapshots, &log, id).await.map_err(StartError::Disk)?
    {
        // This server cannot elect itself while its disk is not writable. Apply the whole log now, so that reads see
        // every acknowledged write in the meantime.
        log.assume_committed();
    }
    let machine = Machine::new(store.clone(), snapshots.clone());
    let reached = machine.applied_meta();
    let settings = Arc::new(build_openraft_config(timing)?);
    let network = Network { id, snapshots, transport: transport.clone() };
    let raft = Raft::build(id, settings, network, log.clone(), machine).await?;

    let reached = reached.lock().clone();
    let tail = log.summarize_unapplied(reached.last_log_id).await.map_err(StartError::Disk)?;
    // The newest membership in the log applies, whether or not it is committed.
    let membership = tail.membership.unwrap_or_else(|| reached.last_membership.membership().clone());
    let abstention = initial_abstention(&*disk, &log, &membership, id, bootstrap).await;
    // Bootstrap only with a complete log. An incomplete log may lack the entries that added the other servers.
    let is_complete = !abstention.is_incomplete(log.newest_log_id());
    let bootstrap = bootstrap && is_complete;
    if bootstrap {
        reject_log_of_another_server(&membership, id, &server)?;
    }
    let is_new = membership.nodes().next().is_none();
    let alone = (is_complete && is_sole_member_and_voter(&membership, id)) || (is_new && bootstrap);
    let is_intact = is_complete && abstention.standing.integrity == Integrity::Intact;
    // A single server starts as `Behind`, because it applies the tail of its log only after it has elected itself.
    store.reset_readiness(if alone {
        Readiness::Behind
    } else {
        initial_readiness(&store, is_intact && !tail.has_writes)
    });
    raft.runtime_config().elect(is_intact);
    if !alone || voted_for_another(&log, id).await.map_err(StartError::Disk)? {
        // This server may have granted a lease to a leader before the restart. The server has forgotten the lease, but
        // the leader may still serve reads under it, so wait for the lease to expire.
        if log.has_vote() {
            tokio::time::sleep(timing.election_max).await;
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
        store.advance_readiness(Readiness::Ready);
    }
    let inner = Arc::new(Inner {
        raft,
        raft_id: id,
        server,
        timing,
        disk,
        transport,
        stamp,
        hold_time,
        lease_reads: Arc::default(),
        quorum_reads: Arc::default(),
        changing: tokio::sync::Mutex::default(),
        receiving: Mutex::default(),
        heard: Mutex::default(),
        proposals: Proposals::default(),
        abstention: Mutex::new(abstention),
        storing: tokio::sync::Mutex::default(),
        log,
        admission: Admission::new(meter.clone()),
        leader_hint: tokio::sync::watch::Sender::default(),
        store,
        alone: AtomicBool::new(alone),
        resigned: AtomicBool::new(false),
        shut_down: AtomicBool::new(false),
    });
    tokio::spawn(crate::catch_up::run(Arc::downgrade(&inner)));
    tokio::spawn(reset_contact_on_leadership_change(Arc::downgrade(&inner), inner.raft.server_metrics()));
    tokio::spawn(run_background_tasks(Arc::downgrade(&inner), inner.raft.server_metrics(), meter));
    if is_waiting_to_lead {
        tokio::spawn(elect_after_disk_recovers(Arc::clone(&inner)));
    }
    Ok(Consensus { inner })
}

/// Forms the cluster or waits for the stored membership, and elects this server if it is `alone`.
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

/// Waits until the disk stops accepting writes, and returns the cause. A grace period first lets Raft finish work that
/// needs no writes.
async fn wait_for_disk_fault(meter: &CompactionMeter) -> String {
    let fault = meter.health.until_suspended().await;
    tokio::time::sleep(DISK_FAULT_GRACE_PERIOD).await;
    fault
}

/// Completes a single voter's election once its disk accepts writes again.
async fn elect_after_disk_recovers(inner: Arc<Inner>) {
    let _no_membership_change = inner.changing.lock().await;
    while inner.reject_if_stopped().is_ok() {
        match elect_single_voter(&inner.raft).await {
            Ok(()) => {
                inner.store.advance_readiness(Readiness::Ready);
                return inner.alone.store(inner.reject_if_stopped().is_ok(), Ordering::Release);
            }
            Err(_) => tokio::time::sleep(DISK_FAULT_GRACE_PERIOD).await,
        }
    }
}

/// Whether the log is complete and names this server as the only member.
async fn is_sole_member_with_complete_log(snapshots: &SnapshotStore, log: &LogStore, id: u64) -> io::Result<bool> {
    let (stored, standing) = (snapshots.meta(), log.initial_standing);
    let in_log = log.summarize_unapplied(stored.last_log_id).await?.membership;
    let is_complete = !Abstention::new(standing, false).is_incomplete(log.newest_log_id())
        && (standing.integrity == Integrity::Intact || standing.has_other_voters != Some(true));
    Ok(is_complete && is_sole_member_and_voter(in_log.as_ref().unwrap_or(stored.last_membership.membership()), id))
}

/// Returns the readiness of a cluster member. `is_applied` is true if the member's log is intact and has no unapplied
/// writes.
fn initial_readiness(store: &Store, is_applied: bool) -> Readiness {
    match (is_applied, store.read(|state| state.index)) {
        (false, _) => Readiness::Behind,
        (true, 0) => Readiness::Empty,
        (true, _) => Readiness::Ready,
    }
}

/// Builds openraft's configuration. Settings not listed keep their defaults.
fn build_openraft_config(timing: Timing) -> Result<openraft::Config, StartError> {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let settings = openraft::Config {
        cluster_name: "lictor".to_owned(),
        heartbeat_interval: millis(timing.heartbeat),
        election_timeout_min: millis(timing.election_min),
        election_timeout_max: millis(timing.election_max),
        install_snapshot_timeout: SNAPSHOT_TIMEOUT_MS,
        // A server that rejoins after a partition must not depose a healthy leader.
        enable_pre_vote: Some(true),
        quorum_loss_probe_interval: Some(2 * millis(timing.election_max) + 100),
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
async fn initial_abstention(
    disk: &dyn Disk,
    log: &LogStore,
    membership: &Membership,
    id: u64,
    bootstrap: bool,
) -> Abstention {
    let mut standing = log.initial_standing;
    let is_torn = standing.integrity == Integrity::TornTail;
    if is_torn && membership.voter_ids().all(|voter| voter == id) {
        // A sole voter has no peer from which to recover the torn record, so its log counts as intact. However, if the
        // role state shows that there are other voters, then the torn record contained the membership that listed those
        // voters. In that case the log counts as damaged.
        let lost_membership = standing.has_other_voters == Some(true);
        standing.integrity = if lost_membership { Integrity::Damaged } else { Integrity::Intact };
        // There is no need to wait for this write, because the disk stores the role state before any later vote or
        // entry.
        disk.submit(Op::Standing(standing), Completion::detached()).await;
    }
    let is_empty = membership.nodes().next().is_none() && !log.has_vote();
    Abstention::new(standing, is_empty && !bootstrap)
}

/// Whether this server's last vote was for another server. Such a vote means that this server, even if it is the sole
/// member, may have belonged to a larger cluster. A former member of that cluster may be unaware of its own removal.
async fn voted_for_another(log: &LogStore, id: u64) -> io::Result<bool> {
    let vote = log.clone().read_vote().await?;
    Ok(vote.is_some_and(|vote| vote.leader_id.voted_for != id))
}

fn is_sole_member_and_voter(membership: &Membership, id: u64) -> bool {
    membership.nodes().count() == 1 && is_sole_voter(membership, id)
}

/// Rejects bootstrapping if the log belongs to another single-server cluster, where this server could never become the
/// leader. A joining server is exempt, because its log may start with another server's first entries.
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
    let mut hold = LeaderWait::new(SELF_ELECTION_TIMEOUT);
    loop {
        match raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
            Ok(_) => break,
            Err(RaftError::Fatal(fatal)) => return Err(fatal.into()),
            Err(RaftError::APIError(error)) => {
                let why = error.to_string();
                hold.wait_before_retry().await.map_err(|LeaderWaitTimeout| StartError::Stopped(why))?;
            }
        }
    }
    // No other server can be elected or needs heartbeats, so an idle server can sleep.
    raft.runtime_config().tick(false);
    Ok(())
}

/// Runs the background tasks until Raft stops, then disables the read fast path.
async fn run_background_tasks(
    inner: Weak<Inner>,
    mut metrics: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    meter: Arc<CompactionMeter>,
) {
    let finish_changes = async {
        while metrics.changed().await.is_ok() {
            finish_pending_joint_configuration(&inner, &metrics);
        }
    };
    tokio::select! {
        biased;
        () = finish_changes => {}
        () = request_snapshots(&inner, &meter) => {}
        () = admission::monitor_disk(inner.clone(), meter.clone()) => {}
    }
    if let Some(inner) = inner.upgrade() {
        inner.alone.store(false, Ordering::Release);
    }
}

async fn request_snapshots(inner: &Weak<Inner>, meter: &CompactionMeter) {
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
async fn reset_contact_on_leadership_change(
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
        tokio::spawn(async move {
            let _one_at_a_time = inner.changing.lock().await;
            // If this fails, the next leader completes the change.
            inner.finish_joint_configuration().await.ok();
        });
    }
}
