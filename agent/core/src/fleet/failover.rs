//! Decides when a site switches from an unresponsive hub server to another server of the same hub.
//!
//! From silence alone, a site cannot distinguish a dead server from an outage of its uplink, and a QUIC connection
//! survives a short outage at no cost. The site therefore keeps its connection while it dials another server; this
//! attempt is called a search. The site moves only if the other server responds and the old server remains silent
//! afterward.
//!
//! ```text
//! Idle --a keepalive is due--> Overdue --> Searching --a server responds--> Confirming --> Action::Move
//!                                 ^------------' none responds
//! ```
//!
//! Any packet received on the connection resets the state to `Idle`. In that state, the failover logic sends nothing.

use std::net::SocketAddr;
use std::time::Duration;

/// The time between two checks of a working connection. When a server dies, this interval also spreads the
/// reconnections of its sites over time.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The time between two keepalives on a silent connection. The site repeats keepalives because QUIC's own
/// retransmissions become too infrequent to detect the end of an outage.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The time between two keepalives on a silent connection after another server has responded. This time is short,
/// because the new connection holds a handshake slot at the other server.
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(300);

/// The site repeats an unanswered keepalive after `CHECKS_BEFORE_RETRY` checks, and dials another server after
/// `CHECKS_BEFORE_SEARCH` checks. Both counts start when the keepalive was due.
const CHECKS_BEFORE_RETRY: u32 = 2;
const CHECKS_BEFORE_SEARCH: u32 = 5;

/// The number of keepalives that the old server must leave unanswered after another server has responded.
const CONFIRMATION_KEEP_ALIVES: u32 = 2;

/// What a site must do after a check of its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The connection works. Abandon the search, and close any connection that the search has opened.
    Stay,
    /// Do nothing.
    Wait,
    /// Send a keepalive.
    SendKeepAlive,
    /// Dial another server, and pass the result to [`Failover::record_search`]. The value is the number of earlier
    /// searches.
    Search(usize),
    /// Close the connection, and use the one that the search has opened.
    Move,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    Idle { silence: Duration },
    Overdue { checks: u32 },
    Searching,
    Confirming { keep_alives: u32 },
}

/// Watches one connection of a site whose hub may have several servers.
#[derive(Clone, Debug)]
pub struct Failover {
    keep_alive: Duration,
    phase: Phase,
    searches: usize,
}

impl Failover {
    /// Starts to watch a connection that sends a keepalive after `keep_alive` of silence.
    pub fn new(keep_alive: Duration) -> Failover {
        Failover { keep_alive, phase: Phase::Idle { silence: Duration::ZERO }, searches: 0 }
    }

    /// The time until the next [`Failover::check`]. Outside the `Idle` phase, the delay is at least two round trips, so
    /// that the server has time to respond over a slow path.
    pub fn check_delay(&self, round_trip: Duration) -> Duration {
        match self.phase {
            Phase::Idle { .. } => IDLE_CHECK_INTERVAL,
            Phase::Overdue { .. } | Phase::Searching => RETRY_INTERVAL.max(round_trip * 2),
            Phase::Confirming { .. } => CONFIRMATION_INTERVAL.max(round_trip * 2),
        }
    }

    /// Returns the site's next action. `has_received` is whether the connection has received anything since the
    /// previous check.
    pub fn check(&mut self, has_received: bool) -> Action {
        if has_received {
            *self = Failover::new(self.keep_alive);
            return Action::Stay;
        }
        let (phase, action) = match self.phase {
            Phase::Idle { silence } if silence + IDLE_CHECK_INTERVAL < self.keep_alive => {
                (Phase::Idle { silence: silence + IDLE_CHECK_INTERVAL }, Action::Wait)
            }
            Phase::Idle { .. } => (Phase::Overdue { checks: 0 }, Action::Wait),
            Phase::Overdue { checks } if checks + 1 < CHECKS_BEFORE_SEARCH => {
                let action = if checks + 1 < CHECKS_BEFORE_RETRY { Action::Wait } else { Action::SendKeepAlive };
                (Phase::Overdue { checks: checks + 1 }, action)
            }
            Phase::Overdue { .. } => (Phase::Searching, Action::Search(self.searches)),
            Phase::Searching => (Phase::Searching, Action::SendKeepAlive),
            Phase::Confirming { keep_alives: CONFIRMATION_KEEP_ALIVES } => (self.phase, Action::Move),
            Phase::Confirming { keep_alives } => {
                (Phase::Confirming { keep_alives: keep_alives + 1 }, Action::SendKeepAlive)
            }
        };
        self.phase = phase;
        action
    }

    /// Records whether a search has reached a server. Call [`Failover::check`] right afterward.
    pub fn record_search(&mut self, is_found: bool) {
        self.searches += 1;
        self.phase = if is_found { Phase::Confirming { keep_alives: 0 } } else { Phase::Overdue { checks: 1 } };
    }
}

/// Returns the address to dial after the site's connection to `dialed` has gone silent. `search` is the number of
/// earlier searches. `random` selects the server to try first, so that the sites do not all move to the same server.
/// Pass the same `random` for all searches of one connection.
///
/// The addresses of other hosts come first. `dialed` comes next, because it may be a DNS name or a load balancer for
/// several servers. Another port of the same DNS name comes last, because that port may accept only TCP.
pub fn address_for_search<'a>(addresses: &'a [String], dialed: &str, random: u64, search: usize) -> Option<&'a String> {
    let mut others: Vec<&String> = addresses.iter().filter(|address| *address != dialed).collect();
    let is_name = dialed.parse::<SocketAddr>().is_err();
    let same_name: Vec<&String> = others.extract_if(.., |address| is_name && host(address) == host(dialed)).collect();
    let start = (random as usize).checked_rem(others.len()).unwrap_or(0);
    others.rotate_left(start);
    let order = others.into_iter().chain(addresses.iter().filter(|address| *address == dialed));
    order.chain(same_name).nth(search.checked_rem(addresses.len())?)
}

fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEEP_ALIVE: Duration = Duration::from_secs(25);
    const ROUND_TRIP: Duration = Duration::from_millis(50);

    /// Checks a silent connection repeatedly until `is_last` returns `true` for the resulting action. Returns the
    /// elapsed milliseconds.
    fn stay_silent_until(failover: &mut Failover, round_trip: Duration, is_last: impl Fn(Action) -> bool) -> u128 {
        let mut elapsed = failover.check_delay(round_trip);
        while !is_last(failover.check(false)) {
            elapsed += failover.check_delay(round_trip);
        }
        elapsed.as_millis()
    }

    fn searching_failover() -> Failover {
        let mut failover = Failover::new(KEEP_ALIVE);
        stay_silent_until(&mut failover, ROUND_TRIP, |action| action == Action::Search(0));
        failover
    }

    #[test]
    fn nothing_is_sent_until_a_keepalive_has_stayed_unanswered_for_2_seconds() {
        assert_eq!(
            stay_silent_until(&mut Failover::new(KEEP_ALIVE), ROUND_TRIP, |action| action != Action::Wait),
            27_000
        );
    }

    #[test]
    fn the_server_search_starts_5_seconds_after_a_lost_keepalive_or_later_if_latency_is_high() {
        let started_ms = [ROUND_TRIP, Duration::from_secs(2)].map(|round_trip| {
            stay_silent_until(&mut Failover::new(KEEP_ALIVE), round_trip, |action| action == Action::Search(0))
        });
        assert_eq!(started_ms, [30_000, 45_000]);
    }

    #[test]
    fn a_site_fails_over_if_another_server_responds_and_two_more_keepalives_are_lost() {
        let mut failover = searching_failover();
        failover.record_search(true);
        assert_eq!(
            [(); 3].map(|()| failover.check(false)),
            [Action::SendKeepAlive, Action::SendKeepAlive, Action::Move]
        );
    }

    #[test]
    fn a_site_does_not_fail_over_if_the_outage_ends_during_the_server_search() {
        let mut failover = searching_failover();
        failover.record_search(true);
        assert_eq!([false, true].map(|received| failover.check(received)), [Action::SendKeepAlive, Action::Stay]);
        assert_eq!(stay_silent_until(&mut failover, ROUND_TRIP, |action| action != Action::Wait), 27_000);
    }

    #[test]
    fn a_site_keeps_its_connection_while_no_server_responds() {
        let mut failover = searching_failover();
        for search in 1..10 {
            assert_eq!([(); 7].map(|()| failover.check(false)), [Action::SendKeepAlive; 7]);
            failover.record_search(false);
            let actions = [(); 4].map(|()| failover.check(false));
            assert_eq!((&actions[..3], actions[3]), (&[Action::SendKeepAlive; 3][..], Action::Search(search)));
        }
    }

    #[test]
    fn the_server_search_begins_at_a_random_different_host_and_tries_every_address() {
        let addresses = ["a", "a:443", "b", "c"].map(String::from);
        let order =
            |random| [0, 1, 2, 3].map(|search| address_for_search(&addresses, "a", random, search).unwrap().as_str());
        assert_eq!([0, 1].map(order), [["b", "c", "a", "a:443"], ["c", "b", "a", "a:443"]]);
        assert_eq!(address_for_search(&[], "a", 0, 0), None);
    }
}
