//! Adapts a site's keepalive interval to the NATs and firewalls between the site and its hub.
//!
//! If a NAT drops its mapping for the connection between two keepalives, the hub cannot reach the site until the next
//! keepalive. If the NAT assigns a new port to that keepalive, the hub also validates the new address. The cost of that
//! validation equals the cost of 30 keepalives.
//!
//! The site tests the path with a probe: a ping that the hub answers just before the next keepalive is due. A reply
//! that arrives only after that keepalive shows that the NAT had dropped its mapping.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Instant;
use crate::backoff::Backoff;

/// The intervals that a site tries, in seconds and in descending order. Each is just below a common NAT timeout.
const INTERVAL_STEPS_S: [u64; 8] = [170, 110, 55, 25, 18, 13, 8, 5];

/// The longest time for which a hub delays its reply to a probe.
const REPLY_DELAY_MAX: Duration = Duration::from_secs(300);

/// The interval is shortened after this many consecutive late replies or address changes. Packet loss, or a device that
/// changes networks, cannot explain this many failures in a row.
const CONSECUTIVE_FAILURES_MAX: u32 = 3;

/// How long a site waits before it retries a longer interval, or a move to TCP.
const RETRY_DELAY: Duration = Duration::from_secs(24 * 3600);

/// The delay after an inconclusive probe. It keeps probes rare on a connection that is never silent.
const PROBE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(6 * 3600));

/// The maximum keepalive interval that a site dials with after it has moved to TCP. On a TCP connection, this value
/// results in an actual interval of 55 seconds. The limit exists because a NAT with a short UDP timeout may also have a
/// short TCP timeout.
const TCP_DIAL_INTERVAL_MAX: Duration = Duration::from_secs(25);

/// How long a TCP connection must last to show that the NAT does not drop it between keepalives.
const TCP_TRIAL_DURATION: Duration = Duration::from_secs(600);

/// The trailer of a site's ping that asks the hub to delay its reply. A hub of version 0.7 replies at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Probe {
    /// The requested delay.
    pub delay_ms: u64,
}

impl Probe {
    /// The time for which the hub delays its reply.
    pub fn delay(self) -> Duration {
        Duration::from_millis(self.delay_ms).min(REPLY_DELAY_MAX)
    }
}

/// The trailer of the hub's delayed reply to a [`Probe`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeReply {}

/// The result of a [`Probe`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeResult {
    /// The reply arrived on a silent connection.
    OnTime,
    /// The reply arrived only after the next keepalive.
    Late,
    /// Other traffic kept the path open, or no reply arrived at all.
    Inconclusive,
    /// The hub does not delay its replies.
    Unsupported,
}

/// Finds the longest keepalive interval that works on one QUIC connection.
#[derive(Clone, Debug)]
pub struct IntervalSearch {
    limit: Duration,
    interval: Duration,
    settled: Duration,
    late_replies: u32,
    address_changes: u32,
    next_probe: Option<Instant>,
    backoff: Backoff,
    /// When to try the next longer interval.
    next_increase: Option<Instant>,
}

impl IntervalSearch {
    /// Starts with the interval `limit`, which is never exceeded.
    pub fn new(limit: Duration) -> IntervalSearch {
        IntervalSearch {
            limit,
            interval: limit,
            settled: limit,
            late_replies: 0,
            address_changes: 0,
            next_probe: Some(Instant::START),
            backoff: PROBE_BACKOFF,
            next_increase: None,
        }
    }

    /// The interval to use now.
    pub fn interval(&self) -> Duration {
        self.interval
    }

    /// The interval to report. The site tries a longer interval once a day, but this method returns the longer interval
    /// only after that trial has succeeded.
    pub fn settled_interval(&self) -> Duration {
        self.settled
    }

    /// Whether to send a probe during the next interval.
    pub fn is_probe_due(&self, now: Instant) -> bool {
        self.shorter_interval().is_some() && self.next_probe.is_some_and(|due| due <= now)
    }

    /// Records the end of an interval: the result of its probe, if any, and whether the hub saw the site at a new
    /// address. Returns true if the interval was too long, and has been shortened.
    pub fn record(&mut self, now: Instant, probe: Option<ProbeResult>, has_new_address: bool) -> bool {
        self.address_changes = if has_new_address { self.address_changes.saturating_add(1) } else { 0 };
        match probe {
            Some(ProbeResult::OnTime) => (self.settled, self.late_replies, self.next_probe) = (self.interval, 0, None),
            Some(ProbeResult::Late) => self.late_replies += 1,
            Some(ProbeResult::Inconclusive) => self.next_probe = Some(now + self.backoff.next_delay()),
            Some(ProbeResult::Unsupported) => self.next_probe = None,
            // Probe again, because a new address may belong to a different NAT.
            None if has_new_address => self.next_probe = Some(now),
            None => {}
        }
        let is_too_long = (probe == Some(ProbeResult::Late) && has_new_address)
            || self.late_replies.max(self.address_changes) >= CONSECUTIVE_FAILURES_MAX;
        if let Some(shorter) = self.shorter_interval().filter(|_| is_too_long) {
            self.settled = self.settled.min(shorter);
            self.change_interval(now, shorter);
            return true;
        }
        if self.next_increase.is_some_and(|due| due <= now) {
            self.change_interval(now, self.longer_interval());
        }
        false
    }

    /// Whether TCP would cause less idle traffic than the current interval. Over TCP, a keepalive costs 2.5 times as
    /// much, and the interval is 2.2 times as long.
    pub fn is_tcp_cheaper(&self) -> bool {
        self.interval * 25 < self.limit.min(TCP_DIAL_INTERVAL_MAX) * 22
    }

    fn change_interval(&mut self, now: Instant, interval: Duration) {
        let next_increase = (interval < self.limit).then(|| now + RETRY_DELAY);
        *self = IntervalSearch { interval, settled: self.settled, next_increase, ..IntervalSearch::new(self.limit) };
    }

    fn shorter_interval(&self) -> Option<Duration> {
        INTERVAL_STEPS_S.into_iter().map(Duration::from_secs).find(|step| *step < self.interval)
    }

    fn longer_interval(&self) -> Duration {
        let longer = INTERVAL_STEPS_S.into_iter().map(Duration::from_secs).rfind(|step| *step > self.interval);
        longer.map_or(self.limit, |longer| longer.min(self.limit))
    }
}

/// Remembers between connections that a site has moved to TCP because of a NAT's short timeout.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpFallback {
    /// When the move began. Cleared when the connection that follows the move ends.
    started: Option<Instant>,
    /// The site may not move to TCP again until this time. Set when the connection after a move ends within
    /// `TCP_TRIAL_DURATION`.
    paused_until: Option<Instant>,
}

impl TcpFallback {
    /// Whether the site may move to TCP.
    pub fn is_allowed(&self, now: Instant) -> bool {
        self.started.is_none() && self.paused_until.is_none_or(|until| until <= now)
    }

    /// Records that the site is closing its QUIC connection in order to move to TCP.
    pub fn start(&mut self, now: Instant) {
        self.started = Some(now);
    }

    /// Whether the next connection should use TCP.
    pub fn is_active(&self) -> bool {
        self.started.is_some()
    }

    /// The keepalive interval to dial with, given the `wan.keep_alive` setting.
    pub fn dial_interval(&self, configured: Duration) -> Duration {
        if self.is_active() { configured.min(TCP_DIAL_INTERVAL_MAX) } else { configured }
    }

    /// Records the end of a connection, which also ends the move to TCP. The site then tries QUIC first again, because
    /// its network path may have changed. Do not call this method for the QUIC connection that the site closed when it
    /// called [`TcpFallback::start`].
    pub fn finish(&mut self, now: Instant) {
        let Some(started) = self.started.take() else { return };
        self.paused_until = (now.saturating_since(started) < TCP_TRIAL_DURATION).then(|| now + RETRY_DELAY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A connection through a NAT, on virtual time.
    struct Path {
        search: IntervalSearch,
        now: Instant,
        nat_timeout_s: u64,
        changes_ports: bool,
        hub_delays_replies: bool,
        probes: u32,
    }

    impl Path {
        fn new(limit_s: u64, nat_timeout_s: u64) -> Path {
            let (search, now) = (IntervalSearch::new(Duration::from_secs(limit_s)), Instant::START);
            Path { search, now, nat_timeout_s, changes_ports: true, hub_delays_replies: true, probes: 0 }
        }

        /// Runs for at least `duration`, and returns the settled interval in seconds.
        fn run_for(&mut self, duration: Duration) -> u64 {
            let end = self.now + duration;
            while self.now < end {
                let is_forgotten = self.search.interval().as_secs() >= self.nat_timeout_s;
                let result = match (self.hub_delays_replies, is_forgotten) {
                    (false, _) => ProbeResult::Unsupported,
                    (true, true) => ProbeResult::Late,
                    (true, false) => ProbeResult::OnTime,
                };
                let probe = self.search.is_probe_due(self.now).then_some(result);
                self.probes += u32::from(probe.is_some());
                self.now = self.now + self.search.interval();
                self.search.record(self.now, probe, is_forgotten && self.changes_ports);
            }
            self.search.settled_interval().as_secs()
        }
    }

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn the_interval_settles_just_below_the_nat_timeout() {
        for (changes_ports, hub_delays_replies) in [(true, true), (false, true), (true, false)] {
            let settled = [1, 10, 20, 30, 120, 180]
                .map(|timeout_s| Path { changes_ports, hub_delays_replies, ..Path::new(150, timeout_s) }.run_for(HOUR));
            assert_eq!(settled, [5, 8, 18, 25, 110, 150]);
        }
    }

    #[test]
    fn a_good_path_is_probed_only_once() {
        let mut path = Path::new(25, 30);
        assert_eq!((path.run_for(30 * RETRY_DELAY), path.probes), (25, 1));
    }

    #[test]
    fn a_shortened_interval_grows_back_to_the_maximum_after_the_nat_timeout_increases() {
        let mut path = Path::new(20, 10);
        assert_eq!(path.run_for(2 * RETRY_DELAY + HOUR), 8);
        path.nat_timeout_s = 300;
        assert_eq!(path.run_for(10 * RETRY_DELAY), 20);
    }

    #[test]
    fn occasional_packet_loss_and_address_changes_do_not_shorten_the_interval() {
        let mut search = IntervalSearch::new(Duration::from_secs(25));
        let (late, on_time) = (Some(ProbeResult::Late), Some(ProbeResult::OnTime));
        for (probe, has_new_address) in [(late, false), (late, false), (on_time, false), (None, true)].repeat(5) {
            assert!(!search.record(Instant::START, probe, has_new_address));
        }
    }

    #[test]
    fn a_busy_connection_is_rarely_probed() {
        let (mut search, mut probes) = (IntervalSearch::new(Duration::from_secs(25)), 0);
        for now in (0..24 * 3600).step_by(25).map(|seconds| Instant::START + Duration::from_secs(seconds)) {
            let probe = search.is_probe_due(now).then_some(ProbeResult::Inconclusive);
            probes += u32::from(probe.is_some());
            search.record(now, probe, false);
        }
        assert!((2..20).contains(&probes), "{probes}");
    }

    #[test]
    fn tcp_is_cheaper_only_if_the_keepalive_interval_falls_below_the_default() {
        let is_cheaper = [20, 30].map(|timeout_s| {
            let mut path = Path::new(150, timeout_s);
            path.run_for(HOUR);
            path.search.is_tcp_cheaper()
        });
        assert_eq!(is_cheaper, [true, false]);
    }

    #[test]
    fn switching_to_tcp_is_blocked_for_a_day_after_a_short_lived_switch() {
        for (lasted, is_allowed) in [(Duration::from_secs(70), false), (HOUR, true)] {
            let (mut tcp, ended) = (TcpFallback::default(), Instant::START + lasted);
            tcp.start(Instant::START);
            tcp.finish(ended);
            assert_eq!((tcp.is_allowed(ended), tcp.is_allowed(ended + RETRY_DELAY)), (is_allowed, true));
        }
    }
}
