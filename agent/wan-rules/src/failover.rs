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

use agent_compat::host_port::split_optional_port;

/// How often a site checks whether its hub connection has gone silent, as long as the connection seems healthy.
///
/// Each site checks at a different moment. When a hub server dies, its sites therefore notice one after another, and do
/// not all reconnect at once.
const SILENCE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The time between two keepalives on a silent connection. The site repeats keepalives because QUIC's own
/// retransmissions become too infrequent to detect the end of an outage.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Just before a site switches servers, it sends a few more keepalives to the silent server. This is the time between
/// them.
///
/// By then, the site has already opened a connection to the new server, but does not use it until the keepalives have
/// failed. The new server allows only a limited number of unfinished handshakes, and this connection counts as one. The
/// time is therefore short.
const FINAL_KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(300);

/// Once the response to a keepalive is overdue, a site first sends more keepalives, and later dials another server.
/// These two constants say when each step begins. They count ticks, which are calls of `Failover::next_action`.
const TICKS_BEFORE_RESENDING_KEEP_ALIVE: u32 = 2;
const TICKS_BEFORE_DIALING_OTHER_SERVER: u32 = 5;

/// Once another hub server has responded, the site gives its silent server one more chance by sending this many
/// keepalives. The site switches servers only if none of them is answered.
const KEEP_ALIVES_BEFORE_FAILOVER: u32 = 2;

/// What a site must do after a check of its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The current connection works. Stop dialing another server, and close the new connection if there is one.
    Stay,
    /// Do nothing.
    Wait,
    /// Send a keepalive.
    SendKeepAlive,
    /// Dial another hub server, and pass the result to [`Failover::record_dial_result`]. The value is the number of
    /// earlier attempts.
    DialOtherServer(usize),
    /// Close the silent connection, and use the new connection to the other server.
    Move,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    Idle { silence: Duration },
    Overdue { checks: u32 },
    Searching,
    Confirming { keep_alives: u32 },
}

/// Watches a site's connection to its hub for silence, and decides when to switch to another hub server.
#[derive(Clone, Debug)]
pub struct Failover {
    keep_alive: Duration,
    phase: Phase,
    searches: usize,
}

impl Failover {
    /// Starts to watch a connection. `keep_alive` is the idle time after which that connection sends a keepalive.
    pub fn new(keep_alive: Duration) -> Failover {
        Failover { keep_alive, phase: Phase::Idle { silence: Duration::ZERO }, searches: 0 }
    }

    /// The time until the next [`Failover::next_action`]. Outside the `Idle` phase, the delay is at least two round
    /// trips, so that the server has time to respond over a slow path.
    pub fn time_until_next_check(&self, round_trip: Duration) -> Duration {
        match self.phase {
            Phase::Idle { .. } => SILENCE_CHECK_INTERVAL,
            Phase::Overdue { .. } | Phase::Searching => RETRY_INTERVAL.max(round_trip * 2),
            Phase::Confirming { .. } => FINAL_KEEP_ALIVE_INTERVAL.max(round_trip * 2),
        }
    }

    /// Returns the site's next action. `has_received` is whether the connection to the hub has received anything since
    /// the previous call.
    pub fn next_action(&mut self, has_received: bool) -> Action {
        if has_received {
            *self = Failover::new(self.keep_alive);
            return Action::Stay;
        }
        let (phase, action) = match self.phase {
            Phase::Idle { silence } if silence + SILENCE_CHECK_INTERVAL < self.keep_alive => {
                (Phase::Idle { silence: silence + SILENCE_CHECK_INTERVAL }, Action::Wait)
            }
            Phase::Idle { .. } => (Phase::Overdue { checks: 0 }, Action::Wait),
            Phase::Overdue { checks } if checks + 1 < TICKS_BEFORE_DIALING_OTHER_SERVER => {
                let action =
                    if checks + 1 < TICKS_BEFORE_RESENDING_KEEP_ALIVE { Action::Wait } else { Action::SendKeepAlive };
                (Phase::Overdue { checks: checks + 1 }, action)
            }
            Phase::Overdue { .. } => (Phase::Searching, Action::DialOtherServer(self.searches)),
            Phase::Searching => (Phase::Searching, Action::SendKeepAlive),
            Phase::Confirming { keep_alives: KEEP_ALIVES_BEFORE_FAILOVER } => (self.phase, Action::Move),
            Phase::Confirming { keep_alives } => {
                (Phase::Confirming { keep_alives: keep_alives + 1 }, Action::SendKeepAlive)
            }
        };
        self.phase = phase;
        action
    }

    /// Records whether the attempt to dial another server has succeeded. Call [`Failover::next_action`] right
    /// afterward.
    pub fn record_dial_result(&mut self, is_found: bool) {
        self.searches += 1;
        self.phase = if is_found { Phase::Confirming { keep_alives: 0 } } else { Phase::Overdue { checks: 1 } };
    }
}

/// Returns the hub address to try next, after the connection to `dialed` has gone silent. Addresses are tried in this
/// order:
///
/// - The addresses of other hosts. `random` selects the first one, so that the sites do not all move to the same
///   server.
/// - `dialed` itself, because it may be a DNS name or a load balancer for several servers.
/// - The same DNS name as `dialed` with another port, such as 443. Such a port comes last, because it may offer only
///   the TCP fallback and not QUIC.
///
/// `search` is the number of earlier attempts in this failover. Pass the same `random` for all of them.
pub fn failover_address<'a>(addresses: &'a [String], dialed: &str, random: u64, search: usize) -> Option<&'a String> {
    let mut others: Vec<&String> = addresses.iter().filter(|address| *address != dialed).collect();
    let is_name = dialed.parse::<SocketAddr>().is_err();
    let same_name: Vec<&String> = others.extract_if(.., |address| is_name && host(address) == host(dialed)).collect();
    let start = (random as usize).checked_rem(others.len()).unwrap_or(0);
    others.rotate_left(start);
    let order = others.into_iter().chain(addresses.iter().filter(|address| *address == dialed));
    order.chain(same_name).nth(search.checked_rem(addresses.len())?)
}

fn host(address: &str) -> &str {
    split_optional_port(address).0
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEEP_ALIVE: Duration = Duration::from_secs(25);
    const ROUND_TRIP: Duration = Duration::from_millis(50);

    /// Calls `Failover::next_action` as if the connection received nothing, until `is_last` returns `true` for the
    /// resulting action. Returns the elapsed milliseconds.
    fn simulate_silence_until(failover: &mut Failover, round_trip: Duration, is_last: impl Fn(Action) -> bool) -> u128 {
        let mut elapsed = failover.time_until_next_check(round_trip);
        while !is_last(failover.next_action(false)) {
            elapsed += failover.time_until_next_check(round_trip);
        }
        elapsed.as_millis()
    }

    fn failover_in_searching_phase() -> Failover {
        let mut failover = Failover::new(KEEP_ALIVE);
        simulate_silence_until(&mut failover, ROUND_TRIP, |action| action == Action::DialOtherServer(0));
        failover
    }

    #[test]
    fn a_site_waits_2_seconds_before_it_repeats_an_unanswered_keepalive() {
        assert_eq!(
            simulate_silence_until(&mut Failover::new(KEEP_ALIVE), ROUND_TRIP, |action| action != Action::Wait),
            27_000
        );
    }

    #[test]
    fn the_delay_before_a_site_dials_another_hub_server_grows_with_latency() {
        let started_ms = [ROUND_TRIP, Duration::from_secs(2)].map(|round_trip| {
            simulate_silence_until(&mut Failover::new(KEEP_ALIVE), round_trip, |action| {
                action == Action::DialOtherServer(0)
            })
        });
        assert_eq!(started_ms, [30_000, 45_000]);
    }

    #[test]
    fn a_site_sends_two_more_keepalives_before_it_switches_hub_servers() {
        let mut failover = failover_in_searching_phase();
        failover.record_dial_result(true);
        assert_eq!(
            [(); 3].map(|()| failover.next_action(false)),
            [Action::SendKeepAlive, Action::SendKeepAlive, Action::Move]
        );
    }

    #[test]
    fn a_site_cancels_a_failover_if_the_current_server_responds_again() {
        let mut failover = failover_in_searching_phase();
        failover.record_dial_result(true);
        assert_eq!([false, true].map(|received| failover.next_action(received)), [Action::SendKeepAlive, Action::Stay]);
        assert_eq!(simulate_silence_until(&mut failover, ROUND_TRIP, |action| action != Action::Wait), 27_000);
    }

    #[test]
    fn a_site_keeps_its_silent_connection_as_long_as_no_other_server_responds() {
        let mut failover = failover_in_searching_phase();
        for search in 1..10 {
            assert_eq!([(); 7].map(|()| failover.next_action(false)), [Action::SendKeepAlive; 7]);
            failover.record_dial_result(false);
            let actions = [(); 4].map(|()| failover.next_action(false));
            assert_eq!((&actions[..3], actions[3]), (&[Action::SendKeepAlive; 3][..], Action::DialOtherServer(search)));
        }
    }

    #[test]
    fn failover_tries_other_hub_addresses_before_it_retries_the_current_one() {
        let addresses = ["a", "a:443", "b", "c"].map(String::from);
        let order =
            |random| [0, 1, 2, 3].map(|search| failover_address(&addresses, "a", random, search).unwrap().as_str());
        assert_eq!([0, 1].map(order), [["b", "c", "a", "a:443"], ["c", "b", "a", "a:443"]]);
        assert_eq!(failover_address(&[], "a", 0, 0), None);
    }
}
