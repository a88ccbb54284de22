//! Keeps the mesh connections from other datacenters within a share of the memory limit.
//!
//! The number of these connections (tunnels) depends on the clients of a remote gateway, which knows nothing of this
//! server's memory. Without a bound, those clients could make this server reject management requests.

use std::sync::Arc;

use agent_http::message::ApiError;
use agent_node_rules::pressure::Level;
use hyper::StatusCode;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::{LoadShedding, low_memory_error};

/// The memory budget of one tunnel, in bytes. The maximum number of tunnels is the memory limit divided by this budget.
/// A tunnel with a stalled reader buffers about half of the budget.
const MEMORY_BUDGET_PER_TUNNEL_BYTES: u64 = 256 << 10;

/// The maximum number of tunnels, divided by this number, is the threshold for protecting a tunnel: a tunnel is
/// protected if it opens while less than 25% of the maximum are open.
///
/// A protected tunnel stays open longer when memory runs low. It is closed only at the highest shedding level, when
/// gateways also disconnect their clients.
///
/// The other tunnels are closed as soon as low memory makes the server reject writes that add data. Closing them frees
/// memory for those writes, which matter more because they may belong to a rollout.
const PROTECTED_TUNNELS_DIVISOR: usize = 4;

/// The number of tunnels that fit in a memory limit.
#[derive(Debug)]
pub(super) struct TunnelBudget {
    free: Arc<Semaphore>,
    tunnels_max: usize,
}

impl TunnelBudget {
    pub fn new(limit_bytes: u64) -> TunnelBudget {
        let tunnels_max = (limit_bytes / MEMORY_BUDGET_PER_TUNNEL_BYTES).min(1 << 20) as usize;
        TunnelBudget { free: Arc::new(Semaphore::new(tunnels_max)), tunnels_max }
    }
}

/// A tunnel's share of the memory limit. An agent without a memory limit uses the `Default` value.
#[derive(Debug, Default)]
pub struct TunnelSlot(Option<TunnelReservation>);

#[derive(Debug)]
struct TunnelReservation {
    _permit: OwnedSemaphorePermit,
    level: watch::Receiver<Level>,
    must_close: fn(Level) -> bool,
}

impl TunnelSlot {
    /// Holds the slot, and resolves when memory is so low that the tunnel must be closed.
    pub async fn wait_for_memory_pressure(self) {
        let Some(mut share) = self.0 else { return std::future::pending().await };
        let must_close = share.must_close;
        // Ignore the result, because an error only means that the agent is stopping.
        drop(share.level.wait_for(|level| must_close(*level)).await);
    }
}

impl LoadShedding {
    /// Admits a mesh connection from another datacenter or a peer.
    ///
    /// # Errors
    /// 503: the memory limit allows no further connection.
    pub fn admit_tunnel(&self) -> Result<TunnelSlot, ApiError> {
        let Some(limited) = &self.limited else { return Ok(TunnelSlot::default()) };
        let TunnelBudget { free, tunnels_max } = &limited.tunnels;
        let is_protected = tunnels_max - free.available_permits() < tunnels_max / PROTECTED_TUNNELS_DIVISOR;
        let must_close = if is_protected { Level::disconnects_gateway_clients } else { Level::rejects_state_growth };
        let level = *limited.level.borrow();
        if level.rejects_gateway_clients() || must_close(level) {
            return Err(low_memory_error("mesh connections from other datacenters are refused"));
        }
        let permit = Arc::clone(free).try_acquire_owned().map_err(|_| {
            let why =
                format!("limits.memory allows this server only {tunnels_max} mesh connections from other datacenters");
            ApiError::new(StatusCode::SERVICE_UNAVAILABLE, why)
        })?;
        self.record_received_bytes(MEMORY_BUDGET_PER_TUNNEL_BYTES / 2);
        Ok(TunnelSlot(Some(TunnelReservation { _permit: permit, level: limited.level.subscribe(), must_close })))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[test]
    fn a_new_tunnel_is_rejected_while_open_tunnels_fill_the_memory_limit() {
        let shedding = LoadShedding::with_limit(MEMORY_BUDGET_PER_TUNNEL_BYTES);
        let first = shedding.admit_tunnel().unwrap();
        assert!(shedding.admit_tunnel().is_err());
        drop(first);
        assert!(shedding.admit_tunnel().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn moderate_memory_pressure_closes_only_some_tunnels() {
        let shedding = LoadShedding::with_limit(4 * MEMORY_BUDGET_PER_TUNNEL_BYTES);
        let wait = Duration::from_secs(1);
        let first = shedding.admit_tunnel().unwrap();
        let second = shedding.admit_tunnel().unwrap();
        shedding.set_shedding_level(Level::Caches);
        assert!(timeout(wait, second.wait_for_memory_pressure()).await.is_ok() && shedding.admit_tunnel().is_err());
        assert!(timeout(wait, first.wait_for_memory_pressure()).await.is_err() && shedding.admit_tunnel().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn memory_pressure_rejects_new_tunnels_and_then_closes_open_ones() {
        let shedding = LoadShedding::with_limit(64 << 20);
        let wait = Duration::from_secs(1);
        let mut closed = pin!(shedding.admit_tunnel().unwrap().wait_for_memory_pressure());
        shedding.set_shedding_level(Level::BlockingQueries);
        assert!(shedding.admit_tunnel().is_err() && timeout(wait, &mut closed).await.is_err());
        shedding.set_shedding_level(Level::Requests);
        assert!(timeout(wait, closed).await.is_ok());
    }
}
