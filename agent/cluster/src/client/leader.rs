//! Finds the leader, for the requests that any other server would have to pass on to it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_core::client::server_list::Input;
use agent_runtime::silence;
use agent_runtime::task::spawn;
use bytes::Bytes;

use super::Servers;
use crate::rpc::{HttpHead, RequestHead};

/// A server that is silent this long is no longer preferred. A follower knows by then whether the leader is gone.
pub const SLOW_SERVER_TIME: Duration = Duration::from_secs(2);

impl Servers {
    /// Returns the argument for [`Servers::call_leader_first`], and refreshes it in the background if that is due.
    pub fn shortcut_to_leader(self: &Arc<Self>) -> Option<SocketAddr> {
        let (leader, needs_lookup) = {
            let mut list = self.server_list();
            (list.shortcut_to_leader(), list.start_leader_lookup(self.env.now()))
        };
        if needs_lookup {
            spawn(Arc::clone(self).look_up_leader());
        }
        leader
    }

    async fn look_up_leader(self: Arc<Self>) {
        let Some(server) = self.server_list().addresses_by_preference().next() else { return };
        let head = HttpHead { method: "GET", uri: "/v1/status/leader".into(), token: "", agent: "", peer: None };
        let head = RequestHead::Http(head);
        let response = silence::timeout(self.hold_time, self.pool.forward_http(server, &head, Bytes::new())).await;
        if let Ok(Ok(response)) = response {
            self.update_server_list(Input::Leader(serde_json::from_slice(response.body_bytes()).ok()));
        }
    }
}
