//! Tests whether a site could still connect to its hub, without disturbing the open connection.
//!
//! The open connection proves too little: a stateful firewall spares it, and blocks only the next one. The test
//! connection ends after the TLS handshake, so the hub neither admits it nor takes it for a reconnection.

use std::io;
use std::time::Duration;

use agent_core::fleet::applied::confirmation::Reachability;
use agent_core::fleet::wire::{SiteRequest, UPLINK_TEST_CLOSE_REASON};
use agent_uplink::{HubDialOptions, Transport, Uplink};
use tokio::time::timeout;

use super::Fleet;
use crate::wan::exchange::{read_up_to, write};

const PING_TIMEOUT: Duration = Duration::from_secs(5);
const PING_RESPONSE_BYTES_MAX: usize = 16;

impl Fleet {
    /// Tests the uplink to the hub `name`.
    pub(super) async fn test_uplink(&self, name: &str) -> Reachability {
        if self.can_open_connection(name).await {
            return Reachability::NewConnection;
        }
        let Some(open) = self.connections.local_route(name) else { return Reachability::Unreachable };
        match timeout(PING_TIMEOUT, ping(&open.uplink)).await {
            Ok(Ok(())) => Reachability::OpenConnectionOnly,
            Ok(Err(_)) | Err(_) => Reachability::Unreachable,
        }
    }

    /// Whether the hub authenticates itself on a new connection to any of its addresses.
    async fn can_open_connection(&self, name: &str) -> bool {
        let Some((dialer, _)) = self.endpoint.borrow().clone() else { return false };
        // A lack of descriptors says nothing about the uplink.
        let dialer = dialer.with_new_port().unwrap_or(dialer);
        let hub = self.deps.store.read(|state| state.hub(name)).map(|record| record.content.known).unwrap_or_default();
        let open = self.connections.local_route(name).map(|route| route.uplink);
        let options = HubDialOptions {
            keep_alive: self.settings.keep_alive,
            prefer: open.as_ref().map_or(Transport::Quic, Uplink::transport),
            proxy: self.settings.proxy.clone(),
        };
        let (mut addresses, current) = (self.hub_addresses(name, &hub), open.map(|open| open.address().to_string()));
        addresses.sort_by_key(|address| Some(address) != current.as_ref());
        for address in addresses {
            match dialer.dial_hub(&address, &options).await {
                Ok(uplink) => {
                    uplink.close(UPLINK_TEST_CLOSE_REASON);
                    if self.authenticate_hub(name, &hub, &uplink).is_ok() {
                        return true;
                    }
                }
                Err(error) => tracing::debug!(hub = name, address, %error, "could not open a test connection"),
            }
        }
        false
    }
}

async fn ping(uplink: &Uplink) -> io::Result<()> {
    let mut stream = uplink.open().await.map_err(io::Error::other)?;
    write(&mut stream, &SiteRequest::Ping, &[]).await?;
    read_up_to(&mut stream, PING_RESPONSE_BYTES_MAX).await.map(drop)
}
