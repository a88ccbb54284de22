//! Decides when a site dials its hub, and at which address.
//!
//! Every attempt costs several kilobytes of a metered uplink. Attempts are therefore frequent only at the start of an
//! outage. All delays are random, so that the sites of a restarted hub do not reconnect at the same time.

use std::net::IpAddr;
use std::time::Duration;

use crate::Instant;
use crate::backoff::{Backoff, with_jitter};

const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// The maximum retry delay while the hub is unreachable, as `(outage duration, maximum delay)` pairs. Each maximum
/// delay applies until the outage has lasted for the paired duration.
const UNREACHABLE_DELAY_LIMITS: [(Duration, Duration); 3] = [
    (Duration::from_secs(15 * 60), Duration::from_secs(5)),
    (DAY, MINUTE),
    (Duration::MAX, Duration::from_secs(5 * 60)),
];

/// The maximum retry delay after a rejection.
const REJECTED_DELAY_MAX: Duration = Duration::from_secs(15 * 60);

/// The time limit for an *immediate refusal*, in which a server responds that it has no leader without first waiting
/// for one to be elected.
const IMMEDIATE_REFUSAL_LATENCY_MAX: Duration = Duration::from_secs(5);

/// After more than this many immediate refusals, the whole hub probably has no leader. Up to two refusals may come from
/// isolated servers, because a hub of five servers keeps its leader if two are isolated.
const IMMEDIATE_REFUSALS_MAX: u32 = 2;

/// The extra delay after each immediate refusal beyond `IMMEDIATE_REFUSALS_MAX`. A server that refuses immediately has
/// not waited for a leader, so the site waits instead. As a result, a hub without a quorum gets no more handshakes than
/// a hub that is starting.
const LEADERLESS_DELAY: Duration = Duration::from_secs(10);

/// How long the servers in `AvoidedServers` stay last in the dialing order. The period restarts whenever a server fails
/// to admit the site. Without this limit, dead addresses could use up every attempt, and the site would not reach an
/// avoided server that has recovered.
const SERVER_AVOIDANCE_PERIOD: Duration = Duration::from_secs(120);
const AVOIDED_SERVERS_MAX: usize = 16;

/// How a connection attempt ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// No server of the hub responded.
    Unreachable,
    /// A server responded, after this long, that it has no leader.
    Unavailable(Duration),
    /// The hub rejected the site.
    Rejected,
    /// The connection was open for this long.
    Closed(Duration),
}

/// The schedule of one site's connection attempts to one hub.
#[derive(Clone, Debug)]
pub struct HubSchedule {
    /// The position in the address list.
    cursor: usize,
    /// The list position of the address at which the hub last responded.
    responsive: Option<usize>,
    /// Whether the current attempt uses `responsive`.
    is_returning: bool,
    /// Attempts since the outage began.
    failures: u32,
    /// Rejections since the last connection.
    rejections: u32,
    /// Immediate refusals since the last connection.
    refusals: u32,
    outage_start: Option<Instant>,
    /// When the last connection ended. Very short connections also count.
    last_closed: Option<Instant>,
}

impl HubSchedule {
    /// Creates a schedule. `random` selects the first address, which spreads the sites over the hub's servers.
    pub fn new(random: u64) -> HubSchedule {
        let cursor = (random % (1 << 16)) as usize;
        HubSchedule {
            cursor,
            responsive: None,
            is_returning: false,
            failures: 0,
            rejections: 0,
            refusals: 0,
            outage_start: None,
            last_closed: None,
        }
    }

    /// The address for the next attempt; `None` if the list is empty.
    pub fn address<'a>(&mut self, addresses: &'a [String]) -> Option<&'a String> {
        // Once all addresses have failed, the uplink is probably down. Attempts then alternate between the address that
        // last worked and the next address in the list.
        self.is_returning = self.failures as usize > addresses.len() && !self.is_returning && self.responsive.is_some();
        if !self.is_returning {
            self.cursor = self.cursor.wrapping_add(1);
        }
        addresses.get(self.position().checked_rem(addresses.len())?)
    }

    /// Makes `address` the address of the current attempt, if it is in the list.
    pub fn select(&mut self, addresses: &[String], address: &str) {
        if let Some(position) = addresses.iter().position(|listed| listed == address) {
            (self.cursor, self.is_returning) = (position, false);
        }
    }

    fn position(&self) -> usize {
        self.responsive.filter(|_| self.is_returning).unwrap_or(self.cursor)
    }

    /// Records how an attempt ended, and returns the delay before the next attempt.
    pub fn record_outcome(&mut self, now: Instant, outcome: Outcome, random: u64) -> Duration {
        if matches!(outcome, Outcome::Rejected | Outcome::Closed(_)) {
            self.responsive = Some(self.position());
        }
        // A short connection ends an outage only if it is the first connection in a day. If every short connection
        // ended an outage, a site with a flapping uplink would never back off.
        let is_first_in_a_day = self.last_closed.is_none_or(|closed| now.saturating_since(closed) >= DAY);
        if matches!(outcome, Outcome::Closed(_)) {
            (self.last_closed, self.refusals) = (Some(now), 0);
        }
        match outcome {
            Outcome::Closed(lasted) if lasted >= MINUTE || is_first_in_a_day => {
                (self.failures, self.rejections, self.outage_start) = (0, 0, None)
            }
            Outcome::Closed(_) => self.rejections = 0,
            Outcome::Rejected => self.rejections = self.rejections.saturating_add(1),
            Outcome::Unreachable | Outcome::Unavailable(_) => {}
        }
        let outage = now.saturating_since(*self.outage_start.get_or_insert(now));
        let limit =
            UNREACHABLE_DELAY_LIMITS.iter().find(|(until, _)| outage < *until).map_or(MINUTE, |(_, limit)| *limit);
        let up_to = |maximum: Duration| Backoff::new(Duration::from_secs(1), maximum);
        let delay = up_to(limit)
            .delay_after_doublings(self.failures)
            .max(up_to(REJECTED_DELAY_MAX).delay_after_doublings(self.rejections));
        self.failures = self.failures.saturating_add(1);
        with_jitter(delay, random) + self.record_refusal(outcome)
    }

    /// Counts `outcome` if it is an immediate refusal, and returns the extra delay for it.
    fn record_refusal(&mut self, outcome: Outcome) -> Duration {
        if !matches!(outcome, Outcome::Unavailable(waited) if waited < IMMEDIATE_REFUSAL_LATENCY_MAX) {
            return Duration::ZERO;
        }
        self.refusals = self.refusals.saturating_add(1);
        if self.refusals > IMMEDIATE_REFUSALS_MAX { LEADERLESS_DELAY } else { Duration::ZERO }
    }
}

/// The hub servers that have recently completed a transport handshake, but have not decided whether to admit the site.
/// When a DNS name has several addresses, the site tries these servers last.
#[derive(Clone, Debug, Default)]
pub struct AvoidedServers {
    servers: Vec<IpAddr>,
    last_recorded: Option<Instant>,
}

impl AvoidedServers {
    /// Records that `server` has not admitted the site.
    pub fn record(&mut self, now: Instant, server: IpAddr) {
        let server = server.to_canonical();
        let mut servers = self.list(now).to_vec();
        servers.retain(|other| *other != server);
        if servers.len() == AVOIDED_SERVERS_MAX {
            servers.remove(0);
        }
        servers.push(server);
        *self = AvoidedServers { servers, last_recorded: Some(now) };
    }

    /// The canonical addresses of the servers, with the most recent failure last.
    pub fn list(&self, now: Instant) -> &[IpAddr] {
        let is_recent = self.last_recorded.is_some_and(|at| now.saturating_since(at) < SERVER_AVOIDANCE_PERIOD);
        if is_recent { self.servers.as_slice() } else { &[] }
    }
}

/// An address in the list that has the same host as `address`, but another port.
pub fn find_same_host_other_port<'a>(address: &str, addresses: &'a [String]) -> Option<&'a String> {
    let host = address.rsplit_once(':')?.0;
    let has_host = |other: &str| other.strip_prefix(host).is_some_and(|port| port.is_empty() || port.starts_with(':'));
    addresses.iter().find(|other| *other != address && has_host(other))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn count_attempts_within(hours: u64, outcome: Outcome) -> usize {
        let (mut schedule, mut now) = (HubSchedule::new(0), Instant::START);
        let times = std::iter::repeat_with(|| {
            now = now + schedule.record_outcome(now, outcome, 250);
            now
        });
        times.take_while(|at| at.since_start().as_secs() < hours * 3600).count()
    }

    #[test]
    fn an_alternative_hub_port_is_chosen_only_on_the_same_host() {
        let addresses = ["hub2:8302", "hub:443", "hub"].map(String::from);
        assert_eq!(
            ["hub:443", "hub2:8302"].map(|address| find_same_host_other_port(address, &addresses)),
            [Some(&addresses[2]), None]
        );
    }

    #[test]
    fn an_unreachable_hub_and_an_immediate_disconnect_cause_the_same_backoff() {
        for outcome in [Outcome::Unreachable, Outcome::Closed(Duration::ZERO)] {
            assert!((290..310).contains(&count_attempts_within(1, outcome)));
            assert_eq!(count_attempts_within(72, outcome) - count_attempts_within(48, outcome), 384);
        }
        assert!(count_attempts_within(24, Outcome::Rejected) < 140);
    }

    #[test]
    fn a_site_dials_the_next_address_after_losing_the_selected_server() {
        let (mut schedule, addresses) = (HubSchedule::new(0), ["a", "b", "c"].map(String::from));
        schedule.select(&addresses, "b");
        schedule.record_outcome(Instant::START, Outcome::Closed(MINUTE), 0);
        assert_eq!(schedule.address(&addresses), Some(&addresses[2]));
    }

    #[test]
    fn a_site_retries_quickly_after_two_immediate_refusals_and_slowly_after_more() {
        let mut schedule = HubSchedule::new(0);
        let (immediate, late) =
            (Outcome::Unavailable(Duration::ZERO), Outcome::Unavailable(IMMEDIATE_REFUSAL_LATENCY_MAX));
        let delays = [immediate, immediate, immediate, late, immediate, Outcome::Closed(MINUTE), immediate]
            .map(|outcome| schedule.record_outcome(Instant::START, outcome, 0).as_millis());
        assert_eq!(delays, [500, 1_000, 12_000, 2_500, 12_500, 500, 1_000]);
    }

    #[test]
    fn avoided_servers_are_ordered_by_last_failure_and_expire_after_the_avoidance_period() {
        let (mut avoided, later) = (AvoidedServers::default(), Instant::START + SERVER_AVOIDANCE_PERIOD);
        let server = |number: u8| IpAddr::from([192, 0, 2, number]);
        for address in [server(1), server(2), "::ffff:192.0.2.1".parse().unwrap()] {
            avoided.record(Instant::START, address);
        }
        assert_eq!(avoided.list(Instant::START), [server(2), server(1)]);
        assert!(avoided.list(later).is_empty());
        avoided.record(later, server(3));
        assert_eq!(avoided.list(later), [server(3)]);
        (0..100).for_each(|number| avoided.record(later, server(number)));
        assert_eq!(avoided.list(later).len(), AVOIDED_SERVERS_MAX);
    }

    #[test]
    fn the_backoff_is_reset_after_a_long_lived_connection() {
        let mut schedule = HubSchedule::new(0);
        (0..30).for_each(|_| _ = schedule.record_outcome(Instant::START, Outcome::Rejected, 0));
        let delays =
            [0, 499].map(|random| schedule.record_outcome(Instant::START, Outcome::Closed(MINUTE), random).as_millis());
        assert_eq!(delays, [500, 999]);
    }

    #[test]
    fn the_first_short_connection_after_a_long_outage_resets_the_backoff() {
        let (mut schedule, later) = (HubSchedule::new(0), Instant::START + 7 * DAY);
        schedule.record_outcome(Instant::START, Outcome::Closed(MINUTE), 0);
        (0..30).for_each(|_| _ = schedule.record_outcome(later, Outcome::Unreachable, 0));
        let delays = [(); 2].map(|()| schedule.record_outcome(later, Outcome::Closed(Duration::ZERO), 0).as_millis());
        assert_eq!(delays, [500, 1_000]);
    }

    #[test]
    fn a_site_redials_the_last_working_server_most_often_when_all_servers_are_down() {
        let (mut schedule, addresses) = (HubSchedule::new(7), ["a", "b", "c", "d"].map(String::from));
        let mut attempt = |outcome| {
            let address = schedule.address(&addresses).unwrap();
            schedule.record_outcome(Instant::START, outcome, 0);
            address
        };
        let last = attempt(Outcome::Closed(MINUTE));
        let tried: Vec<_> = (0..20).map(|_| attempt(Outcome::Unreachable)).collect();
        assert!(!tried[..3].contains(&last));
        assert!(tried[4..].chunks(2).all(|pair| pair.contains(&last)));
        assert_eq!(tried[4..].iter().collect::<BTreeSet<_>>().len(), 4);
        assert_eq!(schedule.address(&[]), None);
    }
}
