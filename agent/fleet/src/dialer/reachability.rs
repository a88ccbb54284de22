//! Tests whether a site could still connect to its hub, without disturbing the open connection.
//!
//! Testing the open connection is not enough, because a stateful firewall lets an established connection continue and
//! blocks only new connections. The test connection carries a keepalive but no request. The hub therefore does not
//! register it as a site connection, or mistake it for a reconnection.

use std::fmt::Display;
use std::io;
use std::time::Duration;

use agent_cluster::wan::exchange::{read_message_up_to, write_message};
use agent_compat::sort::CompactSort;
use agent_fleet_records::applied::confirmation::UplinkTestResult;
use agent_fleet_records::datacenters::DatacenterTargets;
use agent_fleet_records::hub::HubRecords;
use agent_fleet_records::wire::SiteRequest;
use agent_runtime::silence;
use agent_uplink::{DialOptions, Dialer, Transport, UPLINK_TEST_CLOSE_REASON, Uplink};

use super::HubDialer;

const PING_TIMEOUT: Duration = Duration::from_secs(5);
const PING_RESPONSE_BYTES_MAX: usize = 16;

impl HubDialer {
    /// Tests the uplink to the hub `name`.
    pub(crate) async fn test_uplink(&self, name: &str) -> UplinkTestResult {
        if self.context.store.read(|state| state.datacenter_hub().is_some()) {
            // A datacenter has no connection of its own to test. The hub's reply on a new stream takes its place.
            let session = self.session.borrow().clone();
            return match session {
                Some(session) if session.open_stream().await.is_ok() => UplinkTestResult::NewConnection,
                _ => UplinkTestResult::Unreachable,
            };
        }
        if self.can_open_connection(name).await {
            return UplinkTestResult::NewConnection;
        }
        let Some(open) = self.connections.local_route(name) else { return UplinkTestResult::Unreachable };
        match silence::timeout(PING_TIMEOUT, ping(&open.uplink)).await {
            Ok(Ok(())) => UplinkTestResult::OpenConnectionOnly,
            Ok(Err(_)) | Err(_) => UplinkTestResult::Unreachable,
        }
    }

    /// Whether a new connection to any address of the hub works.
    pub(crate) async fn can_open_connection(&self, name: &str) -> bool {
        let Some((dialer, _)) = self.endpoint.borrow().clone() else { return false };
        // Dial from a new UDP port, so that firewalls see a new flow. If no port can be bound, use the existing one: a
        // lack of file descriptors must not count as an uplink failure.
        let dialer = dialer.with_new_port().unwrap_or(dialer);
        let hub =
            self.context.store.read(|state| state.hub(name)).map(|record| record.content.known).unwrap_or_default();
        let open = self.connections.local_route(name).map(|route| route.uplink);
        // A download may fill the uplink's queue, and that delay must not count as a blocked connection.
        let dialer = dialer.with_round_trip(open.as_ref().map_or(Duration::ZERO, Uplink::rtt));
        let prefer = open.as_ref().map_or(Transport::Quic, Uplink::transport);
        let mut addresses = self.hub_addresses(name, &hub);
        let current = open.map(|open| open.address().to_string());
        addresses.compact_sort_by_key(|address| Some(address) != current.as_ref());
        for address in addresses {
            if self.test_connection_to_address(&dialer, name, &address, prefer).await.is_some() {
                return true;
            }
        }
        false
    }

    /// Opens a test connection to one address of the hub `name`, and returns the transport that works. If the first
    /// transport stalls after the handshake, tries the other transport, as a real connection attempt does.
    pub(crate) async fn test_connection_to_address(
        &self,
        dialer: &Dialer,
        name: &str,
        address: &str,
        prefer: Transport,
    ) -> Option<Transport> {
        let hub = self.context.store.read(|state| state.hub(name))?.content.known;
        for prefer in [prefer, prefer.other()] {
            let keep_alive = self.context.settings.keep_alive;
            let proxy = self.context.settings.proxy.clone();
            let dialed = Box::pin(dialer.dial_hub(address, &DialOptions { keep_alive, prefer, proxy })).await;
            let log = |error: &dyn Display| tracing::debug!(hub = name, address, %error, "a test connection failed");
            let uplink = dialed.inspect_err(|error| log(error)).ok()?;
            let path = uplink.check_connectivity().await;
            uplink.close(UPLINK_TEST_CLOSE_REASON);
            self.authenticate_hub(name, &hub, &uplink).inspect_err(|error| log(error)).ok()?;
            match path {
                Ok(()) => return Some(uplink.transport()),
                Err(stalled) => log(&stalled),
            }
            // Stop if the dialer fell back to the other transport, because both transports have then been tried.
            if uplink.transport() != prefer {
                break;
            }
        }
        None
    }
}

async fn ping(uplink: &Uplink) -> io::Result<()> {
    let mut stream = uplink.open_stream().await.map_err(io::Error::other)?;
    write_message(&mut stream, &SiteRequest::Ping, &[]).await?;
    read_message_up_to(&mut stream, PING_RESPONSE_BYTES_MAX).await.map(drop)
}
