//! Probes the path between a site and its hub, and sends keepalives as often as that path needs them. The rules are in
//! [`agent_core::fleet::keep_alive`].

use std::io;
use std::pin::pin;
use std::time::Duration;

use agent_core::fleet::keep_alive::{IntervalSearch, Probe, ProbeReply, ProbeResult, TcpFallback};
use agent_core::fleet::trailer;
use agent_core::fleet::wire::SiteRequest;
use agent_runtime::env::Stream;
use agent_uplink::{Transport, Uplink};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::Fleet;
use crate::wan::exchange::{read_up_to, write};

/// The close reason that a site sends when it closes its QUIC connection to move to TCP.
pub(super) const MOVE_TO_TCP_REASON: &str = "the site reconnects over TCP, which is cheaper behind its NAT";

/// The delay before the first probe. A new connection's initial traffic normally ends within this time.
const FIRST_PROBE_DELAY: Duration = Duration::from_secs(3);

/// The time from the moment when the reply to a probe is due until the next keepalive is sent.
const REPLY_TO_KEEP_ALIVE_MARGIN: Duration = Duration::from_secs(1);

/// The time allowed for sending a probe and receiving its acknowledgment, in addition to one round trip.
const PROBE_SEND_ALLOWANCE: Duration = Duration::from_secs(1);

/// How long before a probe's reply is due the site checks that the connection has stayed silent.
const SILENCE_CHECK_TO_REPLY_MARGIN: Duration = Duration::from_millis(250);

/// How long after its due time a probe's reply may arrive and still count as on time. Some replies get through only
/// after the next keepalive. The value is below [`REPLY_TO_KEEP_ALIVE_MARGIN`], so such a reply counts as late even if
/// the round-trip estimate is too high.
const REPLY_TOLERANCE: Duration = Duration::from_millis(500);

/// How long the site waits for a late reply after sending a keepalive. A longer delay indicates an outage.
const LATE_REPLY_TIMEOUT: Duration = Duration::from_secs(10);

const REPLY_BYTES_MAX: usize = 256;

/// A site's connection to a hub.
#[derive(Clone, Copy)]
pub(super) struct HubPath<'a> {
    pub hub: &'a str,
    /// The address that the site has dialed.
    pub address: &'a str,
    pub uplink: &'a Uplink,
}

impl Fleet {
    /// Records a connection's keepalive interval for the site's report.
    pub(super) fn set_keep_alive_interval(&self, hub: &str, interval: Duration) {
        self.keep_alive_intervals.send_if_modified(|all| all.insert(hub.to_owned(), interval) != Some(interval));
    }

    /// Keeps the path to the hub open. Returns only when the site should move to TCP. Before returning, closes the
    /// connection with [`MOVE_TO_TCP_REASON`].
    pub(super) async fn adapt_keep_alive(&self, path: HubPath<'_>, tcp: TcpFallback) -> String {
        let (HubPath { hub, uplink, .. }, limit) = (path, tcp.dial_interval(self.settings.keep_alive));
        if uplink.transport() == Transport::Tcp {
            return std::future::pending().await;
        }
        let mut search = IntervalSearch::new(limit);
        sleep(FIRST_PROBE_DELAY).await;
        loop {
            let (interval, validations) = (search.interval(), uplink.address_validations());
            let result = if search.is_probe_due(self.env.now()) {
                Some(probe(uplink, interval).await.unwrap_or(ProbeResult::Inconclusive))
            } else {
                sleep(interval).await;
                None
            };
            if interval < limit && result != Some(ProbeResult::OnTime) {
                uplink.send_keep_alive();
            }
            let settled = search.settled_interval();
            let is_shortened = search.record(self.env.now(), result, uplink.address_validations() != validations);
            if search.settled_interval() < settled {
                tracing::warn!(
                    hub,
                    "a NAT or firewall forgets the connection to the hub within {interval:?}: the site shortens \
                     wan.keep_alive to {:?}, or moves to TCP if that is cheaper",
                    search.interval()
                );
            }
            if is_shortened && search.is_tcp_cheaper() && tcp.is_allowed(self.env.now()) {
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

    /// Tests TCP while the QUIC connection is still open, so that a blocked port does not take the site offline.
    async fn can_connect_over_tcp(&self, path: HubPath<'_>) -> bool {
        let Some((dialer, _)) = self.endpoint.borrow().clone() else { return false };
        Box::pin(self.test_address(&dialer, path.hub, path.address, Transport::Tcp)).await == Some(Transport::Tcp)
    }
}

/// Tests whether the hub can still reach the site after the connection has been silent for `interval`.
async fn probe(uplink: &Uplink, interval: Duration) -> io::Result<ProbeResult> {
    let delay = interval.saturating_sub(REPLY_TO_KEEP_ALIVE_MARGIN);
    let mut stream = timeout(PROBE_SEND_ALLOWANCE, send_probe(uplink, delay)).await??;
    let (sent, round_trip) = (Instant::now(), Duration::from_micros(uplink.rtt_us().into()));
    sleep((PROBE_SEND_ALLOWANCE + round_trip).min(delay / 2)).await;
    let datagrams = uplink.traffic_counters().datagrams;
    sleep_until(sent + delay.saturating_sub(SILENCE_CHECK_TO_REPLY_MARGIN)).await;
    let was_silent = uplink.traffic_counters().datagrams == datagrams;
    let mut reading = pin!(read_up_to(&mut stream, REPLY_BYTES_MAX));
    let (reply, result) = match timeout_at(sent + delay + round_trip + REPLY_TOLERANCE, &mut reading).await {
        Ok(reply) => (reply?, ProbeResult::OnTime),
        Err(_) => {
            uplink.send_keep_alive();
            (timeout(LATE_REPLY_TIMEOUT, reading).await??, ProbeResult::Late)
        }
    };
    // A ping's own response is empty on the wire, so the whole message is the trailer.
    Ok(match trailer::decode(&reply).map_err(io::Error::other)? {
        None => ProbeResult::Unsupported,
        Some(ProbeReply {}) if was_silent => result,
        Some(ProbeReply {}) => ProbeResult::Inconclusive,
    })
}

async fn send_probe(uplink: &Uplink, delay: Duration) -> io::Result<Box<dyn Stream>> {
    let probe = Probe { delay_ms: u64::try_from(delay.as_millis()).unwrap_or(u64::MAX) };
    let mut stream = uplink.open().await.map_err(io::Error::other)?;
    write(&mut stream, &SiteRequest::Ping, &trailer::encode(&probe)).await?;
    Ok(stream)
}

/// Answers a site's ping, after the delay that its trailer requests.
pub(super) async fn answer_ping(uplink: &Uplink, ping_trailer: &[u8], mut stream: Box<dyn Stream>) -> io::Result<()> {
    let Ok(Some(probe)) = trailer::decode::<Probe>(ping_trailer) else { return write(&mut stream, &(), &[]).await };
    sleep(probe.delay()).await;
    let received = uplink.traffic_counters().bytes_received;
    write(&mut stream, &(), &trailer::encode(&ProbeReply {})).await?;
    drop(stream);
    // Enforce the original idle timeout here. Sending the reply has restarted QUIC's idle timer, which would keep a
    // dead site online for another interval. The timeout is 3 keepalive intervals plus 5 seconds, and the probe's delay
    // has already used part of it.
    sleep((probe.delay() + REPLY_TO_KEEP_ALIVE_MARGIN) * 3 + Duration::from_secs(5) - probe.delay()).await;
    if uplink.traffic_counters().bytes_received == received {
        uplink.close("timed out");
    }
    Ok(())
}
