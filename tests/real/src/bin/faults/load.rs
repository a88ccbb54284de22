//! The workload: four busy clients per agent, each running on the agent's host.
//!
//! There are three kinds of clients. Shared-key clients read, write, check-and-set, lock, unlock and delete a common
//! set of keys. Record writers put and remove their own records, which are keys or services. Watchers send blocking
//! queries for a key named `bell`, and occasionally write to it. If a write to a record has an unknown outcome, the
//! writer never touches that record again, because the request may still be in flight and may be applied at any time.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle, sleep};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use linear::{KeyOperation, KeyResponse, KeyState};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use real::http::{Connection, Response};
use real::namespaces::Host;
use real::pool::{Pool, poll_until};
use serde_json::{Value, json};

use crate::record::WorkloadRecorder;

/// The client request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The names of the keys that the clients share. Each epoch (one round of fault injection) has its own set of these
/// keys, under `linear/EPOCH/`.
const KEYS: [&str; 3] = ["x", "y", "z"];

/// The number of sessions that take locks.
const SESSIONS: usize = 3;

/// The number of records that each writer modifies.
const RECORDS_PER_WRITER: u64 = 40;

/// Creates the sessions with which the clients lock keys. They have no TTL or health check, so they last as long as the
/// first server's node is registered.
pub fn create_lock_sessions(pool: &Pool) -> Vec<String> {
    let create = || {
        let body = br#"{"Name": "faults", "Checks": [], "LockDelay": "0s"}"#;
        let answer = pool.request(0, "PUT", "/v1/session/create", body).ok()?;
        let created: Value = serde_json::from_slice(&answer.body).ok()?;
        Some(created["ID"].as_str()?.to_owned())
    };
    (0..SESSIONS).map(|_| poll_until(REQUEST_TIMEOUT, "session", create)).collect()
}

/// Starts the four workload clients of one agent. Returns the threads of three of them, which exit when the run ends.
/// The fourth client sends blocking queries until the process exits.
pub fn start(record: &Arc<WorkloadRecorder>, place: usize, host: &Host) -> Vec<JoinHandle<()>> {
    let user = |number: u64| WorkloadClient {
        record: Arc::clone(record),
        place,
        host: host.clone(),
        connection: None,
        random: StdRng::seed_from_u64(number * 1_000 + place as u64),
    };
    let keys = user(1);
    let keys_of_own = user(2);
    let services = user(3);
    let watcher = user(4);
    drop(thread::spawn(move || watcher.watch()));
    vec![
        thread::spawn(move || keys.exercise_shared_keys()),
        thread::spawn(move || keys_of_own.write_records(RecordKind::Key)),
        thread::spawn(move || services.write_records(RecordKind::Service)),
    ]
}

/// The kind of record that a writer maintains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RecordKind {
    Key,
    Service,
}

struct WorkloadClient {
    record: Arc<WorkloadRecorder>,
    place: usize,
    host: Host,
    connection: Option<Connection>,
    random: StdRng,
}

impl WorkloadClient {
    fn random_below(&mut self, bound: u64) -> u64 {
        self.random.next_u64() % bound
    }

    /// Sleeps for a random time between requests.
    fn pause_between_requests(&mut self) {
        let pause = 10 + self.random_below(50);
        sleep(Duration::from_millis(pause));
    }

    fn is_running(&self) -> bool {
        !self.record.is_over.load(Ordering::Relaxed)
    }

    fn request(&mut self, method: &str, path: &str, body: &[u8], patience: Duration) -> io::Result<Response> {
        let answer = self.connection().and_then(|connection| {
            let mut connection = connection.with_read_timeout(patience)?;
            let answer = connection.request(method, path, body)?;
            Ok((connection, answer))
        });
        match answer {
            Ok((connection, answer)) => {
                self.connection = Some(connection);
                Ok(answer)
            }
            Err(error) => {
                // The agent may be down for a while.
                sleep(Duration::from_millis(100));
                Err(error)
            }
        }
    }

    fn connection(&mut self) -> io::Result<Connection> {
        match self.connection.take() {
            Some(connection) => Ok(connection),
            None => Connection::open(self.host.address),
        }
    }

    fn exercise_shared_keys(mut self) {
        self.host.enter();
        let mut seen = (0, [(None, 0_u64); KEYS.len()]);
        while self.is_running() {
            self.pause_between_requests();
            let epoch = self.record.current_epoch();
            if seen.0 != epoch {
                seen = (epoch, [(None, 0); KEYS.len()]);
            }
            let place = usize::try_from(self.random_below(KEYS.len() as u64)).expect("a small number");
            if let Some(now) = self.run_random_key_operation(epoch, KEYS[place], seen.1[place]) {
                seen.1[place] = now;
            }
        }
    }

    /// Performs a random operation on a key. After a read, returns the value and index.
    fn run_random_key_operation(
        &mut self,
        epoch: u64,
        key: &str,
        seen: (Option<u64>, u64),
    ) -> Option<(Option<u64>, u64)> {
        let path = format!("/v1/kv/linear/{epoch}/{key}");
        let value = self.record.next_value();
        let number = self.random_below(SESSIONS as u64);
        let session = self.record.sessions[usize::try_from(number).expect("a small number")].clone();
        let session_number = u8::try_from(number).expect("a small number");
        let (asked, parameters) = match self.random_below(100) {
            0..30 => (KeyOperation::Get, String::new()),
            30..45 => (KeyOperation::Get, "?consistent".to_owned()),
            45..68 => (KeyOperation::Put(value), String::new()),
            68..82 => (KeyOperation::Cas(seen.0, value), format!("?cas={}", seen.1)),
            82..90 => (KeyOperation::Lock(session_number, value), format!("?acquire={session}")),
            90..97 => (KeyOperation::Unlock(session_number, value), format!("?release={session}")),
            _ => (KeyOperation::Delete, String::new()),
        };
        let method = match asked {
            KeyOperation::Get => "GET",
            KeyOperation::Delete => "DELETE",
            KeyOperation::Put(_) | KeyOperation::Cas(..) | KeyOperation::Lock(..) | KeyOperation::Unlock(..) => "PUT",
        };
        let open = self.record.record_call(epoch, key, asked);
        let body = if method == "PUT" { value.to_string() } else { String::new() };
        let answer = self.request(method, &format!("{path}{parameters}"), body.as_bytes(), REQUEST_TIMEOUT);
        match answer {
            Ok(answer) if asked == KeyOperation::Get && matches!(answer.status, 200 | 404) => {
                let (now, index) = self.parse_key_state(&answer);
                self.record.record_response(&open, KeyResponse::Read(now));
                return Some((now.value, index));
            }
            Ok(answer) if answer.status == 200 => {
                self.record.record_response(&open, KeyResponse::Done(answer.text().trim() == "true"));
            }
            // This error guarantees that nothing was proposed to Raft.
            Ok(answer) if answer.text().contains("No cluster leader") => self.record.record_rejection(&open),
            Ok(_) | Err(_) => self.record.record_unanswered_request(),
        }
        None
    }

    fn parse_key_state(&self, answer: &Response) -> (KeyState, u64) {
        let entry = serde_json::from_slice::<Value>(&answer.body).map_or(Value::Null, |list| list[0].clone());
        let session = entry["Session"].as_str();
        let holder = session.and_then(|session| self.record.sessions.iter().position(|ours| ours == session));
        let key = KeyState { value: decode_entry_number(&entry), holder: holder.map(|place| place as u8) };
        (key, entry["ModifyIndex"].as_u64().unwrap_or(0))
    }

    /// Puts and removes this client's own records.
    fn write_records(mut self, kind: RecordKind) {
        self.host.enter();
        let mut names: Vec<u64> = (0..RECORDS_PER_WRITER).collect();
        let mut next_name = RECORDS_PER_WRITER;
        while self.is_running() {
            self.pause_between_requests();
            let place = usize::try_from(self.random_below(RECORDS_PER_WRITER)).expect("a small number");
            let value = (self.random_below(10) < 8).then(|| 1 + self.record.next_value() % 60_000);
            if self.write_or_remove_record(kind, names[place], value).is_none() {
                names[place] = next_name;
                next_name += 1;
            }
        }
    }

    /// Writes or removes a record. Returns `None` if the outcome is unknown.
    fn write_or_remove_record(&mut self, kind: RecordKind, name: u64, value: Option<u64>) -> Option<()> {
        let place = self.place;
        let record = format_record_name(kind, self.place, name);
        let (method, path, body) = match (kind, value) {
            (RecordKind::Key, Some(value)) => ("PUT", format!("/v1/kv/{record}"), value.to_string()),
            (RecordKind::Key, None) => ("DELETE", format!("/v1/kv/{record}"), String::new()),
            (RecordKind::Service, Some(value)) => {
                let service = json!({"Service": format!("own-{place}"), "ID": record, "Port": value});
                let body = json!({"Node": "records", "Address": "10.88.0.1", "Service": service});
                ("PUT", "/v1/catalog/register".to_owned(), body.to_string())
            }
            (RecordKind::Service, None) => {
                let body = json!({"Node": "records", "ServiceID": record});
                ("PUT", "/v1/catalog/deregister".to_owned(), body.to_string())
            }
        };
        self.record.record_write_started(&record, value);
        let answer = self.request(method, &path, body.as_bytes(), REQUEST_TIMEOUT);
        match answer {
            Ok(answer) if answer.status == 200 && answer.text().trim() == "true" => {
                self.record.record_acknowledged_write(&record, value);
                Some(())
            }
            Ok(_) | Err(_) => {
                self.record.record_unanswered_request();
                None
            }
        }
    }

    /// Watches the `bell` key with blocking queries, and occasionally writes to it.
    fn watch(mut self) {
        self.host.enter();
        let mut index = 0;
        loop {
            let path = format!("/v1/kv/bell?index={index}&wait=10s");
            match self.request("GET", &path, b"", 2 * REQUEST_TIMEOUT) {
                Ok(answer) if matches!(answer.status, 200 | 404) => {
                    let now = answer.header("x-consul-index").and_then(|text| text.parse().ok()).unwrap_or(0);
                    if now < index {
                        let what = format!("the index of the bell went from {index} back to {now}");
                        self.record.record_violation_if_error(Err(format!("agent {}: {what}", self.place + 1)));
                    }
                    index = now;
                    let entry =
                        serde_json::from_slice::<Value>(&answer.body).map_or(Value::Null, |list| list[0].clone());
                    self.record.record_watched_value(self.place, decode_entry_number(&entry).unwrap_or(0).to_string());
                }
                Ok(_) | Err(_) => self.record.record_unanswered_request(),
            }
            if self.is_running() && self.random_below(5) == 0 {
                sleep(Duration::from_millis(200));
                let value = self.record.next_value().to_string();
                // A failure is harmless. The only write to this key that must succeed is the one in
                // `check_final_state`.
                let _ = self.request("PUT", "/v1/kv/bell", value.as_bytes(), REQUEST_TIMEOUT);
            }
        }
    }
}

fn format_record_name(kind: RecordKind, place: usize, name: u64) -> String {
    match kind {
        RecordKind::Key => format!("record/{place}/{name}"),
        RecordKind::Service => format!("service-{place}-{name}"),
    }
}

/// Returns the number stored in a KV entry, or `None` if there is no entry.
fn decode_entry_number(entry: &Value) -> Option<u64> {
    let decoded = STANDARD.decode(entry["Value"].as_str()?).ok()?;
    String::from_utf8(decoded).ok()?.parse().ok()
}

/// Reads all records through one agent, using the default consistency mode.
pub fn read_all_records(pool: &Pool, place: usize) -> BTreeMap<String, u64> {
    let get = |path: &str| poll_until(REQUEST_TIMEOUT, "answer to a default read", || pool.get_json(place, path));
    let keys = get("/v1/kv/record/?recurse");
    let services = get("/v1/catalog/node/records");
    let keys = keys.as_array().into_iter().flatten();
    let keys = keys.filter_map(|entry| Some((entry["Key"].as_str()?.to_owned(), decode_entry_number(entry)?)));
    let services = services["Services"].as_object().into_iter().flatten();
    let services = services.filter_map(|(id, service)| Some((id.clone(), service["Port"].as_u64()?)));
    keys.chain(services).collect()
}
