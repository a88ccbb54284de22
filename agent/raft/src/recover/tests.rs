//! Recovers the last of three servers as a single-server cluster.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use agent_core::state::Proposal;
use agent_core::state::command::{Command, KvOp, KvWrite};
use agent_core::store::Store;
use tokio::sync::oneshot;

use super::*;
use crate::consensus::Consensus;
use crate::disk::file::FileDisk;
use crate::disk::{Op, WriteCompletion};
use crate::network::NoPeersTransport;
use crate::record::{encode_entry, encode_vote};
use crate::start::{Config, RaftTiming};
use crate::types::Entry;

const OLD_CLUSTER_ID: u128 = 7;
const NEW_CLUSTER_ID: u128 = 8;

fn server(id: &str) -> Server {
    Server { id: id.into(), node: format!("node-{id}"), address: "127.0.0.1:8300".parse().unwrap(), voter: true }
}

fn membership_payload(ids: &[&str]) -> Payload {
    let nodes: BTreeMap<_, _> =
        ids.iter().map(|id| (raft_id(id), ServerNode::new(&server(id), OLD_CLUSTER_ID))).collect();
    Payload::Membership(Membership::new(vec![nodes.keys().copied().collect()], nodes).unwrap())
}

fn kv_set_payload(key: &str) -> Payload {
    let write = KvWrite { key: key.into(), value: b"v".as_slice().into(), flags: 0 };
    Payload::Normal(SharedProposal(Arc::new(Proposal { id: 1, now_ms: 1, command: Command::Kv(KvOp::Set(write)) })))
}

async fn write_op(disk: &FileDisk, op: Op) {
    let (sender, done) = oneshot::channel();
    disk.submit(op, WriteCompletion::new(|result| sender.send(result).unwrap())).await;
    done.await.unwrap().unwrap();
}

/// Creates the disk of server `a` in a three-server cluster where `b` was the leader in term 3. The last entry of `a`
/// is not known to be committed.
async fn survivor_disk(dir: &Path) -> Arc<FileDisk> {
    let disk = FileDisk::open(dir).await.unwrap();
    let payloads =
        [membership_payload(&["a", "b", "c"]), Payload::Blank, kv_set_payload("committed"), kv_set_payload("perhaps")];
    let entries = (0..).zip(payloads).map(|(index, payload)| Entry { log_id: log_id(3, index), payload });
    write_op(&disk, Op::Append(entries.map(|entry| (entry.log_id.index, encode_entry(&entry))).collect())).await;
    let vote = Vote { leader_id: LeaderId { term: 4, voted_for: raft_id("c") }, committed: false };
    write_op(&disk, Op::Vote(encode_vote(&vote))).await;
    disk
}

async fn start(disk: Arc<dyn Disk>) -> (Consensus, Arc<Store>) {
    let counter = AtomicU64::new(1);
    let store = Arc::new(Store::new(State::default()));
    let config = Config {
        server: server("a"),
        bootstrap: false,
        timing: RaftTiming::default(),
        hold_time: Duration::from_secs(7),
        disk,
        transport: Arc::new(NoPeersTransport),
        store: store.clone(),
        stamp: Arc::new(move || (u128::from(counter.fetch_add(1, Ordering::Relaxed)), 1_000)),
    };
    (Consensus::start(config).await.unwrap(), store)
}

fn keys(state: &State) -> Vec<&str> {
    state.kv.iter().map(|(key, _)| key.as_str()).collect()
}

#[tokio::test]
async fn inspecting_a_server_for_recovery_does_not_change_its_disk() {
    let dir = tempfile::tempdir().unwrap();
    let disk = survivor_disk(dir.path()).await;
    let before = disk.load().await.unwrap();

    let survivor = SurvivingServer::examine(disk.clone(), "A").await.unwrap();

    assert_eq!((survivor.server.id.as_str(), survivor.others.len()), ("a", 2));
    assert_eq!((survivor.last_entry(), survivor.cluster_id()), ((3, 3), OLD_CLUSTER_ID));
    assert_eq!(keys(&survivor.state), ["committed", "perhaps"]);
    assert_eq!(disk.load().await.unwrap(), before);
}

#[tokio::test]
async fn a_recovered_server_is_the_only_member_and_keeps_all_data() {
    let dir = tempfile::tempdir().unwrap();
    let disk = survivor_disk(dir.path()).await;
    SurvivingServer::examine(disk.clone(), "a").await.unwrap().recover(NEW_CLUSTER_ID).await.unwrap();
    disk.close().await;

    let (consensus, store) = start(FileDisk::open(dir.path()).await.unwrap()).await;

    assert!(consensus.leadership().is_self);
    assert_eq!((consensus.cluster_id(), consensus.servers()), (Some(NEW_CLUSTER_ID), vec![server("a")]));
    assert_eq!(keys(&store.snapshot()), ["committed", "perhaps"]);
    let command = Command::Kv(KvOp::Set(KvWrite { key: "after".into(), ..KvWrite::default() }));
    assert!(consensus.write(command).await.unwrap().index > 4);
    consensus.shutdown().await;
    let (_, store) = start(FileDisk::open(dir.path()).await.unwrap()).await;
    assert_eq!(keys(&store.snapshot()), ["after", "committed", "perhaps"]);
}

#[tokio::test]
async fn recovering_twice_or_after_a_snapshot_loses_no_data() {
    let dir = tempfile::tempdir().unwrap();
    let disk = survivor_disk(dir.path()).await;
    SurvivingServer::examine(disk.clone(), "a").await.unwrap().recover(NEW_CLUSTER_ID).await.unwrap();

    let again = SurvivingServer::examine(disk.clone(), "a").await.unwrap();
    assert_eq!((again.last_entry(), again.others.len()), ((5, 4), 0));
    again.recover(NEW_CLUSTER_ID + 1).await.unwrap();
    disk.close().await;

    let (consensus, store) = start(FileDisk::open(dir.path()).await.unwrap()).await;
    assert_eq!(consensus.cluster_id(), Some(NEW_CLUSTER_ID + 1));
    assert_eq!(keys(&store.snapshot()), ["committed", "perhaps"]);
}

#[tokio::test]
async fn recovery_keeps_all_data_even_if_it_crashes_before_purging_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let disk = survivor_disk(dir.path()).await;
    SurvivingServer::examine(disk.clone(), "a")
        .await
        .unwrap()
        .write_single_member_snapshot(NEW_CLUSTER_ID)
        .await
        .unwrap();
    disk.close().await;

    let (consensus, store) = start(FileDisk::open(dir.path()).await.unwrap()).await;

    assert_eq!((consensus.cluster_id(), consensus.leadership().is_self), (Some(NEW_CLUSTER_ID), true));
    assert_eq!(keys(&store.snapshot()), ["committed", "perhaps"]);
}

#[tokio::test]
async fn recovery_rejects_an_empty_disk_and_an_unknown_node_id() {
    let dir = tempfile::tempdir().unwrap();
    let empty = FileDisk::open(&dir.path().join("empty")).await.unwrap();
    let error = SurvivingServer::examine(empty, "a").await.unwrap_err();
    assert!(matches!(error, RecoverError::Empty), "{error}");

    let disk = survivor_disk(dir.path()).await;
    let error = SurvivingServer::examine(disk, "d").await.unwrap_err();
    assert!(error.to_string().starts_with("node id d is not among the servers"), "{error}");
}
