//! A client that writes all week through random agents, and records which writes were acknowledged.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use agent_core::state::State;
use serde_json::json;
use tokio::time::timeout;

use super::catalog_comparison::{EXTERNAL_NODE_ADDRESS, EXTERNAL_NODE_NAME};
use crate::agents::net::Net;
use crate::agents::shared_client_state::CLIENT_IP;
use crate::agents::sockets::HostNetwork;
use crate::client::Client;
use crate::environment::SimRandom;
use crate::invariants::durability::DurabilityChecker;
use crate::trace::Trace;

/// The request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of writes in a burst.
const WRITES_PER_BURST: usize = 15;

/// The probability that a written key is deleted again, per 1,000.
const DELETE_CHANCE_PER_MILLE: u64 = 200;

/// The state shared by the clients. Cheap to clone.
#[derive(Clone)]
pub struct Workload {
    network: Arc<HostNetwork>,
    trace: Trace,
    random: SimRandom,
    doors: Arc<Mutex<Vec<SocketAddr>>>,
    written: Arc<Mutex<DurabilityChecker>>,
    /// The number of writes left in the current write burst. During a burst, the writer does not sleep between writes.
    burst_writes_left: Arc<AtomicUsize>,
    is_over: Arc<AtomicBool>,
}

/// Sends a request with a timeout. Returns the body if the status is 200.
pub async fn request_ok(client: &mut Client, method: &str, path: &str, body: String) -> Option<Vec<u8>> {
    let answer = timeout(REQUEST_TIMEOUT, client.request(method, path, body)).await.ok()?.ok()?;
    (answer.status == 200).then(|| answer.body.to_vec())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Workload {
    /// Creates the shared state of the simulated HTTP clients, with no agent addresses yet.
    pub fn new(net: &Net, trace: &Trace, random: SimRandom) -> Workload {
        Workload {
            network: Arc::new(HostNetwork { net: net.clone(), host: CLIENT_IP.into() }),
            trace: trace.clone(),
            random,
            doors: Arc::default(),
            written: Arc::default(),
            burst_writes_left: Arc::default(),
            is_over: Arc::default(),
        }
    }

    /// Sets the current HTTP addresses of the agents.
    pub fn set_agent_addresses(&self, doors: Vec<SocketAddr>) {
        *lock(&self.doors) = doors;
    }

    /// Returns a client for one agent.
    pub fn client(&self, who: &str, at: SocketAddr) -> Client {
        Client::new(who, at, self.network.clone(), &self.trace)
    }

    /// Returns a random element of `them`.
    pub fn pick_random<'a, T>(&self, them: &'a [T]) -> &'a T {
        &them[usize::try_from(self.random.below(them.len() as u64)).expect("few of them")]
    }

    fn random_agent_address(&self) -> SocketAddr {
        *self.pick_random(&lock(&self.doors))
    }

    /// Writes new keys until the week ends, and deletes some of them. An acknowledged write or deletion must persist.
    pub async fn run_kv_writer(self) {
        for page in 0u64.. {
            self.pause().await;
            if self.is_over.load(Ordering::Relaxed) {
                return;
            }
            let key = format!("ledger/{page}");
            // Delete the key only if its write was acknowledged, because a write that is still in flight could be
            // applied after the deletion.
            let is_written = self.write_or_delete(&key, Some("written")).await;
            if is_written && self.random.chance_per_mille(DELETE_CHANCE_PER_MILLE) {
                self.write_or_delete(&key, None).await;
            }
        }
    }

    /// Sleeps for a few seconds between two writes, unless `start_write_burst` has requested a rapid series of writes.
    async fn pause(&self) {
        for _ in 0..self.random.below(8) {
            if self.burst_writes_left.load(Ordering::Relaxed) > 0 {
                self.burst_writes_left.fetch_sub(1, Ordering::Relaxed);
                return;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// Starts a rapid series of writes, so that the week's next `Event` happens while writes are in flight.
    pub fn start_write_burst(&self) {
        self.burst_writes_left.store(WRITES_PER_BURST, Ordering::Relaxed);
    }

    /// Writes or deletes a key. Returns whether the request was acknowledged.
    async fn write_or_delete(&self, key: &str, value: Option<&str>) -> bool {
        lock(&self.written).record_write_started(key, value);
        let method = if value.is_some() { "PUT" } else { "DELETE" };
        let path = format!("/v1/kv/{key}");
        let mut client = self.client("user", self.random_agent_address());
        let answer = request_ok(&mut client, method, &path, value.unwrap_or_default().to_owned()).await;
        let is_done = answer.is_some_and(|body| body.trim_ascii() == b"true");
        if is_done {
            lock(&self.written).record_acknowledged(key, value);
        }
        is_done
    }

    /// Registers an external node, retrying until it succeeds.
    pub async fn register_external_node(self) {
        let node = json!({ "Node": EXTERNAL_NODE_NAME, "Address": EXTERNAL_NODE_ADDRESS }).to_string();
        while request_ok(
            &mut self.client("user", self.random_agent_address()),
            "PUT",
            "/v1/catalog/register",
            node.clone(),
        )
        .await
        .is_none()
        {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// Stops the writer.
    pub fn stop_writing(&self) {
        self.is_over.store(true, Ordering::Relaxed);
    }

    /// Discards the record of writes. Call this when all writes may have been lost.
    pub fn clear_recorded_writes(&self) {
        *lock(&self.written) = DurabilityChecker::default();
    }

    /// Checks that `state` reflects every acknowledged write.
    ///
    /// # Errors
    /// An acknowledged write or deletion is missing.
    pub fn verify_writes(&self, state: &State) -> Result<(), String> {
        let written = lock(&self.written);
        let found = |key: &str| state.kv.contains_key(key).then_some("written");
        written.records_with_prefix("ledger/").iter().try_for_each(|key| written.check_read(key, found(key)))
    }
}
