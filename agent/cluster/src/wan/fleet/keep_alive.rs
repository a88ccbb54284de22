//! Probes the path between a site and its hub, and sends keepalives as often as that path needs them. The rules are in
//! [`agent_core::fleet::keep_alive`].

use std::io;
use std::pin::pin;
use std::time::Duration;

use agent_core::fleet::keep_alive::{KeepAliveTuner, NatProbe, NatProbeReply, NatProbeResult, TcpFallback};
use agent_core::fleet::trailer;
use agent_core::fleet::wire::SiteRequest;
use agent_runtime::env::Stream;
use agent_uplink::{Transport, Uplink};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::Fleet;
use crate::wan::exchange::{read_message_up_to, write_message};

/// The close reason that a site sends when it closes its QUIC connection to move to TCP.
pub(super) const MOVE_TO_TCP_REASON: &str = "the site reconnects over TCP, which is cheaper behind its NAT";

/// The delay before the first probe of how long the NAT keeps an idle connection. A new connection's initial traffic
/// normally ends within this time.
const FIRST_PROBE_DELAY: Duration = Duration::from_secs(3);

/// To probe the NAT, the site asks the hub to send a reply after a delay. That delay is the keepalive interval minus
/// this duration, so that the reply is due before the site's next keepalive.
const KEEP_ALIVE_DELAY_AFTER_REPLY: Duration = Duration::from_secs(1);

/// The time allowed for sending a probe and receiving its acknowledgment, in addition to one round trip.
const PROBE_SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// How long before a probe's reply is due the site checks that the connection has stayed idle. Any other traffic would
/// make the probe meaningless. The check runs early so that it does not mistake the reply for such traffic.
const SILENCE_CHECK_MARGIN: Duration = Duration::from_millis(250);

/// The extra delay that a probe's reply may have and still count as on time.
///
/// If the NAT has forgotten the connection, the reply gets through only after the site's next keepalive. Such a reply
/// must count as late, even if the round-trip estimate is too high. So keep this value smaller than
/// [`KEEP_ALIVE_DELAY_AFTER_REPLY`], the time until that keepalive.
const REPLY_DELAY_TOLERANCE: Duration = Duration::from_millis(500);

/// How long the site waits for a late reply after sending a keepalive. A longer delay indicates an outage.
const REPLY_TIMEOUT_AFTER_KEEP_ALIVE: Duration = Duration::from_secs(10);

const REPLY_BYTES_MAX: usize = 256;

/// A site's connection to a hub.
#[derive(Clone, Copy)]
pub(super) struct HubConnectionRef<'a> {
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

    /// Sends keepalives to the hub, and adapts their interval to the NAT or firewall on the path.
    ///
    /// Returns only when the site should move to TCP. In that case, closes the connection with [`MOVE_TO_TCP_REASON`],
    /// and returns the close reason.
    pub(super) async fn adapt_keep_alive(&self, path: HubConnectionRef<'_>, tcp: TcpFallback) -> String {
        let (HubConnectionRef { hub, uplink, .. }, limit) =
            (path, tcp.next_keep_alive_interval(self.settings.keep_alive));
        if uplink.transport() == Transport::Tcp {
            return std::future::pending().await;
        }
        let mut search = KeepAliveTuner::new(limit);
        sleep(FIRST_PROBE_DELAY).await;
        loop {
            let (interval, validations) = (search.interval(), uplink.path_challenges_received());
            let result = if search.is_probe_due(self.env.now()) {
                Some(probe(uplink, interval).await.unwrap_or(NatProbeResult::Inconclusive))
            } else {
                sleep(interval).await;
                None
            };
            if interval < limit && result != Some(NatProbeResult::OnTime) {
                uplink.send_keep_alive();
            }
            let settled = search.settled_interval();
            let is_shortened =
                search.adjust_interval(self.env.now(), result, uplink.path_challenges_received() != validations);
            if search.settled_interval() < settled {
                tracing::warn!(
                    hub,
                    "a NAT or firewall forgets the connection to the hub within {interval:?}: the site shortens \
                     wan.keep_alive to {:?}, or moves to TCP if that is cheaper",
                    search.interval()
                );
            }
            if is_shortened && search.is_tcp_cheaper_than_quic() && tcp.is_allowed(self.env.now()) {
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

/// Tests whether the hub can still reach the site after the connection has been silent for `interval`.
async fn probe(uplink: &Uplink, interval: Duration) -> io::Result<NatProbeResult> {
    let delay = interval.saturating_sub(KEEP_ALIVE_DELAY_AFTER_REPLY);
    let mut stream = timeout(PROBE_SEND_TIMEOUT, send_probe(uplink, delay)).await??;
    let (sent, round_trip) = (Instant::now(), Duration::from_micros(uplink.rtt_us().into()));
    sleep((PROBE_SEND_TIMEOUT + round_trip).min(delay / 2)).await;
    let datagrams = uplink.traffic_counters().datagrams;
    sleep_until(sent + delay.saturating_sub(SILENCE_CHECK_MARGIN)).await;
    let was_silent = uplink.traffic_counters().datagrams == datagrams;
    let mut reading = pin!(read_message_up_to(&mut stream, REPLY_BYTES_MAX));
    let (reply, result) = match timeout_at(sent + delay + round_trip + REPLY_DELAY_TOLERANCE, &mut reading).await {
        Ok(reply) => (reply?, NatProbeResult::OnTime),
        Err(_) => {
            uplink.send_keep_alive();
            (timeout(REPLY_TIMEOUT_AFTER_KEEP_ALIVE, reading).await??, NatProbeResult::Late)
        }
    };
    // Most responses are a postcard message followed by a JSON trailer. The probe was a ping, and the response to a
    // ping has no postcard part. So decode all of `reply` as JSON.
    Ok(match trailer::decode(&reply).map_err(io::Error::other)? {
        None => NatProbeResult::Unsupported,
        Some(NatProbeReply {}) if was_silent => result,
        Some(NatProbeReply {}) => NatProbeResult::Inconclusive,
    })
}

async fn send_probe(uplink: &Uplink, delay: Duration) -> io::Result<Box<dyn Stream>> {
    let probe = NatProbe { delay_ms: u64::try_from(delay.as_millis()).unwrap_or(u64::MAX) };
    let mut stream = uplink.open_stream().await.map_err(io::Error::other)?;
    write_message(&mut stream, &SiteRequest::Ping, &trailer::encode(&probe)).await?;
    Ok(stream)
}

/// Answers a site's ping. If `ping_trailer` contains a `NatProbe`, first waits for the delay that the probe requests.
pub(super) async fn answer_ping(uplink: &Uplink, ping_trailer: &[u8], mut stream: Box<dyn Stream>) -> io::Result<()> {
    let Ok(Some(probe)) = trailer::decode::<NatProbe>(ping_trailer) else {
        return write_message(&mut stream, &(), &[]).await;
    };
    sleep(probe.reply_delay()).await;
    let received = uplink.traffic_counters().bytes_received;
    write_message(&mut stream, &(), &trailer::encode(&NatProbeReply {})).await?;
    drop(stream);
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
