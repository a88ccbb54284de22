//! Subscribers that build a replica of a KV prefix solely from its event stream.
//!
//! Some subscribers stay connected to an agent until the stream ends; others disconnect after a few events. Both kinds
//! then connect to a random agent over the faulty network, and resume from their last event. A replica must match the
//! result of every KV read, unless that result is newer than the replica. The replica must also match the final state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, sleep};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use real::http::{Connection, Response};
use real::namespaces::Host;
use real::pool::{Pool, poll_until};
use serde_json::{Value, json};

use crate::record::WorkloadRecorder;

/// The watched prefixes, assigned to the subscribers round-robin. The empty prefix covers all keys. `record/` has the
/// keys that belong to a single workload client. `linear/` has the keys that several clients modify, which are removed
/// with recursive deletes.
const WATCHED_PREFIXES: [&str; 3] = ["", "record/", "linear/"];

/// The timeout for connecting to an agent.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a replica may take to catch up with the final state. It is also the read timeout of a stream. A stream that
/// stays silent this long is considered dead, because a live stream sends a heartbeat every 25 seconds.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of events between two checks of a replica. The checks are frequent, because a missed change is detectable
/// only until the same key changes again.
const EVENTS_PER_REPLICA_CHECK: u64 = 10;

/// Half of the subscribers disconnect on purpose after a random number of events. This is the maximum of that number.
const EVENTS_PER_STREAM_MAX: u64 = 200;

/// A subscriber's replica of the keys under a prefix.
pub struct KvReplica {
    prefix: &'static str,
    place: usize,
    told: Mutex<ReplicaState>,
    is_newer: Condvar,
}

#[derive(Default)]
struct ReplicaState {
    /// The index of the last event.
    index: u64,
    entries: BTreeMap<String, Value>,
    events: u64,
    streams: u64,
    resets: u64,
    /// The number of times that the replica was compared with the result of a KV read.
    compared: u64,
}

struct KvSubscriber {
    record: Arc<WorkloadRecorder>,
    copy: Arc<KvReplica>,
    agents: Vec<Ipv4Addr>,
    random: StdRng,
}

/// Starts a subscriber on every host, connected to the local agent at first. Subscribers run until the process exits.
pub fn start(record: &Arc<WorkloadRecorder>, hosts: &[Host]) -> Vec<Arc<KvReplica>> {
    let agents: Vec<Ipv4Addr> = hosts.iter().map(|host| host.address).collect();
    let start = |(place, host): (usize, &Host)| {
        let prefix = WATCHED_PREFIXES[place % WATCHED_PREFIXES.len()];
        let copy = Arc::new(KvReplica { prefix, place, told: Mutex::default(), is_newer: Condvar::new() });
        let random = StdRng::seed_from_u64(place as u64);
        let follower =
            KvSubscriber { record: Arc::clone(record), copy: Arc::clone(&copy), agents: agents.clone(), random };
        let host = host.clone();
        drop(thread::spawn(move || {
            host.enter();
            follower.keep_replica_updated();
        }));
        copy
    };
    hosts.iter().enumerate().map(start).collect()
}

impl KvSubscriber {
    fn random_below(&mut self, bound: u64) -> u64 {
        self.random.next_u64() % bound
    }

    fn keep_replica_updated(mut self) {
        let mut agent = self.agents[self.copy.place];
        loop {
            let stays = self.copy.place.is_multiple_of(2);
            let events_max = if stays { u64::MAX } else { 1 + self.random_below(EVENTS_PER_STREAM_MAX) };
            if self.stream_events_from(agent, events_max).is_err() {
                // The agent may be down for a while.
                sleep(Duration::from_millis(100));
            }
            let next = usize::try_from(self.random_below(self.agents.len() as u64)).expect("a small number");
            agent = self.agents[next];
        }
    }

    /// Opens an event stream at `agent`, resuming after the last event that the replica has applied. Applies events
    /// until `events_max` have arrived or the stream ends.
    fn stream_events_from(&self, agent: Ipv4Addr, events_max: u64) -> io::Result<()> {
        let KvReplica { prefix, .. } = *self.copy;
        let stream = TcpStream::connect_timeout(&SocketAddr::from((agent, 8500)), CONNECT_TIMEOUT)?;
        let mut connection = Connection::from_stream(stream)?.with_read_timeout(DELIVERY_TIMEOUT)?;
        let last = self.copy.lock_state().index;
        let request =
            format!("GET /v1/kv/{prefix}?recurse&stream HTTP/1.1\r\nHost: agent\r\nLast-Event-ID: {last}\r\n\r\n");
        connection.send(request.as_bytes())?;
        let status = connection.read_response_head()?.status;
        if status != 200 {
            let refused = (status < 500).then(|| format!("{} was refused with {status}", self.copy));
            self.record.record_violation_if_error(refused.map_or(Ok(()), Err));
            return Err(io::Error::other(format!("status {status}")));
        }
        self.copy.lock_state().streams += 1;
        let mut text = Vec::new();
        let mut events = 0;
        while events < events_max {
            match connection.read_chunk()? {
                last if last.is_empty() => return Err(io::ErrorKind::UnexpectedEof.into()),
                chunk => text.extend(chunk),
            }
            while let Some(end) = text.windows(2).position(|pair| pair == b"\n\n") {
                let event: Vec<u8> = text.drain(..end + 2).collect();
                if event[0] != b':' {
                    self.record.record_violation_if_error(self.copy.apply(&String::from_utf8_lossy(&event)));
                    events += 1;
                    if events % EVENTS_PER_REPLICA_CHECK == 0 {
                        // If the KV read fails, skip this comparison. The replica is compared again later.
                        let _ = self.compare_replica_with_agent(agent);
                    }
                }
            }
        }
        Ok(())
    }

    /// Reads the watched keys from `agent` and compares them with this subscriber's replica. Skips the comparison if
    /// the response is newer than the replica.
    fn compare_replica_with_agent(&self, agent: Ipv4Addr) -> io::Result<()> {
        let stream = TcpStream::connect_timeout(&SocketAddr::from((agent, 8500)), CONNECT_TIMEOUT)?;
        let path = format!("/v1/kv/{}?recurse", self.copy.prefix);
        let answer = Connection::from_stream(stream)?.with_read_timeout(CONNECT_TIMEOUT)?.request("GET", &path, b"")?;
        if let Some((index, entries)) = parse_index_and_entries(&answer) {
            let mut told = self.copy.lock_state();
            // Compare only if the replica has caught up with the index of the response.
            if told.index >= index {
                told.compared += 1;
                let differences = told.check_entries_equal(&entries);
                drop(told);
                self.record.record_violation_if_error(
                    differences.map_err(|what| format!("{}, differs after index {index}:{what}", self.copy)),
                );
            }
        }
        Ok(())
    }
}

impl ReplicaState {
    /// Returns an error that lists the keys that differ from `should`.
    fn check_entries_equal(&self, should: &BTreeMap<String, Value>) -> Result<(), String> {
        let names: BTreeSet<&String> = self.entries.keys().chain(should.keys()).collect();
        let shown = |entry: Option<&Value>| entry.map_or("nothing".to_owned(), Value::to_string);
        let differ = names.into_iter().filter(|name| self.entries.get(*name) != should.get(*name));
        let differ: String = differ
            .map(|name| format!("\n  {name} is {}, and not {}", shown(self.entries.get(name)), shown(should.get(name))))
            .collect();
        if differ.is_empty() { Ok(()) } else { Err(differ) }
    }
}

impl KvReplica {
    fn lock_state(&self) -> MutexGuard<'_, ReplicaState> {
        self.told.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn apply(&self, event: &str) -> Result<(), String> {
        let field = |name: &str| event.lines().find_map(|line| line.strip_prefix(name));
        let index = field("id: ").and_then(|index| index.parse::<u64>().ok());
        let news =
            field("data: ").map_or(Some(json!({"Deleted": [], "Changed": []})), |news| serde_json::from_str(news).ok());
        let (Some(index), Some(news)) = (index, news) else {
            return Err(format!("{self} was told {event:?}"));
        };
        let list = |name: &str| news[name].as_array().cloned().ok_or_else(|| format!("{self} was told {event:?}"));
        let deleted = list("Deleted")?;
        let changed = list("Changed")?;
        let mut told = self.lock_state();
        if index < told.index {
            return Err(format!("the events of follower {} went from {} back to {index}", self.place + 1, told.index));
        }
        told.index = index;
        told.events += 1;
        if news["Reset"] == true {
            told.resets += 1;
            told.entries.clear();
        }
        for key in deleted {
            told.entries.remove(key.as_str().unwrap_or_default());
        }
        told.entries.extend(changed.into_iter().map(pair_with_key));
        self.is_newer.notify_all();
        Ok(())
    }

    /// Reads the prefix, waits for the replica to catch up, and compares the replica with the result of the read.
    ///
    /// # Errors
    /// Some keys differ. The message lists them.
    pub fn check_final_state(&self, pool: &Pool) -> Result<(), String> {
        loop {
            let (index, entries) = read_index_and_entries(pool, self.prefix);
            let is_older = |told: &mut ReplicaState| told.index < index;
            let told = self.is_newer.wait_timeout_while(self.lock_state(), DELIVERY_TIMEOUT, is_older);
            let told = told.unwrap_or_else(PoisonError::into_inner).0;
            let at = told.index;
            let differences = told.check_entries_equal(&entries);
            drop(told);
            // Retry if the index has changed. A write that timed out at the client may have been applied after the
            // first read.
            if differences.is_err() && read_index_and_entries(pool, self.prefix).0 != index {
                continue;
            }
            if at < index {
                let what = differences.err().unwrap_or_default();
                return Err(format!("{self}, was told up to index {at} and not {index}:{what}"));
            }
            return differences.map_err(|what| format!("{self}, differs in the end:{what}"));
        }
    }
}

impl fmt::Display for KvReplica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let KvReplica { prefix, place, .. } = self;
        let ReplicaState { entries, events, streams, resets, compared, .. } = &*self.lock_state();
        let keys = entries.len();
        let number = place + 1;
        write!(f, "follower {number} of {prefix:?}: {keys} keys, {events} events, {streams} streams, ")?;
        write!(f, "{resets} resets, {compared} times compared")
    }
}

/// Returns the index and the keys under a prefix, using the default consistency mode.
fn read_index_and_entries(pool: &Pool, prefix: &str) -> (u64, BTreeMap<String, Value>) {
    poll_until(DELIVERY_TIMEOUT, "answer to a default read", || {
        parse_index_and_entries(&pool.request(0, "GET", &format!("/v1/kv/{prefix}?recurse"), b"").ok()?)
    })
}

/// Returns the index and the keys of a response, or `None` if the request failed.
fn parse_index_and_entries(answer: &Response) -> Option<(u64, BTreeMap<String, Value>)> {
    let entries = match answer.status {
        200 => serde_json::from_slice(&answer.body).ok()?,
        404 => Vec::new(),
        _ => return None,
    };
    Some((answer.header("x-consul-index")?.parse().ok()?, entries.into_iter().map(pair_with_key).collect()))
}

/// Pairs an entry with its key.
fn pair_with_key(entry: Value) -> (String, Value) {
    (entry["Key"].as_str().unwrap_or_default().to_owned(), entry)
}
