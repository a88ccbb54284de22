//! Runs several servers in one process, over a direct-call transport that can be partitioned.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, Weak};

use agent_core::state::command::{KvOp, KvWrite};
use agent_core::state::{Command, State};
use agent_core::store::Store;

use openraft::raft::AppendEntriesRequest;

use super::*;
use crate::consensus::{ReadMode, WriteError};
use crate::disk::memory::MemoryDisk;
use crate::network::{ResponseFuture, Transport, TransportError};
use crate::start::{Config, RaftTiming};
use crate::types::TypeConfig;
use crate::wire::{Envelope, RpcRejection, WIRE_VERSION, encode_with_envelope};

mod sick_leader;
mod slow_links;

/// The test network: the reachable servers, injected faults, and message counts by kind.
#[derive(Default)]
struct TestNetwork {
    servers: Mutex<BTreeMap<String, Weak<Inner>>>,
    cut: Mutex<BTreeSet<String>>,
    frozen: Mutex<BTreeSet<String>>,
    /// The new addresses of servers that have moved.
    moved: Mutex<BTreeMap<String, SocketAddr>>,
    /// Whether the other servers know the addresses in `moved`.
    knows_new_addresses: AtomicBool,
    /// Whether to drop appends while still delivering heartbeats.
    loses_entries: AtomicBool,
    /// The additional delay of every message.
    delay_ms: AtomicU64,
    /// The further delay of entries.
    entry_delay_ms: AtomicU64,
    /// The further delay of the messages from or to one server.
    server_delay_ms: Mutex<(String, u64)>,
    /// The server whose entries are dropped, while its heartbeats are delivered.
    black_hole: Mutex<String>,
    /// The servers whose timing is not the default.
    timings: Mutex<BTreeMap<&'static str, RaftTiming>>,
    sent: Mutex<BTreeMap<Rpc, u64>>,
}

struct TestTransport {
    from: String,
    wires: Arc<TestNetwork>,
}

impl Transport for TestTransport {
    fn call<'a>(&'a self, target: &'a Server, rpc: Rpc, body: Vec<u8>) -> ResponseFuture<'a> {
        Box::pin(async move {
            *self.wires.sent.lock().unwrap().entry(rpc).or_default() += 1;
            let server = self.wires.servers.lock().unwrap().get(&target.id).and_then(Weak::upgrade);
            let is_cut = self.wires.cut.lock().unwrap().iter().any(|cut| *cut == self.from || *cut == target.id);
            let is_black_holed = *self.wires.black_hole.lock().unwrap() == self.from;
            let is_lost = rpc == Rpc::Append && (self.wires.loses_entries.load(Ordering::Relaxed) || is_black_holed);
            let is_frozen =
                self.wires.frozen.lock().unwrap().iter().any(|frozen| *frozen == self.from || *frozen == target.id);
            if is_frozen {
                std::future::pending::<()>().await;
            }
            let is_there = self.wires.address_of(&target.id).is_none_or(|address| address == target.address);
            let Some(inner) = server.filter(|_| is_there && !is_cut && !is_lost) else {
                return Err(TransportError::Unreachable(target.id.clone()));
            };
            let (slow, slow_ms) = self.wires.server_delay_ms.lock().unwrap().clone();
            let delay_ms = 1 + self.wires.delay_ms.load(Ordering::Relaxed);
            let delay_ms = delay_ms + if slow == self.from || slow == target.id { slow_ms } else { 0 };
            let entry_ms = if rpc == Rpc::Append { self.wires.entry_delay_ms.load(Ordering::Relaxed) } else { 0 };
            tokio::time::sleep(Duration::from_millis(delay_ms + entry_ms)).await;
            Ok(Consensus { inner }.handle(rpc, &body).await?)
        })
    }

    fn address_of(&self, node_id: &str) -> Option<SocketAddr> {
        self.wires.address_of(node_id).filter(|_| self.wires.knows_new_addresses.load(Ordering::Relaxed))
    }
}

fn server(id: &str) -> Server {
    let last = id.bytes().last().unwrap();
    Server { id: id.into(), node: id.into(), address: format!("10.0.0.{last}:8300").parse().unwrap(), voter: true }
}

fn server_with_new_address(id: &str) -> Server {
    let last = id.bytes().last().unwrap();
    Server { address: format!("10.0.1.{last}:8300").parse().unwrap(), ..server(id) }
}

impl TestNetwork {
    fn address_of(&self, id: &str) -> Option<SocketAddr> {
        self.moved.lock().unwrap().get(id).copied()
    }

    async fn start(self: &Arc<Self>, id: &str, bootstrap: bool) -> (Consensus, Arc<Store>) {
        let store = Arc::new(Store::new(State::default()));
        let counter = AtomicU64::new(1);
        let config = Config {
            server: server(id),
            bootstrap,
            timing: self.timings.lock().unwrap().get(id).copied().unwrap_or_default(),
            hold_time: Duration::from_secs(7),
            disk: Arc::new(MemoryDisk::new()),
            transport: Arc::new(TestTransport { from: id.into(), wires: self.clone() }),
            store: store.clone(),
            stamp: Arc::new(move || (u128::from(counter.fetch_add(1, Ordering::Relaxed)), 1_000)),
        };
        let consensus = Consensus::start(config).await.unwrap();
        self.servers.lock().unwrap().insert(id.to_owned(), Arc::downgrade(&consensus.inner));
        (consensus, store)
    }

    /// Starts a three-server cluster. The leader is returned first.
    async fn start_three_servers(self: &Arc<Self>) -> Vec<(Consensus, Arc<Store>)> {
        let mut started = Vec::new();
        for id in ["a", "b", "c"] {
            started.push(self.start(id, false).await);
        }
        let servers = ["a", "b", "c"].map(server);
        for (consensus, _) in &started {
            consensus.bootstrap(&servers, &[]).await.unwrap();
        }
        for (consensus, _) in &started {
            consensus.barrier(ReadMode::Quorum).await.unwrap();
        }
        started.sort_by_key(|(consensus, _)| !consensus.leadership().is_self);
        started
    }

    fn sent_count(&self, rpc: Rpc) -> u64 {
        self.sent.lock().unwrap().get(&rpc).copied().unwrap_or(0)
    }
}

fn put_command(key: &str, size: usize) -> Command {
    Command::Kv(KvOp::Set(KvWrite { key: key.into(), value: vec![7; size].into(), flags: 0 }))
}

fn id_of(consensus: &Consensus) -> String {
    consensus.inner.server.id.clone()
}

#[tokio::test(start_paused = true)]
async fn three_servers_form_a_cluster_and_a_follower_forwards_writes() {
    let wires = Arc::<TestNetwork>::default();
    let servers = wires.start_three_servers().await;

    let applied = servers[1].0.write(put_command("k", 1)).await.unwrap();

    assert_eq!(servers[0].1.snapshot().index, applied.index);
    assert_eq!(wires.sent_count(Rpc::Forward), 1);
    servers[2].0.barrier(ReadMode::Lease).await.unwrap();
    assert!(servers[2].1.snapshot().kv.contains_key("k"));
    assert!(servers.iter().all(|(server, _)| server.cluster_id() == servers[0].0.cluster_id()));
    assert_eq!(servers[1].0.servers().iter().filter(|server| server.voter).count(), 3);
}

#[tokio::test(start_paused = true)]
async fn concurrent_reads_on_a_follower_share_a_round_trip() {
    let wires = Arc::<TestNetwork>::default();
    let servers = wires.start_three_servers().await;
    let before = wires.sent_count(Rpc::ReadIndex);

    let reads: Vec<_> = (0..1000)
        .map(|_| {
            let follower = servers[1].0.clone();
            tokio::spawn(async move { follower.barrier(ReadMode::Lease).await })
        })
        .collect();
    for read in reads {
        read.await.unwrap().unwrap();
    }

    let sent = wires.sent_count(Rpc::ReadIndex) - before;
    assert!(sent <= 2, "{sent} round trips");
}

#[tokio::test(start_paused = true)]
async fn a_partitioned_leader_is_replaced_and_rejoins_as_a_follower() {
    let wires = Arc::<TestNetwork>::default();
    let servers = wires.start_three_servers().await;
    let dead = id_of(&servers[0].0);
    wires.cut.lock().unwrap().insert(dead);

    let applied = servers[1].0.write(put_command("k", 1)).await.unwrap();

    assert_eq!(servers[0].0.barrier(ReadMode::Lease).await.unwrap_err(), crate::ReadError::NoLeader);
    wires.cut.lock().unwrap().clear();
    servers[0].0.barrier(ReadMode::Quorum).await.unwrap();
    assert!(!servers[0].0.leadership().is_self);
    assert!(servers[0].1.snapshot().index >= applied.index);
}

#[tokio::test(start_paused = true)]
async fn relocated_servers_elect_a_leader_after_learning_the_new_addresses() {
    let wires = Arc::<TestNetwork>::default();
    let servers = wires.start_three_servers().await;
    wires.moved.lock().unwrap().extend(["a", "b", "c"].map(|id| (id.to_owned(), server_with_new_address(id).address)));
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert!(servers.iter().all(|(server, _)| !server.has_leader()));

    wires.knows_new_addresses.store(true, Ordering::Relaxed);

    for (server, _) in &servers {
        server.write(put_command("k", 1)).await.unwrap();
        let others: Vec<_> = server.servers().into_iter().filter(|other| other.id != id_of(server)).collect();
        assert!(
            others.len() == 2 && others.iter().all(|other| *other == server_with_new_address(&other.id)),
            "{others:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_with_a_new_address_is_reachable_before_the_membership_is_updated() {
    let wires = Arc::<TestNetwork>::default();
    let servers = wires.start_three_servers().await;
    let [leader, moved, other] = [0, 1, 2].map(|place| &servers[place].0);
    let id = id_of(moved);
    let to = server_with_new_address(&id_of(moved));
    wires.moved.lock().unwrap().insert(id.clone(), to.address);
    wires.knows_new_addresses.store(true, Ordering::Relaxed);
    moved.write(put_command("k", 1)).await.unwrap();
    assert!(leader.servers_as_recorded_in_log().contains(&server(&id)));

    leader.change_membership(&Change::Add(to.clone())).await.unwrap();

    assert!(leader.servers_as_recorded_in_log().contains(&to));
    wires.cut.lock().unwrap().insert(id_of(other));
    moved.write(put_command("k", 2)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn two_servers_that_swap_addresses_remain_voters() {
    let wires = Arc::<TestNetwork>::default();
    let servers = wires.start_three_servers().await;
    let ids = [1, 2].map(|place| id_of(&servers[place].0));
    let swapped =
        [(&ids[0], &ids[1]), (&ids[1], &ids[0])].map(|(id, of)| Server { address: server(of).address, ..server(id) });
    wires.moved.lock().unwrap().extend(swapped.iter().map(|server| (server.id.clone(), server.address)));
    wires.knows_new_addresses.store(true, Ordering::Relaxed);

    for server in &swapped {
        servers[0].0.change_membership(&Change::Add(server.clone())).await.unwrap();
        assert!(servers[0].0.servers_as_recorded_in_log().iter().filter(|server| server.voter).count() == 3);
    }

    let recorded = servers[0].0.servers_as_recorded_in_log();
    assert!(swapped.iter().all(|server| recorded.contains(server)), "{recorded:?}");
}

/// This scenario occurs when the node ID is set in the configuration, because the ID then survives the loss of the
/// disk.
#[tokio::test(start_paused = true)]
async fn a_wiped_server_rejoining_with_its_old_id_does_not_help_elect_a_stale_leader() {
    let wires = Arc::<TestNetwork>::default();
    let servers = wires.start_three_servers().await;
    let ids = [0, 1, 2].map(|place| id_of(&servers[place].0));
    let [lagging, leader, unlucky] = [0, 1, 2].map(|place| &servers[place].0);
    lagging.change_membership(&Change::Transfer(Some(ids[1].clone()))).await.unwrap();
    lagging.write(put_command("before", 1)).await.unwrap();
    lagging.barrier(ReadMode::Quorum).await.unwrap();
    wires.cut.lock().unwrap().insert(ids[0].clone());
    leader.write(put_command("k", 1)).await.unwrap();
    unlucky.shutdown().await;
    *wires.cut.lock().unwrap() = [ids[1].clone()].into();

    let (back, store) = wires.start(&ids[2], false).await;

    tokio::time::sleep(Duration::from_secs(20)).await;
    assert!(!back.has_leader() && !lagging.has_leader());
    wires.cut.lock().unwrap().clear();
    back.write(put_command("after", 1)).await.unwrap();
    back.barrier(ReadMode::Quorum).await.unwrap();
    assert!(["before", "k", "after"].iter().all(|key| store.snapshot().kv.contains_key(key)));
}

#[tokio::test(start_paused = true)]
async fn a_write_does_not_wait_for_a_frozen_leader() {
    let wires = Arc::<TestNetwork>::default();
    let servers = wires.start_three_servers().await;
    wires.frozen.lock().unwrap().insert(id_of(&servers[0].0));
    let began = tokio::time::Instant::now();

    let asked = servers[1].0.write(put_command("k", 1)).await;

    assert_eq!(asked.unwrap_err(), WriteError::Unknown);
    assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
    servers[1].0.write(put_command("k", 1)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn writes_fail_after_a_timeout_if_there_is_no_quorum() {
    let wires = Arc::<TestNetwork>::default();
    let servers = wires.start_three_servers().await;
    wires.cut.lock().unwrap().extend([id_of(&servers[1].0), id_of(&servers[2].0)]);
    let began = tokio::time::Instant::now();

    let at_once = servers[0].0.write(put_command("k", 1)).await;
    let waited = began.elapsed();
    let later = servers[0].0.write(put_command("k", 1)).await;

    assert_eq!(at_once.unwrap_err(), WriteError::Unknown);
    assert!(waited < Duration::from_secs(8), "{waited:?}");
    assert_eq!(later.unwrap_err(), WriteError::NoLeader);
}

#[tokio::test(start_paused = true)]
async fn a_forwarded_write_times_out_if_no_new_leader_can_be_elected() {
    let wires = Arc::<TestNetwork>::default();
    let servers = wires.start_three_servers().await;
    wires.frozen.lock().unwrap().extend([id_of(&servers[0].0), id_of(&servers[2].0)]);
    let began = tokio::time::Instant::now();

    let asked = servers[1].0.write(put_command("k", 1)).await;

    assert_eq!(asked.unwrap_err(), WriteError::Unknown);
    assert!(began.elapsed() < Duration::from_secs(8), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_sole_voter_stays_leader_even_if_it_cannot_reach_the_non_voters() {
    let wires = Arc::<TestNetwork>::default();
    let (a, _) = wires.start("a", true).await;
    let (b, _) = wires.start("b", false).await;
    a.change_membership(&Change::Add(server("b"))).await.unwrap();
    wires.cut.lock().unwrap().insert(id_of(&b));

    tokio::time::sleep(Duration::from_secs(20)).await;

    assert!(!a.inner.alone.load(Ordering::Acquire));
    assert_eq!((a.has_leader(), a.last_contact()), (true, Some(Duration::ZERO)));
    assert!(!b.has_leader());
    a.write(put_command("k", 1)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_heartbeat_from_a_deposed_leader_does_not_reset_the_last_contact_time() {
    let wires = Arc::<TestNetwork>::default();
    let servers = wires.start_three_servers().await;
    let from = raft_id(&id_of(&servers[0].0));
    let to = raft_id(&id_of(&servers[1].0));
    let vote = |server: &Consensus| server.inner.raft.server_metrics().borrow_watched().vote;
    let deposed = vote(&servers[1].0);
    servers[0].0.change_membership(&Change::Transfer(Some(id_of(&servers[2].0)))).await.unwrap();
    servers[1].0.write(put_command("k", 1)).await.unwrap();
    wires.cut.lock().unwrap().extend(servers.iter().map(|(server, _)| id_of(server)));
    tokio::time::sleep(Duration::from_secs(20)).await;
    let heartbeat = async |vote| {
        let request =
            AppendEntriesRequest::<TypeConfig> { vote, prev_log_id: None, entries: vec![], leader_commit: None };
        let envelope = Envelope { cluster: servers[1].0.cluster_id().unwrap(), from, to };
        servers[1].0.handle(Rpc::Heartbeat, &encode_with_envelope(envelope, &request)).await.unwrap();
        servers[1].0.last_contact().unwrap().as_secs()
    };

    assert!(heartbeat(deposed).await >= 19);
    assert_eq!(heartbeat(vote(&servers[1].0)).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_slow_write_does_not_time_out_while_the_leader_has_a_quorum() {
    let wires = Arc::<TestNetwork>::default();
    let servers = wires.start_three_servers().await;
    wires.entry_delay_ms.store(40_000, Ordering::Relaxed);

    servers[0].0.write(put_command("k", 1)).await.unwrap();

    assert!(servers.iter().all(|(server, _)| server.has_leader()));
}

#[tokio::test(start_paused = true)]
async fn isolated_leaders_and_followers_report_no_leader() {
    let wires = Arc::<TestNetwork>::default();
    let servers = wires.start_three_servers().await;
    let [leader, follower, _] = [0, 1, 2].map(|place| &servers[place].0);
    let leads = leader.leadership().leader;
    assert_eq!((leader.known_leader(), follower.known_leader()), (leads.clone(), leads.clone()));
    wires.cut.lock().unwrap().extend(servers.iter().map(|(server, _)| id_of(server)));

    tokio::time::sleep(Duration::from_secs(20)).await;

    for lonely in [leader, follower] {
        assert!(!lonely.has_leader());
        assert_eq!(lonely.known_leader(), None);
        let contact = lonely.last_contact().unwrap();
        assert!((19..=20).contains(&contact.as_secs()), "{contact:?}");
    }
    wires.cut.lock().unwrap().clear();
    for healed in [leader, follower] {
        healed.barrier(ReadMode::Quorum).await.unwrap();
    }
    let leads = leader.leadership().leader;
    assert_eq!((leader.known_leader(), follower.known_leader()), (leads.clone(), leads));
}

#[tokio::test(start_paused = true)]
async fn a_single_server_can_add_a_voter_and_then_remove_itself() {
    let wires = Arc::<TestNetwork>::default();
    let (a, _) = wires.start("a", true).await;
    a.write(put_command("k", 1)).await.unwrap();
    assert!(a.inner.alone.load(Ordering::Acquire));
    let (b, b_store) = wires.start("b", false).await;

    a.change_membership(&Change::Add(server("b"))).await.unwrap();
    a.change_membership(&Change::Promote("b".into())).await.unwrap();

    assert!(!a.inner.alone.load(Ordering::Acquire));
    b.barrier(ReadMode::Quorum).await.unwrap();
    assert!(b_store.snapshot().kv.contains_key("k"));
    a.change_membership(&Change::Remove("a".into())).await.unwrap();
    assert!(b.leadership().is_self);
    assert_eq!(b.servers(), [server("b")]);
    b.write(put_command("l", 1)).await.unwrap();
    let last = b.change_membership(&Change::Remove("b".into())).await.unwrap_err();
    assert_eq!(last.to_string(), "server b is the last voter; add another voting server first");
}

#[tokio::test(start_paused = true)]
async fn membership_changes_are_forwarded_and_idempotent() {
    let wires = Arc::<TestNetwork>::default();
    let servers = wires.start_three_servers().await;
    let follower = &servers[1].0;
    let other = id_of(&servers[2].0);
    let _learner = wires.start("d", false).await;

    for _ in 0..2 {
        follower.change_membership(&Change::Add(server("d"))).await.unwrap();
        follower.change_membership(&Change::Demote(other.clone())).await.unwrap();
    }
    let mut moved = server("d");
    moved.address = "10.0.0.200:8300".parse().unwrap();
    follower.change_membership(&Change::Add(moved.clone())).await.unwrap();
    follower.barrier(ReadMode::Quorum).await.unwrap();

    let servers = follower.servers();
    assert!(servers.contains(&Server { voter: false, ..moved }), "{servers:?}");
    assert!(servers.contains(&Server { voter: false, ..server(&other) }), "{servers:?}");
    let unknown = follower.change_membership(&Change::Promote("x".into())).await.unwrap_err();
    assert_eq!(unknown.to_string(), "server x is not a member of the Raft cluster");
}

#[tokio::test(start_paused = true)]
async fn leadership_is_transferred_on_request() {
    let wires = Arc::<TestNetwork>::default();
    let servers = wires.start_three_servers().await;
    let to = id_of(&servers[2].0);

    servers[1].0.change_membership(&Change::Transfer(Some(to.clone()))).await.unwrap();

    servers[2].0.write(put_command("k", 1)).await.unwrap();
    assert!(servers[2].0.leadership().is_self);
    assert_eq!(servers[2].0.followers().len(), 2);
    servers[0].0.change_membership(&Change::Transfer(None)).await.unwrap();
    assert!(!servers[2].0.leadership().is_self);
}

#[tokio::test(start_paused = true)]
async fn a_leadership_transfer_fails_and_changes_nothing_if_the_target_is_unreachable() {
    let wires = Arc::<TestNetwork>::default();
    let servers = wires.start_three_servers().await;
    let leader = &servers[0].0;
    let to = id_of(&servers[2].0);
    let term = leader.leadership().term;
    wires.cut.lock().unwrap().insert(to.clone());

    let error = servers[1].0.change_membership(&Change::Transfer(Some(to.clone()))).await.unwrap_err();

    assert_eq!(error.to_string(), format!("server {to} does not respond, so the leader stays the same"));
    assert_eq!((leader.leadership().is_self, leader.leadership().term), (true, term));
}

#[tokio::test(start_paused = true)]
async fn a_leadership_transfer_succeeds_while_one_of_three_servers_is_down() {
    let wires = Arc::<TestNetwork>::default();
    let servers = wires.start_three_servers().await;
    let [first, successor, down] = [0, 1, 2].map(|place| &servers[place].0);
    wires.cut.lock().unwrap().insert(id_of(down));
    first.write(put_command("before", 1)).await.unwrap();

    first.change_membership(&Change::Transfer(Some(id_of(successor)))).await.unwrap();

    successor.write(put_command("after", 1)).await.unwrap();
    assert!(successor.leadership().is_self);
}

#[tokio::test(start_paused = true)]
async fn a_new_server_receives_a_snapshot_in_chunks() {
    let wires = Arc::<TestNetwork>::default();
    let (a, _) = wires.start("a", true).await;
    for number in 0..30 {
        a.write(put_command(&format!("k{number}"), 100 << 10)).await.unwrap();
    }
    a.compact().await;
    while a.stats().snapshot_index == 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let (b, store) = wires.start("b", false).await;

    a.change_membership(&Change::Add(server("b"))).await.unwrap();
    b.barrier(ReadMode::Lease).await.unwrap();

    assert_eq!(store.snapshot().kv.len(), 30);
    assert!(wires.sent_count(Rpc::Snapshot) >= 12, "3 MB in {} pieces", wires.sent_count(Rpc::Snapshot));
}

#[tokio::test(start_paused = true)]
async fn misaddressed_and_malformed_messages_are_rejected() {
    let wires = Arc::<TestNetwork>::default();
    let (a, _) = wires.start("a", true).await;
    let to = raft_id("a");
    let ours = Envelope { cluster: a.cluster_id().unwrap(), from: 1, to };
    let heartbeat = |envelope| encode_with_envelope(envelope, &false);
    let mut newer = heartbeat(ours);
    newer[0] = WIRE_VERSION + 1;
    let mut long = heartbeat(ours);
    long.push(0);

    let cases = [
        (heartbeat(Envelope { cluster: 9, ..ours }), RpcRejection::OtherCluster),
        (heartbeat(Envelope { to: 9, ..ours }), RpcRejection::OtherServer),
        (newer, RpcRejection::Version(WIRE_VERSION + 1)),
        (long, RpcRejection::Damaged("1 unexpected trailing bytes".into())),
        (Vec::new(), RpcRejection::Damaged("the message is empty".into())),
    ];

    for (message, refused) in cases {
        assert_eq!(a.handle(Rpc::ReadIndex, &message).await, Err(refused));
    }
    for rpc in [Rpc::Append, Rpc::Vote, Rpc::PreVote, Rpc::Snapshot, Rpc::TransferLeader, Rpc::Forward, Rpc::Change] {
        let refused = a.handle(rpc, &encode_with_envelope(ours, &[0xff_u8; 3])).await;
        assert!(matches!(refused, Err(RpcRejection::Damaged(_))), "{rpc:?}");
    }
    a.write(put_command("k", 1)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_read_on_a_follower_sees_a_new_write_within_10_ms() {
    let wires = Arc::<TestNetwork>::default();
    let servers = wires.start_three_servers().await;
    servers[0].0.write(put_command("k", 1)).await.unwrap();
    let began = Instant::now();

    servers[1].0.barrier(ReadMode::Lease).await.unwrap();

    assert!(servers[1].1.snapshot().kv.contains_key("k"));
    assert!(began.elapsed() < Duration::from_millis(10), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_snapshot_transfer_can_be_resumed_only_for_a_limited_time() {
    let wires = Arc::<TestNetwork>::default();
    let (a, _) = wires.start("a", true).await;
    let envelope = Envelope { cluster: a.cluster_id().unwrap(), from: 9, to: raft_id("a") };
    let chunk = |offset: u64, size: usize| crate::wire::Chunk {
        vote: crate::types::Vote::new(1, 9),
        meta: crate::types::SnapshotMeta::default(),
        size_bytes: 10,
        offset,
        bytes: vec![0; size],
    };
    let send = async |chunk: crate::wire::Chunk| {
        let answer = a.handle(Rpc::Snapshot, &encode_with_envelope(envelope, &chunk)).await?;
        match crate::wire::decode_message(&answer)? {
            crate::wire::ChunkResponse::From(offset) => Ok(offset),
            crate::wire::ChunkResponse::Whole(_) => panic!("it is not whole"),
        }
    };

    assert_eq!(send(chunk(0, 4)).await, Ok(4));
    assert_eq!(send(chunk(0, 4)).await, Ok(4), "it goes on where it stopped");
    assert!(matches!(send(chunk(4, 7)).await, Err(RpcRejection::Damaged(_))), "more than it is");
    tokio::time::sleep(Duration::from_secs(61)).await;
    assert!(a.inner.receiving.lock().is_none());
    assert_eq!(send(chunk(4, 4)).await, Ok(0), "it is sent again from the start");
}
