//! Adapts a site's keepalives to the path to its hub, and moves to TCP where that is cheaper.

use std::io;
use std::time::Duration;

use agent_cluster::wan::keep_alive::{self, FIRST_PROBE_DELAY, KEEP_ALIVE_DELAY_AFTER_REPLY};
use agent_fleet_records::wire::SiteRequest;
use agent_runtime::env::Stream;
use agent_uplink::{Transport, Uplink};
use agent_wan_rules::keep_alive::{KeepAliveTuner, TcpFallback};
use tokio::time::sleep;

use super::HubDialer;

/// The close reason that a site sends when it closes its QUIC connection to move to TCP.
pub(crate) const MOVE_TO_TCP_REASON: &str = "the site reconnects over TCP, which is cheaper behind its NAT";

/// A site's connection to a hub.
#[derive(Clone, Copy)]
pub(crate) struct HubConnectionRef<'a> {
    pub hub: &'a str,
    /// The address that the site has dialed.
    pub address: &'a str,
    pub uplink: &'a Uplink,
}

impl HubDialer {
    /// Records a connection's keepalive interval for the site's report.
    pub(crate) fn set_keep_alive_interval(&self, hub: &str, interval: Duration) {
        self.keep_alive_intervals.send_if_modified(|all| all.insert(hub.to_owned(), interval) != Some(interval));
    }

    /// Sends keepalives to the hub, and adapts their interval to the NAT or firewall on the path.
    ///
    /// Returns only when the site should move to TCP. In that case, closes the connection with [`MOVE_TO_TCP_REASON`],
    /// and returns the close reason.
    pub(crate) async fn adapt_keep_alive(&self, path: HubConnectionRef<'_>, tcp: TcpFallback) -> String {
        let HubConnectionRef { hub, uplink, .. } = path;
        let limit = tcp.next_keep_alive_interval(self.context.settings.keep_alive);
        if uplink.transport() == Transport::Tcp {
            return std::future::pending().await;
        }
        let mut search = KeepAliveTuner::new(limit);
        sleep(FIRST_PROBE_DELAY).await;
        loop {
            let interval = search.interval();
            let settled = search.settled_interval();
            let is_shortened = keep_alive::run_one_interval(&self.context.env, uplink, &SiteRequest::Ping, &mut search)
                .await
                .is_shortened;
            if search.settled_interval() < settled {
                tracing::warn!(
                    hub,
                    "a NAT or firewall forgets the connection to the hub within {interval:?}: the site shortens \
                     wan.keep_alive to {:?}, or moves to TCP if that is cheaper",
                    search.interval()
                );
            }
            if is_shortened && search.is_tcp_cheaper_than_quic() && tcp.is_allowed(self.context.env.now()) {
                let is_tcp_open = tokio::select! {
                    biased;
                    is_open = self.can_connect_over_tcp(path) => is_open,
                    never = uplink.send_heartbeats(search.interval()) => match never {},
                };
                if is_tcp_open {
                    uplink.close(MOVE_TO_TCP_REASON);
                    return uplink.closed().await;
                }
                uplink.send_keep_alive();
            }
            self.set_keep_alive_interval(hub, search.settled_interval());
        }
    }

    /// Whether a TCP connection to the hub works. The site checks this before it gives up its QUIC connection, so that
    /// a blocked TCP port does not take the site offline.
    async fn can_connect_over_tcp(&self, path: HubConnectionRef<'_>) -> bool {
        let Some((dialer, _)) = self.endpoint.borrow().clone() else { return false };
        Box::pin(self.test_connection_to_address(&dialer, path.hub, path.address, Transport::Tcp)).await
            == Some(Transport::Tcp)
    }
}

/// Answers a site's ping. If `ping_trailer` contains a `NatProbe`, first waits for the delay that the probe requests.
pub(crate) async fn answer_ping(uplink: &Uplink, ping_trailer: &[u8], stream: Box<dyn Stream>) -> io::Result<()> {
    let Some(probe) = keep_alive::answer_ping(ping_trailer, stream).await? else { return Ok(()) };
    let received = uplink.traffic_counters().bytes_received;
    // QUIC's idle timer started when the probe arrived, but sending the reply has just restarted it. QUIC would
    // therefore notice a dead site one keepalive interval later than usual. To avoid that delay, sleep until the
    // original timer would have expired, and close the connection if nothing has arrived.
    //
    // - The site's keepalive interval is `reply_delay()` plus `KEEP_ALIVE_DELAY_AFTER_REPLY`.
    // - The idle timeout is 3 such intervals plus 5 seconds.
    // - Of that timeout, `reply_delay()` has already passed.
    sleep((probe.reply_delay() + KEEP_ALIVE_DELAY_AFTER_REPLY) * 3 + Duration::from_secs(5) - probe.reply_delay())
        .await;
    if uplink.traffic_counters().bytes_received == received {
        uplink.close("timed out");
    }
    Ok(())
}
