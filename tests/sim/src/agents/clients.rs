//! The HTTP clients of a simulated cluster. They treat all agents as interchangeable.
//!
//! The histories of the KV and lock clients must be linearizable. Each ledger writer writes a series of distinct keys
//! and records the acknowledged writes, which must survive. The registrar repeatedly registers one service. Watchers
//! send blocking queries for a key that another client keeps changing. Each client reports its requests and responses
//! to the invariant checkers.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::observe::WAKE_DELAY_MS_MAX;
use super::scene::ClientContext;
use crate::client::{Client, Response};
use crate::clients::kv::decode_entry_value;
use linear::{Call, KeyOperation, KeyResponse, KeyState};

/// The keys shared by all KV clients.
const KEYS: [&str; 3] = ["x", "y", "z"];

/// The number of sessions. They never expire.
const SESSIONS: u8 = 3;

/// The key that watchers watch.
pub const WATCHED_KEY: &str = "watched";

/// The name under which the durability checker records the health status of the service `web`.
pub const SERVICE_STATUS_RECORD: &str = "status of web";

/// The request timeout of a client.
pub const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The request timeout of a watcher.
const WATCHER_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates an external node and the sessions that the clients need, and returns the session IDs.
pub async fn create_node_and_sessions(scene: ClientContext) -> Vec<String> {
    let mut client = scene.client("prepare", 0);
    let node = json!({ "Node": "n", "Address": "10.1.0.1" }).to_string();
    let session = json!({ "Node": "n", "Checks": [], "LockDelay": "0s" }).to_string();
    while put(&mut client, "/v1/catalog/register", &node).await.is_none() {}
    let mut sessions = Vec::new();
    while sessions.len() < usize::from(SESSIONS) {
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
enum Outcome {
    Done(bool),
    /// The write was definitely not applied.
    Refused,
    Unknown,
}

async fn write(client: &mut Client, method: &str, path: &str, body: String) -> Outcome {
    match request_with_timeout(client, method, path, body, REQUEST_TIMEOUT).await {
        Some(response) if response.status == 200 => match response.body.trim_ascii() {
            b"true" => Outcome::Done(true),
            b"false" => Outcome::Done(false),
            _ => Outcome::Unknown,
        },
        Some(response) if response.body.trim_ascii() == b"No cluster leader" => Outcome::Refused,
        Some(response) if response.body.starts_with(b"the write was rejected") => Outcome::Refused,
        Some(_) | None => Outcome::Unknown,
    }
}

/// Reads and writes the shared keys.
pub async fn run_kv_client(scene: ClientContext, number: u64) {
    let mut seen = [(None, 0); KEYS.len()];
    while scene.is_writing() {
        scene.pause(2, 80).await;
        let (door, mut client) = scene.random_client(&format!("client{number}"));
        for _ in 0..scene.random_below(6) {
            let place = scene.random_below(KEYS.len());
            let key = KEYS[place];
            let value = scene.next_value();
            let session = scene.random_below(usize::from(SESSIONS));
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
            let call = scene.checks().histories.record_call(key, asked);
            match how {
                None => {
                    if let Some((found, index)) = get(&scene, door, &mut client, key).await {
                        seen[place] = (found.value, index);
                        scene.checks().histories.record_response(&call, KeyResponse::Read(found));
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
    scene: &ClientContext,
    client: &mut Client,
    call: &Call,
    asked: KeyOperation,
    path: &str,
    value: u64,
) {
    let outcome = match asked {
        KeyOperation::Delete => write(client, "DELETE", path, String::new()).await,
        _ => write(client, "PUT", path, value.to_string()).await,
    };
    let mut checks = scene.checks();
    match outcome {
        Outcome::Done(done) => checks.histories.record_response(call, KeyResponse::Done(done)),
        Outcome::Refused => checks.histories.record_no_effect(call),
        Outcome::Unknown => {}
    }
}

/// Performs a read that must be linearizable. Returns the key's state and its modify index.
async fn get(scene: &ClientContext, door: usize, client: &mut Client, key: &str) -> Option<(KeyState, u64)> {
    let believes_itself = scene.plan.bugs.stale_leader_reads && scene.believes_is_leader(door);
    let mode = match (believes_itself, scene.plan.freezes_clocks, scene.random_below(10)) {
        // The injected bug `stale_leader_reads` turns this read into a stale read.
        (true, _, _) => "?stale",
        (false, true, _) | (false, false, 0..3) => "?consistent",
        (false, false, _) => "",
    };
    let query = format!("{key} of host {door}");
    let floor = scene.checks().index.min_valid_index(&query);
    let response =
        request_with_timeout(client, "GET", &format!("/v1/kv/{key}{mode}"), String::new(), REQUEST_TIMEOUT).await?;
    if !matches!(response.status, 200 | 404) {
        return None;
    }
    let verdict = scene.checks().index.check_response_index(&query, floor, response.index);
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

/// Runs a ledger writer, which writes each of its KV keys once and records which writes were acknowledged.
pub async fn run_ledger_writer(scene: ClientContext, number: u64) {
    for page in 0u64.. {
        scene.pause(20, 250).await;
        if !scene.is_writing() {
            return;
        }
        let (_, mut client) = scene.random_client(&format!("ledger{number}"));
        let key = format!("ledger/{number}/{page}");
        scene.checks().durability.record_write_started(&key, Some("1"));
        match write(&mut client, "PUT", &format!("/v1/kv/{key}"), "1".to_owned()).await {
            Outcome::Done(_) => scene.checks().durability.record_acknowledged(&key, Some("1")),
            Outcome::Refused => scene.checks().durability.record_rejected(&key),
            Outcome::Unknown => {}
        }
    }
}

/// Repeatedly registers an instance of `web` on the external node, with a random status.
pub async fn run_registrar(scene: ClientContext) {
    while scene.is_writing() {
        scene.pause(50, 600).await;
        let status = ["passing", "warning", "critical"][scene.random_below(3)];
        let body = json!({
            "Node": "n", "Address": "10.1.0.1", "Service": { "ID": "web1", "Service": "web", "Port": 80 },
            "Check": { "CheckID": "web1", "Name": "web", "ServiceID": "web1", "Status": status }
        });
        let (_, mut client) = scene.random_client("registrar");
        scene.checks().durability.record_write_started(SERVICE_STATUS_RECORD, Some(status));
        match write(&mut client, "PUT", "/v1/catalog/register", body.to_string()).await {
            Outcome::Done(_) => scene.checks().durability.record_acknowledged(SERVICE_STATUS_RECORD, Some(status)),
            Outcome::Refused => scene.checks().durability.record_rejected(SERVICE_STATUS_RECORD),
            Outcome::Unknown => {}
        }
    }
}

/// Changes the watched key at random intervals.
pub async fn change_watched_key(scene: ClientContext) {
    while scene.is_writing() {
        scene.pause(20, 700).await;
        let (_, mut client) = scene.random_client("changer");
        let value = scene.next_value().to_string();
        write(&mut client, "PUT", &format!("/v1/kv/{WATCHED_KEY}"), value).await;
    }
}

/// Writes the last values of the watched key, in consecutive log entries. This function runs after the other writers
/// have stopped, because any later change would wake the watchers and so hide a lost wake-up.
pub async fn write_final_watched_values(scene: ClientContext) {
    let (_, mut client) = scene.random_client("changer");
    // The first pause lets the other writers finish. The last write moves the log index past the watched key's index.
    for (key, pause_ms) in [("unwatched", 800), (WATCHED_KEY, 50), (WATCHED_KEY, 0), ("unwatched", 0)] {
        while put(&mut client, &format!("/v1/kv/{key}"), &scene.next_value().to_string()).await.is_none() {}
        scene.pause(pause_ms, pause_ms).await;
    }
    tokio::time::sleep(Duration::from_millis(WAKE_DELAY_MS_MAX * 11 / 10)).await;
}

/// Sends blocking queries for `WATCHED_KEY`, and periodically switches to a random server.
pub async fn run_watcher(scene: ClientContext, number: u64) {
    while scene.running.load(Ordering::Relaxed) {
        // Query only servers: a client agent would forward the query to an arbitrary server.
        let door = scene.random_below(scene.plan.servers);
        let mut client = scene.client(&format!("watcher{number}"), door);
        let mut seen = 0;
        for _ in 0..1 + scene.random_below(20) {
            // Use `?stale`, so that the query tests this agent's own state, even if other agents have newer state.
            let past = if scene.plan.bugs.late_subscriptions { seen + 2 } else { seen };
            let path = format!("/v1/kv/{WATCHED_KEY}?stale&wait=60s&index={past}");
            let asleep = scene.register_query(door, seen);
            let answer = request_with_timeout(&mut client, "GET", &path, String::new(), WATCHER_TIMEOUT).await;
            scene.unregister_query(asleep);
            match answer.filter(|answer| matches!(answer.status, 200 | 404)).and_then(|answer| answer.index) {
                Some(index) if scene.running.load(Ordering::Relaxed) => seen = index,
                Some(_) | None => break,
            }
        }
        scene.pause(10, 200).await;
    }
}
