//! Protects the agent's memory and file descriptors from the clients of gateways, which are not authenticated.

use std::sync::Arc;

use agent_node_rules::pressure::{Level, gateway_clients_max};
use agent_runtime::env::Stream;
use tokio::sync::watch;
use tokio_util::io::InspectReader;

use super::GatewaySource;
use crate::counter::{ConcurrencyCounter, ConcurrencySlot};
use crate::http::WarningRateLimiter;

/// The estimated buffer space that a connection or request can fill even if its client sends nothing. For example, a
/// response fills buffers when the client does not read it.
const BUFFER_ESTIMATE_BYTES: u64 = 256 << 10;

/// The connection and request limits that all ingress and API gateways of an agent share.
pub struct GatewayCapacity {
    limit: usize,
    connections: Arc<ConcurrencyCounter>,
    requests: Arc<ConcurrencyCounter>,
    log: WarningRateLimiter,
}

impl GatewayCapacity {
    /// Creates the capacity for a process that may open `open_files_max` files; `None` is unlimited.
    pub fn new(open_files_max: Option<u64>) -> GatewayCapacity {
        let limit = gateway_clients_max(open_files_max);
        GatewayCapacity {
            limit,
            connections: Arc::default(),
            requests: Arc::default(),
            log: WarningRateLimiter::default(),
        }
    }

    fn admit(&self, counter: &Arc<ConcurrencyCounter>) -> Option<ConcurrencySlot> {
        let slot = counter.try_acquire_slot(Some(self.limit));
        if slot.is_none() && self.log.try_acquire() {
            tracing::warn!(
                limit = self.limit,
                "gateways are rejecting clients at their limit of connections or requests, which depends on the \
                 agent's open file limit (ulimit -n)"
            );
        }
        slot
    }
}

/// Admits the connections and requests of one listener.
pub(super) struct OverloadGuard {
    capacity: Arc<GatewayCapacity>,
    source: Arc<dyn GatewaySource>,
    level: Option<watch::Receiver<Level>>,
}

impl OverloadGuard {
    pub fn new(capacity: &Arc<GatewayCapacity>, source: &Arc<dyn GatewaySource>) -> OverloadGuard {
        OverloadGuard { capacity: Arc::clone(capacity), source: Arc::clone(source), level: source.shedding_level() }
    }

    fn admit(&self, counter: &Arc<ConcurrencyCounter>) -> Option<ConcurrencySlot> {
        if self.level.as_ref().is_some_and(|level| level.borrow().rejects_gateway_clients()) {
            return None;
        }
        self.capacity.admit(counter).inspect(|_| self.source.record_input(BUFFER_ESTIMATE_BYTES))
    }

    /// Reserves a slot for a new connection. Dropping the slot releases it.
    ///
    /// Returns `None` if the connection limit is reached or the agent is shedding load. All ingress and API gateways of
    /// the agent share that limit.
    pub fn admit_connection(&self) -> Option<ConcurrencySlot> {
        self.admit(&self.capacity.connections)
    }

    /// Reserves a slot for a new request. Dropping the slot releases it.
    ///
    /// Returns `None` if the request limit is reached or the agent is shedding load. All ingress and API gateways of
    /// the agent share that limit.
    pub fn admit_request(&self) -> Option<ConcurrencySlot> {
        self.admit(&self.capacity.requests)
    }

    /// Wraps a client's stream to report every read to the agent, so that heavy input makes the agent measure its
    /// memory usage sooner.
    pub fn with_read_reporting(&self, stream: Box<dyn Stream>) -> Box<dyn Stream> {
        if self.level.is_none() {
            return stream;
        }
        let source = Arc::clone(&self.source);
        Box::new(InspectReader::new(stream, move |bytes| source.record_input(bytes.len() as u64)))
    }

    /// Resolves when memory is so short that open connections must be closed.
    pub async fn until_out_of_memory(&self) {
        let Some(mut level) = self.level.clone() else { return std::future::pending().await };
        // Ignore an error, which means that the agent is stopping.
        drop(level.wait_for(|level| level.disconnects_gateway_clients()).await);
    }
}
