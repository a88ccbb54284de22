//! The HTTP clients of a simulated cluster. They treat all agents as interchangeable. There are these kinds of client:
//!
//! - KV and lock clients, whose histories must be linearizable.
//! - Durability writers, which each write a series of distinct keys and record the acknowledged writes. Those must
//!   survive.
//! - The registrar, which repeatedly registers one service.
//! - Watchers, which send blocking queries for a key that another client keeps changing.
//!
//! Each client reports its requests and responses to the invariant checkers.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::observe::WAKE_DELAY_MS_MAX;
use super::shared_client_state::SharedClientState;
use crate::client::{Client, Response};
use crate::clients::kv::decode_entry_value;
use linear::{KeyOperation, KeyResponse, KeyState, PendingOperation};

/// The keys shared by all KV clients.
const KEYS: [&str; 3] = ["x", "y", "z"];

/// The number of sessions. They never expire.
const SESSION_COUNT: u8 = 3;

/// The key that watchers watch.
pub const WATCHED_KEY: &str = "watched";

/// The name under which the durability checker records the health status of the service `web`.
pub const WEB_STATUS_RECORD: &str = "status of web";

/// The request timeout of a client.
pub const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The request timeout of a watcher.
const WATCHER_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates an external node and the sessions that the clients need, and returns the session IDs.
pub async fn create_node_and_sessions(scene: SharedClientState) -> Vec<String> {
    let mut client = scene.client("prepare", 0);
    let node = json!({ "Node": "n", "Address": "10.1.0.1" }).to_string();
    let session = json!({ "Node": "n", "Checks": [], "LockDelay": "0s" }).to_string();
    while put(&mut client, "/v1/catalog/register", &node).await.is_none() {}
    let mut sessions = Vec::new();
    while sessions.len() < usize::from(SESSION_COUNT) {
        let created = put(&mut client, "/v1/session/create", &session).await;
        let id = created.and_then(|body| Some(body["ID"].as_str()?.to_owned()));
        sessions.extend(id);
    }
    sessions
}

/// Sends a PUT request, and returns the JSON body if the status is 200.
async fn put(client: &mut Client, path: &str, body: &str) -> Option<Value> {
    let response = request_with_timeout(client, "PUT", path, body.to_owned(), REQUEST_TIMEOUT).await?;
    (response.status == 200).then(|| response.json())
}

/// Sends a request. Returns `None` on an error or timeout.
pub async fn request_with_timeout(
    client: &mut Client,
    method: &str,
    path: &str,
    body: impl Into<Bytes>,
    patience: Duration,
) -> Option<Response> {
    match timeout(patience, client.request(method, path, body)).await {
        Ok(answer) => answer.ok(),
        Err(_) => {
            client.hang_up();
            None
        }
    }
}

/// The outcome of a write, as known to the client.
enum WriteOutcome {
    Done(bool),
    /// The write was definitely not applied.
    Refused,
    Unknown,
}

async fn write(client: &mut Client, method: &str, path: &str, body: String) -> WriteOutcome {
    match request_with_timeout(client, method, path, body, REQUEST_TIMEOUT).await {
        Some(response) if response.status == 200 => match response.body.trim_ascii() {
            b"true" => WriteOutcome::Done(true),
            b"false" => WriteOutcome::Done(false),
            _ => WriteOutcome::Unknown,
        },
        Some(response) if response.body.trim_ascii() == b"No cluster leader" => WriteOutcome::Refused,
        Some(response) if response.body.starts_with(b"the write was rejected") => WriteOutcome::Refused,
        Some(_) | None => WriteOutcome::Unknown,
    }
}

/// Reads and writes the shared keys.
pub async fn run_kv_client(scene: SharedClientState, number: u64) {
    let mut seen = [(None, 0); KEYS.len()];
    while scene.should_keep_writing() {
        scene.pause(2, 80).await;
        let (door, mut client) = scene.random_client(&format!("client{number}"));
        for _ in 0..scene.random_below(6) {
            let place = scene.random_below(KEYS.len());
            let key = KEYS[place];
            let value = scene.next_unique_value();
            let session = scene.random_below(usize::from(SESSION_COUNT));
            let of = &scene.sessions()[session];
            let locker = u8::try_from(session).expect("few sessions");
            let (expected, index) = seen[place];
            let (asked, how) = match scene.random_below(100) {
                0..50 => (KeyOperation::Get, None),
                50..70 => (KeyOperation::Put(value), Some(String::new())),
                70..84 => (KeyOperation::Cas(expected, value), Some(format!("?cas={index}"))),
                84..91 => (KeyOperation::Lock(locker, value), Some(format!("?acquire={of}"))),
                91..97 => (KeyOperation::Unlock(locker, value), Some(format!("?release={of}"))),
                _ => (KeyOperation::Delete, Some(String::new())),
            };
            let call = scene.checkers().histories.record_call(key, asked);
            match how {
                None => {
                    if let Some((found, index)) = read_key(&scene, door, &mut client, key).await {
                        seen[place] = (found.value, index);
                        scene.checkers().histories.record_response(&call, KeyResponse::Read(found));
                    }
                }
                Some(how) => {
                    write_and_record_outcome(&scene, &mut client, &call, asked, &format!("/v1/kv/{key}{how}"), value)
                        .await
                }
            }
            scene.pause(1, 30).await;
        }
    }
}

async fn write_and_record_outcome(
    scene: &SharedClientState,
    client: &mut Client,
    call: &PendingOperation,
    asked: KeyOperation,
    path: &str,
    value: u64,
) {
    let outcome = match asked {
        KeyOperation::Delete => write(client, "DELETE", path, String::new()).await,
        _ => write(client, "PUT", path, value.to_string()).await,
    };
    let mut checks = scene.checkers();
    match outcome {
        WriteOutcome::Done(done) => checks.histories.record_response(call, KeyResponse::Done(done)),
        WriteOutcome::Refused => checks.histories.record_no_effect(call),
        WriteOutcome::Unknown => {}
    }
}

/// Performs a read that must be linearizable. Returns the key's state and its modify index.
async fn read_key(scene: &SharedClientState, door: usize, client: &mut Client, key: &str) -> Option<(KeyState, u64)> {
    let believes_itself = scene.plan.bugs.stale_leader_reads && scene.considers_itself_leader(door);
    let mode = match (believes_itself, scene.plan.freezes_clocks, scene.random_below(10)) {
        // The injected bug `stale_leader_reads` turns this read into a stale read.
        (true, _, _) => "?stale",
        (false, true, _) | (false, false, 0..3) => "?consistent",
        (false, false, _) => "",
    };
    let query = format!("{key} of host {door}");
    let floor = scene.checkers().index.min_response_index(&query);
    let response =
        request_with_timeout(client, "GET", &format!("/v1/kv/{key}{mode}"), String::new(), REQUEST_TIMEOUT).await?;
    if !matches!(response.status, 200 | 404) {
        return None;
    }
    let verdict = scene.checkers().index.check_response_index(&query, floor, response.index);
    scene.record_violation(verdict);
    if response.status == 404 {
        return Some((KeyState::default(), 0));
    }
    let entry = &response.json()[0];
    let holder = entry["Session"].as_str().map(|id| {
        let place = scene.sessions().iter().position(|session| session == id);
        u8::try_from(place.expect("only our sessions lock")).expect("few sessions")
    });
    let value = decode_entry_value(entry).and_then(|value| value.parse().ok());
    Some((KeyState { value, holder }, entry["ModifyIndex"].as_u64().unwrap_or(0)))
}

/// Runs a durability writer, which writes each of its KV keys once and records which writes were acknowledged.
pub async fn run_durability_writer(scene: SharedClientState, number: u64) {
    for page in 0u64.. {
        scene.pause(20, 250).await;
        if !scene.should_keep_writing() {
            return;
        }
        let (_, mut client) = scene.random_client(&format!("ledger{number}"));
        let key = format!("ledger/{number}/{page}");
        scene.checkers().durability.record_write_started(&key, Some("1"));
        match write(&mut client, "PUT", &format!("/v1/kv/{key}"), "1".to_owned()).await {
            WriteOutcome::Done(_) => scene.checkers().durability.record_acknowledged(&key, Some("1")),
            WriteOutcome::Refused => scene.checkers().durability.record_rejected(&key),
            WriteOutcome::Unknown => {}
        }
    }
}

/// Repeatedly registers an instance of `web` on the external node, with a random status.
pub async fn run_registrar(scene: SharedClientState) {
    while scene.should_keep_writing() {
        scene.pause(50, 600).await;
        let status = ["passing", "warning", "critical"][scene.random_below(3)];
        let body = json!({
            "Node": "n", "Address": "10.1.0.1", "Service": { "ID": "web1", "Service": "web", "Port": 80 },
            "Check": { "CheckID": "web1", "Name": "web", "ServiceID": "web1", "Status": status }
        });
        let (_, mut client) = scene.random_client("registrar");
        scene.checkers().durability.record_write_started(WEB_STATUS_RECORD, Some(status));
        match write(&mut client, "PUT", "/v1/catalog/register", body.to_string()).await {
            WriteOutcome::Done(_) => scene.checkers().durability.record_acknowledged(WEB_STATUS_RECORD, Some(status)),
            WriteOutcome::Refused => scene.checkers().durability.record_rejected(WEB_STATUS_RECORD),
            WriteOutcome::Unknown => {}
        }
    }
}

/// Changes the watched key at random intervals.
pub async fn change_watched_key(scene: SharedClientState) {
    while scene.should_keep_writing() {
        scene.pause(20, 700).await;
        let (_, mut client) = scene.random_client("changer");
        let value = scene.next_unique_value().to_string();
        write(&mut client, "PUT", &format!("/v1/kv/{WATCHED_KEY}"), value).await;
    }
}

/// Writes the last two values of the watched key, in consecutive log entries.
///
/// This function runs after the other writers have stopped. A watcher that misses a change then stays blocked, which
/// the simulation detects. Any later change would wake that watcher and hide the missed change.
pub async fn write_final_watched_values(scene: SharedClientState) {
    let (_, mut client) = scene.random_client("changer");
    // Each pair is a key to write, and the pause after the write. The 800 ms pause lets the other writers finish. The
    // final write to `unwatched` moves the log index past the watched key's index.
    for (key, pause_ms) in [("unwatched", 800), (WATCHED_KEY, 50), (WATCHED_KEY, 0), ("unwatched", 0)] {
        while put(&mut client, &format!("/v1/kv/{key}"), &scene.next_unique_value().to_string()).await.is_none() {}
        scene.pause(pause_ms, pause_ms).await;
    }
    tokio::time::sleep(Duration::from_millis(WAKE_DELAY_MS_MAX * 11 / 10)).await;
}

/// Sends blocking queries for `WATCHED_KEY`, and periodically switches to a random server.
pub async fn run_watcher(scene: SharedClientState, number: u64) {
    while scene.running.load(Ordering::Relaxed) {
        // Query only servers: a client agent would forward the query to an arbitrary server.
        let door = scene.random_below(scene.plan.servers);
        let mut client = scene.client(&format!("watcher{number}"), door);
        let mut seen = 0;
        for _ in 0..1 + scene.random_below(20) {
            // Normally, the query waits for an index above `seen`. To simulate the bug `late_subscriptions`, the
            // watcher sends an index that is too high, so the query may miss the next change.
            //
            // `?stale` makes the agent answer from its own state, even if other agents have newer state.
            let past = if scene.plan.bugs.late_subscriptions { seen + 2 } else { seen };
            let path = format!("/v1/kv/{WATCHED_KEY}?stale&wait=60s&index={past}");
            let asleep = scene.register_blocking_query(door, seen);
            let answer = request_with_timeout(&mut client, "GET", &path, String::new(), WATCHER_TIMEOUT).await;
            scene.unregister_blocking_query(asleep);
            match answer.filter(|answer| matches!(answer.status, 200 | 404)).and_then(|answer| answer.index) {
                Some(index) if scene.running.load(Ordering::Relaxed) => seen = index,
                Some(_) | None => break,
            }
        }
        scene.pause(10, 200).await;
    }
}
