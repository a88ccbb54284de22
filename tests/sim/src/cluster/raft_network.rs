//! Messages between servers, which may be delayed, lost, duplicated or blocked in one direction.
//!
//! This module implements network faults and tracks which servers are up. Each message is handled in its own task, so a
//! caller's timeout does not cancel the handling, and a response can be lost after the request took effect.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use agent_raft::{Consensus, ResponseFuture, Rpc, Server, Transport, TransportError};
use tokio::time::Instant;

use super::crash_signal::CrashSignal;
use crate::environment::SimRandom;
use crate::trace::Trace;

/// Network conditions: latency, loss and duplication.
#[derive(Clone, Copy, Debug)]
pub struct NetworkConditions {
    /// The minimum one-way delay, in microseconds.
    pub delay_us_min: u64,
    /// The maximum one-way delay outside spikes, in microseconds.
    pub delay_us_max: u64,
    /// The probability that a message is delayed by 20 to 80 ms (a spike), per 1,000 messages.
    pub spikes: u64,
    /// The probability that a message is lost, per 1,000.
    pub lost: u64,
    /// The probability that a message is duplicated, per 1,000.
    pub twice: u64,
}

impl NetworkConditions {
    /// A reliable network within one rack.
    pub const RELIABLE: NetworkConditions =
        NetworkConditions { delay_us_min: 100, delay_us_max: 1_000, spikes: 0, lost: 0, twice: 0 };
    /// A slow and lossy network.
    pub const LOSSY: NetworkConditions =
        NetworkConditions { delay_us_min: 300, delay_us_max: 8_000, spikes: 20, lost: 20, twice: 10 };
}

/// The network between the servers of one simulation. Cheap to clone.
#[derive(Clone)]
pub struct RaftNetwork {
    random: SimRandom,
    trace: Trace,
    inner: Arc<Mutex<Inner>>,
}

struct Inner {
    weather: NetworkConditions,
    /// The blocked directions, as (from, to).
    cut: BTreeSet<(String, String)>,
    /// Whether sending in a blocked direction fails immediately instead of hanging.
    refuses: bool,
    /// The paused servers, which neither send nor receive until the given time.
    paused: BTreeMap<String, Instant>,
    up: BTreeMap<String, Consensus>,
}

impl RaftNetwork {
    /// Creates a reliable network with no servers.
    pub fn new(random: SimRandom, trace: Trace) -> Self {
        let inner = Inner {
            weather: NetworkConditions::RELIABLE,
            cut: BTreeSet::new(),
            refuses: false,
            paused: BTreeMap::new(),
            up: BTreeMap::new(),
        };
        RaftNetwork { random, trace, inner: Arc::new(Mutex::new(inner)) }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the network conditions for all subsequent messages.
    pub fn set_conditions(&self, weather: NetworkConditions) {
        self.inner().weather = weather;
    }

    /// Blocks exactly those directions for which `is_cut` returns true.
    pub fn set_partitions(&self, ids: &[String], is_cut: impl Fn(&str, &str) -> bool) {
        let pairs = ids.iter().flat_map(|from| ids.iter().map(move |to| (from.clone(), to.clone())));
        let cut = pairs.filter(|(from, to)| from != to && is_cut(from, to)).collect();
        let refuses = self.random.chance_per_mille(500);
        let mut inner = self.inner();
        inner.cut = cut;
        inner.refuses = refuses;
    }

    /// Pauses a server's process for `time`.
    pub fn pause(&self, id: &str, time: Duration) {
        self.inner().paused.insert(id.to_owned(), Instant::now() + time);
    }

    /// Removes all partitions and pauses, and restores reliable conditions.
    pub fn heal(&self) {
        let mut inner = self.inner();
        inner.weather = NetworkConditions::RELIABLE;
        inner.cut.clear();
        inner.paused.clear();
    }

    /// Connects a server to the network.
    pub fn connect_server(&self, id: &str, consensus: Consensus) {
        self.inner().up.insert(id.to_owned(), consensus);
    }

    /// Disconnects a server from the network.
    pub fn disconnect_server(&self, id: &str) {
        let unplugged = self.inner().up.remove(id);
        // Drop the consensus handle outside the lock, because dropping it may send a message.
        drop(unplugged);
    }

    /// Returns the one-way delay of a message, or `None` if the message is lost.
    fn transit_delay(&self, from: &str, to: &str) -> Option<Duration> {
        let (weather, is_cut, until) = {
            let inner = self.inner();
            let is_cut = inner.cut.contains(&(from.to_owned(), to.to_owned()));
            let until = inner.paused.get(from).max(inner.paused.get(to)).copied();
            (inner.weather, is_cut, until)
        };
        if is_cut || self.random.chance_per_mille(weather.lost) {
            return None;
        }
        let us = match self.random.chance_per_mille(weather.spikes) {
            true => 20_000 + self.random.below(60_000),
            false => weather.delay_us_min + self.random.below(weather.delay_us_max - weather.delay_us_min + 1),
        };
        let paused = until.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()));
        Some(paused + Duration::from_micros(us))
    }

    async fn deliver(self, to: String, after: Duration, rpc: Rpc, body: Vec<u8>) -> Result<Vec<u8>, TransportError> {
        tokio::time::sleep(after).await;
        let consensus = self.inner().up.get(&to).cloned();
        let Some(consensus) = consensus else { return Err(TransportError::Unreachable(to)) };
        Ok(consensus.handle(rpc, &body).await?)
    }

    async fn send(&self, from: &str, to: &str, rpc: Rpc, body: Vec<u8>) -> Result<Vec<u8>, TransportError> {
        let size = body.len();
        let there = self.transit_delay(from, to);
        self.trace.note(format_args!("{from} > {to} {rpc:?} {size} {there:?}"));
        let Some(after) = there else { return self.simulate_lost_message(from, to).await };
        let is_raft = !matches!(rpc, Rpc::Forward | Rpc::Change);
        let weather = self.inner().weather;
        // Forwarded writes and membership changes use TCP, which delivers once. Raft's own messages may be duplicated.
        if is_raft && self.random.chance_per_mille(weather.twice) {
            let late = after + Duration::from_micros(self.random.below(50_000));
            tokio::spawn(self.clone().deliver(to.to_owned(), late, rpc, body.clone()));
        }
        let delivery = tokio::spawn(self.clone().deliver(to.to_owned(), after, rpc, body));
        let answer = delivery.await.map_err(|_| TransportError::Broken("the other side broke".to_owned()))?;
        let back = self.transit_delay(to, from);
        let shown = answer.as_ref().map(Vec::len);
        self.trace.note(format_args!("{from} < {to} {rpc:?} {shown:?} {back:?}"));
        match back {
            Some(after) => tokio::time::sleep(after).await,
            None => return self.simulate_broken_connection().await,
        }
        answer
    }

    async fn simulate_lost_message(&self, from: &str, to: &str) -> Result<Vec<u8>, TransportError> {
        let is_refused = {
            let inner = self.inner();
            inner.refuses && inner.cut.contains(&(from.to_owned(), to.to_owned()))
        };
        if is_refused {
            tokio::time::sleep(Duration::from_millis(1)).await;
            return Err(TransportError::Unreachable(to.to_owned()));
        }
        self.simulate_broken_connection().await
    }

    /// Simulates a connection that goes silent and breaks after a while.
    async fn simulate_broken_connection(&self) -> Result<Vec<u8>, TransportError> {
        tokio::time::sleep(Duration::from_millis(self.random.below(1_500))).await;
        Err(TransportError::Broken("the connection fell silent".to_owned()))
    }
}

/// The transport of one server process.
pub struct SimTransport {
    /// The ID of the server that sends messages through this transport.
    pub from: String,
    /// The signal that fires when the process crashes.
    pub gone: Arc<CrashSignal>,
    /// The network.
    pub wires: RaftNetwork,
}

impl Transport for SimTransport {
    fn call<'a>(&'a self, target: &'a Server, rpc: Rpc, body: Vec<u8>) -> ResponseFuture<'a> {
        Box::pin(async move {
            // A crashed server sends nothing.
            self.gone
                .run_until_crashed(self.wires.send(&self.from, &target.id, rpc, body))
                .await
                .unwrap_or_else(|| Err(TransportError::Unreachable("this server is gone".to_owned())))
        })
    }
}
