//! The clients of a simulated Raft cluster: KV and lock clients, watchers and an operator.
//!
//! Each client uses a random running server without knowing the leader, and reports its requests and responses to the
//! invariant checkers.

use std::sync::Arc;
use std::time::Duration;

use agent_core::state::command::{KvOp, KvWrite};
use agent_core::state::{Command, Reply, State};
use agent_core::watch::Topic;
use agent_raft::{Change, ReadMode, WriteError};
use linear::{KeyOperation, KeyResponse, KeyState, PendingOperation};
use tokio::time::{Instant, timeout};

use super::SharedRunState;
use super::servers::ServerProcess;

/// The keys shared by all KV clients.
pub const KEYS: [&str; 3] = ["x", "y", "z"];

/// The number of sessions. They never expire.
pub const SESSION_COUNT: u8 = 3;

/// The client request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Returns the ID of a session.
pub fn session_id(number: u8) -> String {
    format!("00000000-0000-0000-0000-{number:012}")
}

fn session_number(id: &str) -> Option<u8> {
    (!id.is_empty()).then(|| id[24..].parse().expect("only our sessions lock"))
}

/// Returns a key's state and its modify index.
fn key_state(state: &State, key: &str) -> (KeyState, u64) {
    match state.kv.get(key) {
        Some(entry) => {
            let value = std::str::from_utf8(&entry.value).ok().and_then(|value| value.parse().ok());
            (KeyState { value, holder: session_number(&entry.session) }, entry.modify_index)
        }
        None => (KeyState::default(), 0),
    }
}

fn kv_write(key: &str, value: u64) -> KvWrite {
    KvWrite { key: key.to_owned(), value: value.to_string().into_bytes().into(), flags: 0 }
}

/// Reads and writes the shared keys.
pub async fn run_kv_client(scene: SharedRunState, number: u64) {
    let mut seen = [(None, 0); KEYS.len()];
    while Instant::now() < scene.writes_end {
        scene.pause(2, 60).await;
        let Some((id, life)) = scene.servers.random_running_server() else { continue };
        let place = usize::try_from(scene.random.below(KEYS.len() as u64)).expect("a small number");
        let key = KEYS[place];
        let value = scene.next_unique_value();
        let session_of = u8::try_from(scene.random.below(u64::from(SESSION_COUNT))).expect("a small number");
        let write = kv_write(key, value);
        let (asked, op) = match scene.random.below(100) {
            0..50 => (KeyOperation::Get, None),
            50..70 => (KeyOperation::Put(value), Some(KvOp::Set(write))),
            70..84 => {
                let (expected, index) = seen[place];
                (KeyOperation::Cas(expected, value), Some(KvOp::Cas { write, index }))
            }
            84..91 => {
                (KeyOperation::Lock(session_of, value), Some(KvOp::Lock { write, session: session_id(session_of) }))
            }
            91..97 => {
                (KeyOperation::Unlock(session_of, value), Some(KvOp::Unlock { write, session: session_id(session_of) }))
            }
            _ => (KeyOperation::Delete, Some(KvOp::Delete { key: key.to_owned() })),
        };
        let call = scene.checkers().histories.record_call(key, asked);
        match op {
            None => {
                if let Some(read) = get(&scene, &id, &life, key).await {
                    scene.trace.note(format_args!("client {number} at {id} read {key} {read:?}"));
                    seen[place] = (read.0.value, read.1);
                    scene.checkers().histories.record_response(&call, KeyResponse::Read(read.0));
                }
            }
            Some(op) => put(&scene, &life, op, &call, number).await,
        }
    }
}

/// Performs a linearizable read of a key.
async fn get(scene: &SharedRunState, id: &str, life: &ServerProcess, key: &str) -> Option<(KeyState, u64)> {
    let mode = if scene.random.chance_per_mille(300) { ReadMode::Quorum } else { ReadMode::Lease };
    let floor = scene.checkers().index.min_response_index(id);
    let believes_itself = scene.plan.bugs.stale_leader_reads && life.consensus.leadership().is_self;
    if !believes_itself {
        timeout(REQUEST_TIMEOUT, life.gone.run_until_crashed(life.consensus.barrier(mode))).await.ok()??.ok()?;
    }
    let state = life.store.snapshot();
    let verdict = scene.checkers().index.check_response_index(id, floor, Some(state.index));
    scene.record_violation(verdict);
    Some(key_state(&state, key))
}

async fn put(scene: &SharedRunState, life: &ServerProcess, op: KvOp, call: &PendingOperation, number: u64) {
    let answer = timeout(REQUEST_TIMEOUT, life.gone.run_until_crashed(life.consensus.write(Command::Kv(op)))).await;
    scene.trace.note(format_args!("client {number} {answer:?}"));
    let mut checks = scene.checkers();
    match answer {
        Ok(Some(Ok(applied))) => match applied.reply {
            Reply::Done => checks.histories.record_response(call, KeyResponse::Done(true)),
            Reply::Bool(done) => checks.histories.record_response(call, KeyResponse::Done(done)),
            other => checks.broken.push(format!("a write answered {other:?}")),
        },
        Ok(Some(Err(WriteError::NoLeader | WriteError::Rejected(_)))) => checks.histories.record_no_effect(call),
        Ok(Some(Err(WriteError::Unknown | WriteError::Stopped(_) | WriteError::Suspended(_))) | None) | Err(_) => {}
    }
}

/// Runs a client that writes a series of distinct KV keys, each once. It records which writes were acknowledged,
/// because those must survive.
pub async fn run_durability_writer(scene: SharedRunState, number: u64) {
    for page in 0u64.. {
        scene.pause(20, 200).await;
        if Instant::now() > scene.writes_end {
            return;
        }
        let Some((_, life)) = scene.servers.random_running_server() else { continue };
        let key = format!("ledger/{number}/{page}");
        scene.checkers().durability.record_write_started(&key, Some("1"));
        let write = Command::Kv(KvOp::Set(kv_write(&key, 1)));
        let answer = timeout(REQUEST_TIMEOUT, life.gone.run_until_crashed(life.consensus.write(write))).await;
        scene.trace.note(format_args!("ledger {number} {answer:?}"));
        match answer {
            Ok(Some(Ok(_))) => scene.checkers().durability.record_acknowledged(&key, Some("1")),
            Ok(Some(Err(WriteError::NoLeader))) => scene.checkers().durability.record_rejected(&key),
            _ => {}
        }
    }
}

/// Watches a key on a random server, as a blocking query does, and switches servers on a crash or timeout.
pub async fn run_watcher(scene: SharedRunState, key: &'static str) {
    while Instant::now() < scene.ends {
        let Some((id, life)) = scene.servers.random_running_server() else {
            scene.pause(50, 50).await;
            continue;
        };
        let woken = life.gone.run_until_crashed(watch(&scene, &life, key));
        drop(timeout(Duration::from_secs(2), woken).await);
        scene.checkers().pending_queries.retain(|asleep| asleep.server != id || asleep.key != key);
    }
}

async fn watch(scene: &SharedRunState, life: &ServerProcess, key: &'static str) {
    let topics = [Topic::KvKey(key.to_owned())];
    let mut seen = 0;
    loop {
        let (index, watch) = if scene.plan.bugs.late_subscriptions {
            // The injected bug: a change between the read and the subscription is lost.
            let index = key_state(&life.store.snapshot(), key).1;
            tokio::time::sleep(Duration::from_millis(3)).await;
            (index, life.store.watch(&topics))
        } else {
            let watch = life.store.watch(&topics);
            (key_state(&life.store.snapshot(), key).1, watch)
        };
        if index != seen {
            seen = index;
            continue;
        }
        let sleeper = scene.register_blocking_query(life, key, seen);
        watch.await;
        scene.unregister_blocking_query(sleeper);
    }
}

/// A watcher that is blocked until its key changes.
pub struct PendingQuery {
    /// The ID that `register_blocking_query` assigned to this query.
    pub number: u64,
    /// The ID of the server.
    pub server: String,
    /// The watched key.
    pub key: &'static str,
    /// The last index that the watcher saw.
    pub seen: u64,
    /// The store that the watcher watches.
    pub store: Arc<agent_core::store::Store>,
    /// When `is_overdue` first noticed that the watched key had changed.
    pub overdue_since: Option<Instant>,
}

impl PendingQuery {
    /// Returns whether the watcher should have woken up by now: its key has changed, and the time for a normal wake-up
    /// has passed.
    pub fn is_overdue(&mut self) -> bool {
        if key_state(&self.store.snapshot(), self.key).1 == self.seen {
            self.overdue_since = None;
            return false;
        }
        let since = *self.overdue_since.get_or_insert_with(Instant::now);
        since.elapsed() > Duration::from_millis(30)
    }
}

/// Transfers leadership and changes the membership at random.
pub async fn run_operator(scene: SharedRunState) {
    let ids = scene.servers.ids();
    while Instant::now() < scene.writes_end {
        scene.pause(300, 2_000).await;
        let Some((at, life)) = scene.servers.random_running_server() else { continue };
        let id = ids[usize::try_from(scene.random.below(ids.len() as u64)).expect("a small number")].clone();
        let change = match scene.random.below(20) {
            0..7 => Change::Transfer(scene.random.chance_per_mille(500).then_some(id)),
            7..10 => Change::Demote(id),
            10..15 => Change::Promote(id),
            15..17 if ids.len() > 3 => Change::Remove(id),
            _ => Change::Add(super::Servers::server(&id)),
        };
        let answer =
            timeout(REQUEST_TIMEOUT, life.gone.run_until_crashed(life.consensus.change_membership(&change))).await;
        scene.trace.note(format_args!("operator at {at}: {change:?} {answer:?}"));
    }
}
