//! Finds the leader, for the requests that any other server would have to pass on to it. Also finds out whether a
//! failed server has a leader again.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_core::client::server_list::Input;
use agent_runtime::silence;
use agent_runtime::task::spawn;
use bytes::Bytes;

use super::{RetryPolicy, Servers};
use crate::rpc::{HttpHead, RequestHead};

/// A server that is silent this long is no longer preferred. A follower knows by then whether the leader is gone.
pub const SLOW_SERVER_TIME: Duration = Duration::from_secs(2);

impl Servers {
    /// Returns the argument for [`Servers::call_leader_first`], and refreshes it in the background if that is due.
    pub fn shortcut_to_leader(self: &Arc<Self>, patience: RetryPolicy) -> Option<SocketAddr> {
        let route = self.server_list().route_to_leader(self.env.now(), patience.repeatable);
        if route.needs_lookup {
            spawn(Arc::clone(self).look_up_leader());
        }
        route.shortcut
    }

    /// Probes the failed servers in the background, and returns to each one that has a leader.
    pub(super) fn rebalance(self: &Arc<Self>) {
        let failed = self.server_list().rebalance(self.env.now());
        for address in failed {
            let servers = Arc::clone(self);
            spawn(async move {
                if servers.leader_known_to(address).await.is_some() {
                    servers.update_server_list(Input::Recovered(address));
                }
            });
        }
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
        let response = silence::timeout(self.hold_time, self.pool.forward_http(server, &head, Bytes::new())).await;
        serde_json::from_slice(response.ok()?.ok()?.body_bytes()).ok()
    }
}
