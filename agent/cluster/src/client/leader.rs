//! Asks servers for the leader in the background: to find it, to learn whether a failed server works again, and to
//! compare round trips.

use std::net::SocketAddr;
use std::sync::Arc;

use agent_core::client::server_list::Input;
use agent_core::forwarding::timeouts::RESPONSE_SILENCE;
use agent_runtime::silence;
use agent_runtime::task::spawn;
use bytes::Bytes;
use tokio::time::Instant;

use super::Servers;
use crate::rpc::{HttpHead, RequestHead};

impl Servers {
    /// Returns the server to try first for a request that needs the leader, and refreshes it if that is due.
    pub(super) fn shortcut_to_leader(self: &Arc<Self>, is_repeatable: bool) -> Option<SocketAddr> {
        let route = self.server_list().route_to_leader(self.env.now(), is_repeatable);
        if route.needs_lookup {
            spawn(Arc::clone(self).look_up_leader());
        }
        route.shortcut
    }

    /// Probes the failed servers, and returns to each one that has a leader and is not slow.
    pub(super) fn rebalance(self: &Arc<Self>) {
        let failed = self.server_list().rebalance(self.env.now());
        for address in failed {
            let servers = Arc::clone(self);
            spawn(async move {
                if servers.measure_round_trip(address).await.is_some_and(|time| !servers.server_list().is_slow(time)) {
                    servers.update_server_list(Input::Recovered(address));
                }
            });
        }
    }

    /// Marks a server as failed if its round trip has risen, and that of another server has not.
    pub(super) fn compare_if_slow(self: &Arc<Self>, server: SocketAddr) {
        let Some(round_trip) = self.pool.round_trip(server) else { return };
        let other = self.server_list().server_to_compare(self.env.now(), server, round_trip);
        self.pool.limit_patience(self.server_list().round_trip_max());
        let Some(other) = other else { return };
        let servers = Arc::clone(self);
        spawn(async move {
            let Some(time) = servers.measure_round_trip(other).await else { return };
            servers.update_server_list(Input::OtherRoundTrip(time));
            servers.pool.limit_patience(servers.server_list().round_trip_max());
            if servers.server_list().is_slow(round_trip) {
                servers.mark_failed(server);
            }
        });
    }

    /// Returns `None` unless the server knows a leader.
    async fn measure_round_trip(&self, server: SocketAddr) -> Option<std::time::Duration> {
        if self.pool.round_trip(server).is_none() {
            self.leader_known_to(server).await?;
        }
        let sent = Instant::now();
        self.leader_known_to(server).await.map(|_| sent.elapsed())
    }

    /// Accepts a leader only once it has named itself. So it is reachable, and the connection to it is open.
    async fn look_up_leader(self: Arc<Self>) {
        let first = {
            let list = self.server_list();
            list.preferred_leader().or_else(|| list.addresses_by_preference().next())
        };
        let Some(first) = first else { return };
        let leader = match self.leader_known_to(first).await {
            Some(named) if named != first => self.leader_known_to(named).await.filter(|leader| *leader == named),
            named => named,
        };
        self.update_server_list(Input::Leader(leader));
    }

    async fn leader_known_to(&self, server: SocketAddr) -> Option<SocketAddr> {
        if !self.server_list().is_alive(server) {
            return None;
        }
        let head = HttpHead { method: "GET", uri: "/v1/status/leader".into(), token: "", agent: "", peer: None };
        let head = RequestHead::Http(head);
        let response = silence::timeout(RESPONSE_SILENCE, self.pool.forward_http(server, &head, Bytes::new())).await;
        serde_json::from_slice(response.ok()?.ok()?.body_bytes()).ok()
    }
}
