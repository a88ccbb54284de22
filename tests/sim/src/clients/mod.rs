//! Simulated clients of the agent, one module per workload. They run until the simulation's deadline.

pub mod catalog;
pub mod kv;
pub mod lock;
pub mod session;
pub mod watcher;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::client::{Client, Response};
use crate::environment::SimRandom;
use crate::invariants::InvariantOracle;
use crate::network::SimNetwork;
use crate::trace::Trace;

/// The state shared by all clients.
#[derive(Clone)]
pub struct SharedClientState {
    /// The random number generator.
    pub random: SimRandom,
    /// The network to the agent.
    pub network: SimNetwork,
    /// The agent's address.
    pub agent: SocketAddr,
    /// The event trace.
    pub trace: Trace,
    /// The invariant checkers.
    pub oracle: InvariantOracle,
    /// The time at which writers stop.
    pub writes_end: Instant,
    /// The time at which all clients stop.
    pub ends: Instant,
}

impl SharedClientState {
    /// Returns a new client for the agent.
    pub fn client(&self, name: &str) -> Client {
        Client::new(name, self.agent, Arc::new(self.network.clone()), &self.trace)
    }

    /// Sleeps for a random duration of `from_ms` to `to_ms` milliseconds.
    pub async fn pause(&self, from_ms: u64, to_ms: u64) {
        tokio::time::sleep(Duration::from_millis(from_ms + self.random.below(to_ms - from_ms + 1))).await;
    }

    /// Reads `query`, and checks that the response's index is not lower than the index of an earlier read.
    ///
    /// # Errors
    /// Fails if the connection is refused or breaks.
    pub async fn read(&self, client: &mut Client, query: &str, parameters: &str) -> io::Result<Response> {
        let floor = self.oracle.checkers().index.min_response_index(query);
        let response = client.request("GET", &format!("{query}{parameters}"), "").await?;
        if matches!(response.status, 200 | 404) {
            let verdict = self.oracle.checkers().index.check_response_index(query, floor, response.index);
            self.oracle.record_violation(verdict);
        }
        Ok(response)
    }

    /// Sends a write. Returns the body of a 200 response, or `None` if the outcome is unknown.
    pub async fn write(&self, client: &mut Client, path: &str, body: &str) -> Option<String> {
        let response = client.request("PUT", path, body.to_owned()).await.ok()?;
        (response.status == 200).then(|| String::from_utf8_lossy(&response.body).into_owned())
    }
}
