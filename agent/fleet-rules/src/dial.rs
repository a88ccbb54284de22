//! Decides when a site dials its hub, and at which address.
//!
//! Every attempt costs several kilobytes of a metered uplink. Attempts are therefore frequent only at the start of an
//! outage. All delays are random, so that the sites of a restarted hub do not reconnect at the same time.

use std::net::IpAddr;
use std::time::Duration;

use agent_compat::host_port::{split_host_port, split_optional_port};
use agent_core::Instant;
use agent_core::backoff::{Backoff, with_jitter};

const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// The maximum delay between attempts while the hub is unreachable. The maximum grows as the outage goes on.
///
/// Each entry is `(outage duration, maximum delay)`, and applies until the outage has lasted that long. For example,
/// the delay is at most 5 seconds during the first 15 minutes.
const RETRY_DELAY_MAX_BY_OUTAGE: [(Duration, Duration); 3] = [
    (Duration::from_secs(15 * 60), Duration::from_secs(5)),
    (DAY, MINUTE),
    (Duration::MAX, Duration::from_secs(5 * 60)),
];

/// The maximum retry delay after a rejection.
const DELAY_AFTER_REJECTION_MAX: Duration = Duration::from_secs(15 * 60);

/// The time limit for an *immediate refusal*: a "no leader" response that arrives faster than this. Such a fast
/// response means that the server did not wait for a leader to be elected.
const IMMEDIATE_REFUSAL_THRESHOLD: Duration = Duration::from_secs(5);

/// The number of immediate "no leader" responses that a site tolerates. After more of them, the site assumes that the
/// whole hub has no leader.
///
/// One such response may only mean that this server is cut off from the others. A hub of five servers still has a
/// leader when two of them are cut off, so two such responses prove nothing.
const IMMEDIATE_REFUSALS_MAX: u32 = 2;

/// The extra retry delay while the whole hub seems to have no leader. It is added after each immediate "no leader"
/// response beyond `IMMEDIATE_REFUSALS_MAX`.
///
/// A hub server that is starting up waits for a leader before it responds, so each attempt takes a while. A server that
/// has lost its quorum responds at once. Without this delay, sites would retry much more often in that case, and load
/// the hub with more handshakes than during its startup.
const NO_LEADER_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The time for which a site puts the servers in `AvoidedServers` last in its dialing order. One timer covers the whole
/// list, and it restarts whenever a server is recorded.
///
/// The time must be limited, because an avoided server may recover while the hub's other addresses are unreachable. The
/// site could otherwise waste every attempt on those addresses, and never get to the server that works.
const SERVER_AVOIDANCE_PERIOD: Duration = Duration::from_secs(120);
const AVOIDED_SERVERS_MAX: usize = 16;

/// How a connection attempt ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HubDialOutcome {
    /// No server of the hub responded.
    Unreachable,
    /// A server responded that it has no leader. The value is the time that the response took.
    Unavailable(Duration),
    /// The hub rejected the site.
    Rejected,
    /// The connection was open for this long.
    Closed(Duration),
}

/// The schedule of one site's connection attempts to one hub.
#[derive(Clone, Debug)]
pub struct HubDialSchedule {
    /// The position in the address list.
    cursor: usize,
    /// The list position of the address at which the hub last responded.
    responsive: Option<usize>,
    /// Whether the current attempt goes back to the address at which the hub last responded (`responsive`). If false,
    /// the attempt takes the next address in the list (`cursor`).
    is_returning: bool,
    /// Attempts since the outage began.
    failures: u32,
    /// The number of times that the hub has rejected the site since the last connection.
    rejections: u32,
    /// How many times since the last connection a server has responded "no leader" in less than
    /// `IMMEDIATE_REFUSAL_THRESHOLD`.
    refusals: u32,
    outage_start: Option<Instant>,
    /// When the last connection ended, however short it was.
    last_closed: Option<Instant>,
}

impl HubDialSchedule {
    /// Creates a schedule. `random` selects the first address, which spreads the sites over the hub's servers.
    pub fn new(random: u64) -> HubDialSchedule {
        let cursor = (random % (1 << 16)) as usize;
        HubDialSchedule {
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
    pub fn next_address<'a>(&mut self, addresses: &'a [String]) -> Option<&'a String> {
        // Once all addresses have failed, the uplink is probably down. Every second attempt then dials the address that
        // last worked, and the other attempts continue to cycle through `addresses`.
        self.is_returning = self.failures as usize > addresses.len() && !self.is_returning && self.responsive.is_some();
        if !self.is_returning {
            self.cursor = self.cursor.wrapping_add(1);
        }
        addresses.get(self.current_address_index().checked_rem(addresses.len())?)
    }

    /// Records that the site is using `address`, so that the next call to `record_outcome` is attributed to that
    /// address. Does nothing if `address` is not in `addresses`.
    pub fn set_current_address(&mut self, addresses: &[String], address: &str) {
        if let Some(position) = addresses.iter().position(|listed| listed == address) {
            (self.cursor, self.is_returning) = (position, false);
        }
    }

    fn current_address_index(&self) -> usize {
        self.responsive.filter(|_| self.is_returning).unwrap_or(self.cursor)
    }

    /// Records how an attempt ended, and returns the delay before the next attempt.
    pub fn record_outcome(&mut self, now: Instant, outcome: HubDialOutcome, random: u64) -> Duration {
        if matches!(outcome, HubDialOutcome::Rejected | HubDialOutcome::Closed(_)) {
            self.responsive = Some(self.current_address_index());
        }
        // If every connection reset the backoff, a site with a flapping uplink would never back off. A connection
        // therefore resets it only if it lasted at least a minute, or if no other connection has ended in the last 24
        // hours.
        let is_first_in_a_day = self.last_closed.is_none_or(|closed| now.saturating_since(closed) >= DAY);
        if matches!(outcome, HubDialOutcome::Closed(_)) {
            (self.last_closed, self.refusals) = (Some(now), 0);
        }
        match outcome {
            HubDialOutcome::Closed(lasted) if lasted >= MINUTE || is_first_in_a_day => {
                (self.failures, self.rejections, self.outage_start) = (0, 0, None)
            }
            HubDialOutcome::Closed(_) => self.rejections = 0,
            HubDialOutcome::Rejected => self.rejections = self.rejections.saturating_add(1),
            HubDialOutcome::Unreachable | HubDialOutcome::Unavailable(_) => {}
        }
        let outage = now.saturating_since(*self.outage_start.get_or_insert(now));
        let limit =
            RETRY_DELAY_MAX_BY_OUTAGE.iter().find(|(until, _)| outage < *until).map_or(MINUTE, |(_, limit)| *limit);
        let up_to = |maximum: Duration| Backoff::new(Duration::from_secs(1), maximum);
        let delay = up_to(limit)
            .delay_after_doublings(self.failures)
            .max(up_to(DELAY_AFTER_REJECTION_MAX).delay_after_doublings(self.rejections));
        self.failures = self.failures.saturating_add(1);
        with_jitter(delay, random) + self.record_refusal(outcome)
    }

    /// Counts `outcome` if the server responded "no leader" in less than `IMMEDIATE_REFUSAL_THRESHOLD`.
    ///
    /// Returns the extra delay before the next attempt. It is zero until there have been more than
    /// `IMMEDIATE_REFUSALS_MAX` such responses.
    fn record_refusal(&mut self, outcome: HubDialOutcome) -> Duration {
        if !matches!(outcome, HubDialOutcome::Unavailable(waited) if waited < IMMEDIATE_REFUSAL_THRESHOLD) {
            return Duration::ZERO;
        }
        self.refusals = self.refusals.saturating_add(1);
        if self.refusals > IMMEDIATE_REFUSALS_MAX { NO_LEADER_RETRY_DELAY } else { Duration::ZERO }
    }
}

/// The hub servers that recently completed a transport handshake, but then neither admitted nor rejected the site,
/// because they had no leader or did not respond. When a DNS name has several addresses, the site tries these servers
/// last.
#[derive(Clone, Debug, Default)]
pub struct AvoidedServers {
    servers: Vec<IpAddr>,
    last_recorded: Option<Instant>,
}

impl AvoidedServers {
    /// Adds `server` to the avoided servers, because it had no leader or did not respond to the site's request.
    pub fn record_failure(&mut self, now: Instant, server: IpAddr) {
        let server = server.to_canonical();
        let mut servers = self.list(now).to_vec();
        servers.retain(|other| *other != server);
        if servers.len() == AVOIDED_SERVERS_MAX {
            servers.remove(0);
        }
        servers.push(server);
        *self = AvoidedServers { servers, last_recorded: Some(now) };
    }

    /// Returns the IP addresses of the avoided servers, ordered from the oldest failure to the newest. IPv4-mapped
    /// addresses are converted to IPv4.
    pub fn list(&self, now: Instant) -> &[IpAddr] {
        let is_recent = self.last_recorded.is_some_and(|at| now.saturating_since(at) < SERVER_AVOIDANCE_PERIOD);
        if is_recent { self.servers.as_slice() } else { &[] }
    }
}

/// An address in the list that has the same host as `address`, but another port.
pub fn find_address_with_other_port<'a>(address: &str, addresses: &'a [String]) -> Option<&'a String> {
    let host = split_host_port(address)?.0;
    let has_host = |other: &str| split_optional_port(other).0 == host;
    addresses.iter().find(|other| *other != address && has_host(other))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn count_attempts_within(hours: u64, outcome: HubDialOutcome) -> usize {
        let mut schedule = HubDialSchedule::new(0);
        let mut now = Instant::START;
        let times = std::iter::repeat_with(|| {
            now = now + schedule.record_outcome(now, outcome, 250);
            now
        });
        times.take_while(|at| at.since_start().as_secs() < hours * 3600).count()
    }

    #[test]
    fn finds_another_listed_port_of_the_same_hub_host() {
        let addresses = ["hub2:8302", "hub:443", "hub"].map(String::from);
        assert_eq!(
            ["hub:443", "hub2:8302"].map(|address| find_address_with_other_port(address, &addresses)),
            [Some(&addresses[2]), None]
        );
    }

    #[test]
    fn an_unreachable_hub_and_an_immediate_disconnect_cause_the_same_backoff() {
        for outcome in [HubDialOutcome::Unreachable, HubDialOutcome::Closed(Duration::ZERO)] {
            assert!((290..310).contains(&count_attempts_within(1, outcome)));
            assert_eq!(count_attempts_within(72, outcome) - count_attempts_within(48, outcome), 384);
        }
        assert!(count_attempts_within(24, HubDialOutcome::Rejected) < 140);
    }

    #[test]
    fn after_a_disconnect_a_site_dials_the_next_address_in_the_list() {
        let mut schedule = HubDialSchedule::new(0);
        let addresses = ["a", "b", "c"].map(String::from);
        schedule.set_current_address(&addresses, "b");
        schedule.record_outcome(Instant::START, HubDialOutcome::Closed(MINUTE), 0);
        assert_eq!(schedule.next_address(&addresses), Some(&addresses[2]));
    }

    #[test]
    fn a_site_slows_its_retries_if_the_hub_keeps_responding_that_it_has_no_leader() {
        let mut schedule = HubDialSchedule::new(0);
        let immediate = HubDialOutcome::Unavailable(Duration::ZERO);
        let late = HubDialOutcome::Unavailable(IMMEDIATE_REFUSAL_THRESHOLD);
        let delays = [immediate, immediate, immediate, late, immediate, HubDialOutcome::Closed(MINUTE), immediate]
            .map(|outcome| schedule.record_outcome(Instant::START, outcome, 0).as_millis());
        assert_eq!(delays, [500, 1_000, 12_000, 2_500, 12_500, 500, 1_000]);
    }

    #[test]
    fn failed_hub_servers_are_avoided_only_for_a_limited_time() {
        let mut avoided = AvoidedServers::default();
        let later = Instant::START + SERVER_AVOIDANCE_PERIOD;
        let server = |number: u8| IpAddr::from([192, 0, 2, number]);
        for address in [server(1), server(2), "::ffff:192.0.2.1".parse().unwrap()] {
            avoided.record_failure(Instant::START, address);
        }
        assert_eq!(avoided.list(Instant::START), [server(2), server(1)]);
        assert!(avoided.list(later).is_empty());
        avoided.record_failure(later, server(3));
        assert_eq!(avoided.list(later), [server(3)]);
        (0..100).for_each(|number| avoided.record_failure(later, server(number)));
        assert_eq!(avoided.list(later).len(), AVOIDED_SERVERS_MAX);
    }

    #[test]
    fn the_backoff_is_reset_after_a_long_lived_connection() {
        let mut schedule = HubDialSchedule::new(0);
        (0..30).for_each(|_| _ = schedule.record_outcome(Instant::START, HubDialOutcome::Rejected, 0));
        let delays = [0, 499]
            .map(|random| schedule.record_outcome(Instant::START, HubDialOutcome::Closed(MINUTE), random).as_millis());
        assert_eq!(delays, [500, 999]);
    }

    #[test]
    fn a_brief_connection_after_a_week_offline_resets_the_backoff() {
        let mut schedule = HubDialSchedule::new(0);
        let later = Instant::START + 7 * DAY;
        schedule.record_outcome(Instant::START, HubDialOutcome::Closed(MINUTE), 0);
        (0..30).for_each(|_| _ = schedule.record_outcome(later, HubDialOutcome::Unreachable, 0));
        let delays =
            [(); 2].map(|()| schedule.record_outcome(later, HubDialOutcome::Closed(Duration::ZERO), 0).as_millis());
        assert_eq!(delays, [500, 1_000]);
    }

    #[test]
    fn during_an_outage_every_second_attempt_dials_the_last_working_server() {
        let mut schedule = HubDialSchedule::new(7);
        let addresses = ["a", "b", "c", "d"].map(String::from);
        let mut attempt = |outcome| {
            let address = schedule.next_address(&addresses).unwrap();
            schedule.record_outcome(Instant::START, outcome, 0);
            address
        };
        let last = attempt(HubDialOutcome::Closed(MINUTE));
        let tried: Vec<_> = (0..20).map(|_| attempt(HubDialOutcome::Unreachable)).collect();
        assert!(!tried[..3].contains(&last));
        assert!(tried[4..].chunks(2).all(|pair| pair.contains(&last)));
        assert_eq!(tried[4..].iter().collect::<BTreeSet<_>>().len(), 4);
        assert_eq!(schedule.next_address(&[]), None);
    }
}
