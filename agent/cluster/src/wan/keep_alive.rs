//! Probes the NATs on the path of a dialed connection, and sends keepalives as often as they need. Sites, federated
//! datacenters and peers share this code. The rules are in [`agent_wan_rules::keep_alive`].

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::time::Duration;

use agent_core::trailer;
use agent_runtime::env::{Env, Stream};
use agent_uplink::{KEEP_ALIVE_RANGE, Transport, Uplink};
use agent_wan_rules::keep_alive::{KeepAliveTuner, NatProbe, NatProbeReply, NatProbeResult};
use serde::Serialize;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::exchange::{RequestEnvelope, WanRequest, read_message_up_to, write_message};
use super::links::Links;

/// The keepalive interval between the servers of one datacenter. They tell other datacenters when one of them fails.
pub(super) const LOCAL_KEEP_ALIVE: Duration = Duration::from_secs(5);

/// The delay before the first probe of how long the NAT keeps an idle connection. A new connection's initial traffic
/// normally ends within this time.
pub const FIRST_PROBE_DELAY: Duration = Duration::from_secs(3);

/// To probe the NAT, this side asks the other side to send a reply after a delay. That delay is the keepalive interval
/// minus this duration, so that the reply is due before this side's next keepalive.
pub const KEEP_ALIVE_DELAY_AFTER_REPLY: Duration = Duration::from_secs(1);

/// The time allowed for sending a probe and receiving its acknowledgment, in addition to one round trip.
const PROBE_SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// How long before a probe's reply is due this side checks that the connection has stayed idle. Any other traffic would
/// make the probe meaningless. The check runs early so that it does not mistake the reply for such traffic.
const SILENCE_CHECK_MARGIN: Duration = Duration::from_millis(250);

/// The extra delay that a probe's reply may have and still count as on time.
///
/// If the NAT has forgotten the connection, the reply gets through only after this side's next keepalive. Such a reply
/// must count as late, even if the round-trip estimate is too high. So keep this value smaller than
/// [`KEEP_ALIVE_DELAY_AFTER_REPLY`], the time until that keepalive.
const REPLY_DELAY_TOLERANCE: Duration = Duration::from_millis(500);

/// How long this side waits for a late reply after sending a keepalive. A longer delay indicates an outage.
const REPLY_TIMEOUT_AFTER_KEEP_ALIVE: Duration = Duration::from_secs(10);

const REPLY_BYTES_MAX: usize = 256;

/// Keeps a connection to another datacenter or a peer open. Calls `report` when it stops or resumes responding.
pub(super) async fn maintain(links: &Links, uplink: &Uplink, is_dialed: bool, report: impl Fn(bool)) -> Infallible {
    // Only the dialing side sends keepalives, because only that side can be behind NAT.
    if !is_dialed {
        uplink.monitor(uplink.effective_keep_alive_interval(*KEEP_ALIVE_RANGE.end()), report).await;
    }
    tokio::select! {
        biased;
        never = uplink.monitor(uplink.effective_keep_alive_interval(links.keep_alive), report) => never,
        never = uplink.keep_nat_open() => never,
        never = adapt_to_nat(links, uplink), if uplink.transport() == Transport::Quic => never,
    }
}

async fn adapt_to_nat(links: &Links, uplink: &Uplink) -> Infallible {
    let ping = RequestEnvelope { through: Vec::new(), asks: WanRequest::Ping };
    let mut tuner = KeepAliveTuner::new(links.keep_alive);
    sleep(FIRST_PROBE_DELAY).await;
    loop {
        run_one_interval(&links.env, uplink, &ping, &mut tuner).await;
    }
}

/// What happened during one keepalive interval.
pub struct IntervalOutcome {
    /// Whether the interval proved too long.
    pub is_shortened: bool,
}

/// Waits for one keepalive interval, and adjusts the next. A probe that is due travels as a trailer of `ping`.
pub async fn run_one_interval(
    env: &Env,
    uplink: &Uplink,
    ping: &impl Serialize,
    tuner: &mut KeepAliveTuner,
) -> IntervalOutcome {
    let interval = tuner.interval();
    let validations = uplink.path_challenges_received();
    let probe = if tuner.is_probe_due(env.now()) {
        Some(probe(uplink, ping, interval).await.unwrap_or(NatProbeResult::Inconclusive))
    } else {
        sleep(interval).await;
        None
    };
    if tuner.is_below_limit() && probe != Some(NatProbeResult::OnTime) {
        uplink.send_keep_alive();
    }
    if uplink.has_high_packet_loss() {
        tuner.record_packet_loss();
    }
    let is_shortened = tuner.adjust_interval(env.now(), probe, uplink.path_challenges_received() != validations);
    IntervalOutcome { is_shortened }
}

/// Tests whether the other side can still reach this side after the connection has been silent for `interval`.
async fn probe(uplink: &Uplink, ping: &impl Serialize, interval: Duration) -> io::Result<NatProbeResult> {
    let delay = interval.saturating_sub(KEEP_ALIVE_DELAY_AFTER_REPLY);
    let mut stream = timeout(PROBE_SEND_TIMEOUT, send_probe(uplink, ping, delay)).await??;
    let sent = Instant::now();
    let round_trip = Duration::from_micros(uplink.rtt_us().into());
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
        Some(NatProbeReply {}) if was_silent => result,
        _ => NatProbeResult::Inconclusive,
    })
}

async fn send_probe(uplink: &Uplink, ping: &impl Serialize, delay: Duration) -> io::Result<Box<dyn Stream>> {
    let probe = NatProbe { delay_ms: u64::try_from(delay.as_millis()).unwrap_or(u64::MAX) };
    let mut stream = uplink.open_stream().await.map_err(io::Error::other)?;
    write_message(&mut stream, ping, &trailer::encode(&probe)).await?;
    Ok(stream)
}

/// Answers a ping. If `ping_trailer` contains a probe, first waits for the delay that it requests, and returns it.
pub async fn answer_ping(ping_trailer: &[u8], mut stream: Box<dyn Stream>) -> io::Result<Option<NatProbe>> {
    let Ok(Some(probe)) = trailer::decode::<NatProbe>(ping_trailer) else {
        return write_message(&mut stream, &(), &[]).await.map(|()| None);
    };
    sleep(probe.reply_delay()).await;
    write_message(&mut stream, &(), &trailer::encode(&NatProbeReply {})).await.map(|()| Some(probe))
}
