//! Adapts a site's keepalive interval to the NATs and firewalls between the site and its hub.
//!
//! If the interval is too long, a NAT drops the connection's mapping, and the hub cannot reach the site until the next
//! keepalive. If the NAT assigns a new port to that keepalive, the hub must also validate the site's new address. That
//! validation costs as much traffic as 30 keepalives.
//!
//! The site tests its interval with a *probe*: a ping that the hub does not answer at once. The hub waits until just
//! before the site's next keepalive is due. If the reply gets through then, the NAT still has the mapping. Otherwise,
//! the reply arrives late, because the site's next keepalive must first create a new mapping.

use std::time::Duration;

use agent_core::Instant;
use agent_core::backoff::Backoff;
use serde::{Deserialize, Serialize};

/// The intervals that a site tries, in seconds and in descending order. Each is just below a common NAT timeout.
const KEEP_ALIVE_INTERVAL_STEPS_S: [u64; 8] = [170, 110, 55, 25, 18, 13, 8, 5];

/// The longest time for which a hub delays its reply to a probe.
const PROBE_REPLY_DELAY_MAX: Duration = Duration::from_secs(300);

/// The keepalive interval is shortened after this many failures of one kind in a row. A failure is a late reply to a
/// probe, or a change of the site's address. One or two failures prove nothing, because a packet may be lost or a
/// device may change networks.
const FAILURES_BEFORE_SHORTER_INTERVAL: u32 = 3;

/// A lost reply is late too, so a lossy path needs more of them. At 10% loss, three in a row would move one connection
/// in a thousand to TCP, which is much slower on such a path.
const LATE_REPLIES_ON_LOSSY_PATH: u32 = 6;

/// To save traffic, a site may try a longer keepalive interval, or switch to TCP. If that does not work, the site waits
/// this long before it tries the same thing again.
const TRAFFIC_SAVING_RETRY_DELAY: Duration = Duration::from_secs(24 * 3600);

/// The delay before the next probe after `NatProbeResult::Inconclusive`. On a busy connection every probe is
/// inconclusive, so the backoff keeps probes rare.
const PROBE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(6 * 3600));

/// A site falls back to TCP if its NAT has a short UDP timeout. That NAT may also have a short TCP timeout, so the site
/// then caps the `wan.keep_alive` setting at this value.
///
/// The setting is the interval for QUIC. The transport makes the interval for TCP 2.2 times as long, so this cap means
/// a TCP keepalive at least every 55 seconds.
const KEEP_ALIVE_OVER_TCP_MAX: Duration = Duration::from_secs(25);

/// How long a TCP connection must last to show that the NAT does not drop it between keepalives.
const STABLE_TCP_CONNECTION_AGE: Duration = Duration::from_secs(600);

/// Asks the hub to delay its reply to a ping. The site can then see whether its NAT still lets the reply through after
/// that much idle time.
///
/// A site appends this request to the ping as a JSON trailer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NatProbe {
    /// How long the hub should delay its reply.
    pub delay_ms: u64,
}

impl NatProbe {
    /// The time for which the hub delays its reply.
    pub fn reply_delay(self) -> Duration {
        Duration::from_millis(self.delay_ms).min(PROBE_REPLY_DELAY_MAX)
    }
}

/// Tells the site that the hub understood its [`NatProbe`], and waited before replying. The hub appends this value to
/// the ping response as a JSON trailer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NatProbeReply {}

/// The result of a [`NatProbe`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NatProbeResult {
    /// The connection was idle, and the hub's reply still arrived before the next keepalive. So the NAT keeps its
    /// mapping for at least the current keepalive interval.
    OnTime,
    /// The hub's reply to the probe arrived only after the next keepalive. The NAT had probably dropped its mapping.
    Late,
    /// The site learned nothing about the NAT's timeout. Either other traffic kept the NAT mapping alive, or the hub's
    /// reply never arrived.
    Inconclusive,
}

/// Finds the longest keepalive interval that works on one QUIC connection.
#[derive(Clone, Debug)]
pub struct KeepAliveTuner {
    limit: Duration,
    interval: Duration,
    settled: Duration,
    late_replies: u32,
    late_replies_max: u32,
    address_changes: u32,
    next_probe: Option<Instant>,
    backoff: Backoff,
    /// When to try increasing the keepalive interval by one step.
    next_increase: Option<Instant>,
}

impl KeepAliveTuner {
    /// Starts with the interval `limit`, which is never exceeded.
    pub fn new(limit: Duration) -> KeepAliveTuner {
        KeepAliveTuner {
            limit,
            interval: limit,
            settled: limit,
            late_replies: 0,
            late_replies_max: FAILURES_BEFORE_SHORTER_INTERVAL,
            address_changes: 0,
            next_probe: Some(Instant::START),
            backoff: PROBE_BACKOFF,
            next_increase: None,
        }
    }

    /// The keepalive interval to use now.
    pub fn interval(&self) -> Duration {
        self.interval
    }

    /// Whether the interval is shorter than the one that the connection was dialed with.
    pub fn is_below_limit(&self) -> bool {
        self.interval < self.limit
    }

    /// The keepalive interval that the site reports to the hub. Once a day, the site tries a longer interval. The
    /// longer interval is returned only after it has been shown to work.
    pub fn settled_interval(&self) -> Duration {
        self.settled
    }

    /// Whether to test the NAT's timeout with a `NatProbe` before the next keepalive.
    pub fn is_probe_due(&self, now: Instant) -> bool {
        self.next_shorter_interval().is_some() && self.next_probe.is_some_and(|due| due <= now)
    }

    /// Records that the path loses packets, so that a late reply says less about the current interval.
    pub fn record_packet_loss(&mut self) {
        self.late_replies_max = LATE_REPLIES_ON_LOSSY_PATH;
    }

    /// Records what happened since the previous keepalive: the probe's result, if a probe was sent, and whether the hub
    /// saw the site at a new address. Returns true if the keepalive interval was too long, and has been shortened.
    pub fn adjust_interval(&mut self, now: Instant, probe: Option<NatProbeResult>, has_new_address: bool) -> bool {
        self.address_changes = if has_new_address { self.address_changes.saturating_add(1) } else { 0 };
        match probe {
            Some(NatProbeResult::OnTime) => {
                (self.settled, self.late_replies, self.next_probe) = (self.interval, 0, None)
            }
            Some(NatProbeResult::Late) => self.late_replies += 1,
            Some(NatProbeResult::Inconclusive) => self.next_probe = Some(now + self.backoff.next_delay()),
            // Probe again, because a new address may belong to a different NAT.
            None if has_new_address => self.next_probe = Some(now),
            None => {}
        }
        let is_too_long = (probe == Some(NatProbeResult::Late) && has_new_address)
            || self.late_replies >= self.late_replies_max
            || self.address_changes >= FAILURES_BEFORE_SHORTER_INTERVAL;
        if let Some(shorter) = self.next_shorter_interval().filter(|_| is_too_long) {
            self.settled = self.settled.min(shorter);
            self.change_interval(now, shorter);
            return true;
        }
        if self.next_increase.is_some_and(|due| due <= now) {
            self.change_interval(now, self.next_longer_interval());
        }
        false
    }

    /// Whether an idle TCP connection would cause less traffic than this QUIC connection.
    ///
    /// One TCP keepalive costs as much traffic as 2.5 QUIC keepalives, but TCP sends them less often. If TCP would send
    /// one every 55 seconds, for example, it is cheaper once the QUIC interval is below 22 seconds.
    ///
    /// The formula has both factors multiplied by 10: 2.5 for the cost, and 2.2 for TCP's longer interval (see
    /// `KEEP_ALIVE_OVER_TCP_MAX`).
    pub fn is_tcp_cheaper_than_quic(&self) -> bool {
        self.interval * 25 < self.limit.min(KEEP_ALIVE_OVER_TCP_MAX) * 22
    }

    fn change_interval(&mut self, now: Instant, interval: Duration) {
        let next_increase = (interval < self.limit).then(|| now + TRAFFIC_SAVING_RETRY_DELAY);
        *self = KeepAliveTuner { interval, settled: self.settled, next_increase, ..KeepAliveTuner::new(self.limit) };
    }

    fn next_shorter_interval(&self) -> Option<Duration> {
        KEEP_ALIVE_INTERVAL_STEPS_S.into_iter().map(Duration::from_secs).find(|step| *step < self.interval)
    }

    fn next_longer_interval(&self) -> Duration {
        let longer =
            KEEP_ALIVE_INTERVAL_STEPS_S.into_iter().map(Duration::from_secs).rfind(|step| *step > self.interval);
        longer.map_or(self.limit, |longer| longer.min(self.limit))
    }
}

/// Remembers between connections that a site has moved to TCP because of a NAT's short timeout.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpFallback {
    /// When the current fallback to TCP began. A fallback lasts for one connection, so this field is cleared when that
    /// connection ends.
    started: Option<Instant>,
    /// The site may not fall back to TCP again until this time. Set if the last fallback lasted less than
    /// `STABLE_TCP_CONNECTION_AGE`.
    paused_until: Option<Instant>,
}

impl TcpFallback {
    /// Whether the site may move to TCP.
    pub fn is_allowed(&self, now: Instant) -> bool {
        self.started.is_none() && self.paused_until.is_none_or(|until| until <= now)
    }

    /// Records that the site is closing its QUIC connection in order to move to TCP.
    pub fn activate(&mut self, now: Instant) {
        self.started = Some(now);
    }

    /// Whether the next connection should use TCP.
    pub fn is_active(&self) -> bool {
        self.started.is_some()
    }

    /// The keepalive interval for the next connection. `configured` is the `wan.keep_alive` setting. During a TCP
    /// fallback, the result is at most `KEEP_ALIVE_OVER_TCP_MAX`.
    pub fn next_keep_alive_interval(&self, configured: Duration) -> Duration {
        if self.is_active() { configured.min(KEEP_ALIVE_OVER_TCP_MAX) } else { configured }
    }

    /// Records that the connection to the hub has closed. A fallback to TCP lasts for only one connection, so the site
    /// tries QUIC first again. Its network path may have changed.
    ///
    /// Do not call this method for the QUIC connection that the site closes in order to switch to TCP. Call
    /// [`TcpFallback::activate`] for that one.
    pub fn record_disconnect(&mut self, now: Instant) {
        let Some(started) = self.started.take() else { return };
        self.paused_until =
            (now.saturating_since(started) < STABLE_TCP_CONNECTION_AGE).then(|| now + TRAFFIC_SAVING_RETRY_DELAY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A connection through a NAT, on virtual time.
    struct SimulatedNatPath {
        search: KeepAliveTuner,
        now: Instant,
        nat_timeout_s: u64,
        changes_ports: bool,
        has_conclusive_probes: bool,
        probes: u32,
    }

    impl SimulatedNatPath {
        fn new(limit_s: u64, nat_timeout_s: u64) -> SimulatedNatPath {
            let search = KeepAliveTuner::new(Duration::from_secs(limit_s));
            let now = Instant::START;
            SimulatedNatPath { search, now, nat_timeout_s, changes_ports: true, has_conclusive_probes: true, probes: 0 }
        }

        /// Simulates keepalives for at least `duration`, and returns `KeepAliveTuner::settled_interval` in seconds.
        fn run_for(&mut self, duration: Duration) -> u64 {
            let end = self.now + duration;
            while self.now < end {
                let is_forgotten = self.search.interval().as_secs() >= self.nat_timeout_s;
                let result = match (self.has_conclusive_probes, is_forgotten) {
                    (false, _) => NatProbeResult::Inconclusive,
                    (true, true) => NatProbeResult::Late,
                    (true, false) => NatProbeResult::OnTime,
                };
                let probe = self.search.is_probe_due(self.now).then_some(result);
                self.probes += u32::from(probe.is_some());
                self.now = self.now + self.search.interval();
                self.search.adjust_interval(self.now, probe, is_forgotten && self.changes_ports);
            }
            self.search.settled_interval().as_secs()
        }
    }

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn the_keepalive_interval_settles_just_below_the_nat_timeout() {
        for (changes_ports, has_conclusive_probes) in [(true, true), (false, true), (true, false)] {
            let settled = [1, 10, 20, 30, 120, 180].map(|timeout_s| {
                SimulatedNatPath { changes_ports, has_conclusive_probes, ..SimulatedNatPath::new(150, timeout_s) }
                    .run_for(HOUR)
            });
            assert_eq!(settled, [5, 8, 18, 25, 110, 150]);
        }
    }

    #[test]
    fn a_site_stops_probing_the_nat_after_a_successful_probe() {
        let mut path = SimulatedNatPath::new(25, 30);
        assert_eq!((path.run_for(30 * TRAFFIC_SAVING_RETRY_DELAY), path.probes), (25, 1));
    }

    #[test]
    fn the_keepalive_interval_grows_back_to_the_maximum_after_the_nat_timeout_increases() {
        let mut path = SimulatedNatPath::new(20, 10);
        assert_eq!(path.run_for(2 * TRAFFIC_SAVING_RETRY_DELAY + HOUR), 8);
        path.nat_timeout_s = 300;
        assert_eq!(path.run_for(10 * TRAFFIC_SAVING_RETRY_DELAY), 20);
    }

    #[test]
    fn occasional_packet_loss_and_address_changes_do_not_shorten_the_keepalive_interval() {
        let mut search = KeepAliveTuner::new(Duration::from_secs(25));
        let late = Some(NatProbeResult::Late);
        let on_time = Some(NatProbeResult::OnTime);
        for (probe, has_new_address) in [(late, false), (late, false), (on_time, false), (None, true)].repeat(5) {
            assert!(!search.adjust_interval(Instant::START, probe, has_new_address));
        }
    }

    #[test]
    fn a_lossy_path_needs_more_late_replies_to_shorten_the_keepalive_interval() {
        let mut search = KeepAliveTuner::new(Duration::from_secs(25));
        search.record_packet_loss();
        let needed = (1..10).find(|_| search.adjust_interval(Instant::START, Some(NatProbeResult::Late), false));
        assert_eq!(needed, Some(6));
    }

    #[test]
    fn a_busy_connection_sends_few_nat_timeout_probes() {
        let mut search = KeepAliveTuner::new(Duration::from_secs(25));
        let mut probes = 0;
        for now in (0..24 * 3600).step_by(25).map(|seconds| Instant::START + Duration::from_secs(seconds)) {
            let probe = search.is_probe_due(now).then_some(NatProbeResult::Inconclusive);
            probes += u32::from(probe.is_some());
            search.adjust_interval(now, probe, false);
        }
        assert!((2..20).contains(&probes), "{probes}");
    }

    #[test]
    fn tcp_is_cheaper_than_quic_behind_a_nat_with_a_short_timeout() {
        let is_cheaper = [20, 30].map(|timeout_s| {
            let mut path = SimulatedNatPath::new(150, timeout_s);
            path.run_for(HOUR);
            path.search.is_tcp_cheaper_than_quic()
        });
        assert_eq!(is_cheaper, [true, false]);
    }

    #[test]
    fn the_tcp_fallback_is_disabled_for_a_day_if_the_tcp_connection_ends_quickly() {
        for (lasted, is_allowed) in [(Duration::from_secs(70), false), (HOUR, true)] {
            let mut tcp = TcpFallback::default();
            let ended = Instant::START + lasted;
            tcp.activate(Instant::START);
            tcp.record_disconnect(ended);
            assert_eq!((tcp.is_allowed(ended), tcp.is_allowed(ended + TRAFFIC_SAVING_RETRY_DELAY)), (is_allowed, true));
        }
    }
}
