//! Chooses the transport that the next connection tries first. This module performs no I/O and reads no clock.
//!
//! Some firewalls let the first packets of every QUIC connection pass, and drop the rest. A successful handshake is
//! therefore no proof that a transport works.

use std::time::Duration;

use crate::Transport;

/// How long to keep preferring the fallback transport. Only time spent connected counts. After that, the next
/// connection tries the usual transport first again. The usual transport is the one that causes less traffic.
///
/// A working connection is never closed just to switch back, because the difference in traffic between TCP and QUIC is
/// small.
const FALLBACK_TRANSPORT_DURATION: Duration = Duration::from_secs(3600);

/// A connection has stalled if it stops receiving packets within this time after the handshake. Going silent later does
/// not count as a stall.
const STALL_DETECTION_PERIOD: Duration = Duration::from_secs(60);

/// A connection that receives nothing times out after at most this many keepalive intervals.
const MISSED_KEEP_ALIVES_MAX: u32 = 4;

/// The number of consecutive stalled connections after which the other transport is tried first. A single stall may be
/// an outage.
const STALLS_BEFORE_FALLBACK: u8 = 2;

/// Returns how long a connection must stay open to prove that it has not stalled.
///
/// A stall begins within `STALL_DETECTION_PERIOD` of the handshake. The silent connection then times out within
/// `MISSED_KEEP_ALIVES_MAX` keepalive intervals. The result is the sum of both times.
fn max_stalled_connection_age(keep_alive: Duration) -> Duration {
    STALL_DETECTION_PERIOD + keep_alive * MISSED_KEEP_ALIVES_MAX
}

/// How a connection ended.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionOutcome {
    /// The transport that carried the connection.
    pub transport: Transport,
    /// How long the connection was open.
    pub lasted: Duration,
    /// The keepalive interval that the connection was dialed with.
    pub keep_alive: Duration,
    /// Whether the connection ended because the other side stopped responding.
    pub went_silent: bool,
}

/// The choice of transport for one network path, based on the outcomes of earlier connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransportChoice {
    cheaper: Transport,
    /// Whether the next connection tries the fallback transport first. This is the case if `cheaper`, the transport
    /// that causes less traffic, has failed recently.
    uses_fallback: bool,
    /// How long connections have been open in total since the switch to the fallback transport.
    fallback_time: Duration,
    /// The number of consecutive connections that stalled.
    stalls: u8,
}

impl Default for TransportChoice {
    fn default() -> Self {
        TransportChoice { cheaper: Transport::Quic, uses_fallback: false, fallback_time: Duration::ZERO, stalls: 0 }
    }
}

impl TransportChoice {
    /// The transport to try first.
    pub fn preferred(&self) -> Transport {
        if self.uses_fallback { self.cheaper.other() } else { self.cheaper }
    }

    /// Returns how long to watch the next connection for a stall, which is silence soon after the handshake. Returns
    /// `None` if the previous connection did not stall.
    ///
    /// During this period, the caller should close the connection as soon as the other side stops responding.
    pub fn probation_period(&self, keep_alive: Duration) -> Option<Duration> {
        (self.stalls > 0).then(|| max_stalled_connection_age(keep_alive))
    }

    /// Records that `cheaper` is the transport that causes less traffic on this network path. It is preferred for as
    /// long as it works.
    pub fn set_cheaper_transport(&mut self, cheaper: Transport) {
        if cheaper != self.cheaper {
            *self = TransportChoice { cheaper, ..TransportChoice::default() };
        }
    }

    /// Records that the other side has responded over `transport`.
    pub fn record_connected(&mut self, transport: Transport) {
        self.uses_fallback = transport != self.cheaper;
    }

    /// Records the outcome of a connection that has ended.
    pub fn record_outcome(&mut self, end: ConnectionOutcome) {
        let fallback_time = if self.uses_fallback { self.fallback_time + end.lasted } else { Duration::ZERO };
        if end.lasted >= max_stalled_connection_age(end.keep_alive) {
            self.stalls = 0;
        } else if end.went_silent {
            self.stalls += 1;
            if self.stalls == STALLS_BEFORE_FALLBACK {
                (self.stalls, self.uses_fallback) = (0, end.transport == self.cheaper);
            }
        }
        self.uses_fallback &= fallback_time < FALLBACK_TRANSPORT_DURATION;
        self.fallback_time = if self.uses_fallback { fallback_time } else { Duration::ZERO };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KEEP_ALIVE_DEFAULT;
    use crate::Transport::{Quic, Tcp};

    /// Simulates a connection that uses the preferred transport and lasts for `seconds`. Returns the transport that is
    /// preferred afterward.
    fn simulate_connection(choice: &mut TransportChoice, seconds: u64, went_silent: bool) -> Transport {
        let transport = choice.preferred();
        let lasted = Duration::from_secs(seconds);
        choice.record_connected(transport);
        choice.record_outcome(ConnectionOutcome { transport, lasted, keep_alive: KEEP_ALIVE_DEFAULT, went_silent });
        choice.preferred()
    }

    #[test]
    fn the_transport_is_switched_after_two_consecutive_connections_stall() {
        let mut choice = TransportChoice::default();
        assert_eq!([(); 4].map(|()| simulate_connection(&mut choice, 105, true)), [Quic, Tcp, Tcp, Quic]);
    }

    #[test]
    fn the_transport_is_not_switched_after_an_outage_or_a_deliberate_close() {
        let mut choice = TransportChoice::default();
        for (seconds, went_silent) in [(105, true), (600, true), (105, true), (1, false), (1, false)] {
            assert_eq!(simulate_connection(&mut choice, seconds, went_silent), Quic);
        }
    }

    #[test]
    fn quic_is_preferred_again_after_a_total_of_one_hour_on_the_tcp_fallback() {
        let mut choice = TransportChoice::default();
        choice.record_connected(Tcp);
        assert_eq!(
            [1200, 1200, 1199, 1].map(|seconds| simulate_connection(&mut choice, seconds, false)),
            [Tcp, Tcp, Tcp, Quic]
        );
        assert_eq!(choice, TransportChoice::default());
    }

    #[test]
    fn the_cheaper_transport_is_preferred_until_it_fails() {
        let mut choice = TransportChoice::default();
        choice.set_cheaper_transport(Tcp);
        assert_eq!(simulate_connection(&mut choice, 3600, false), Tcp);
        choice.record_connected(Quic);
        choice.set_cheaper_transport(Tcp);
        assert_eq!(choice.preferred(), Quic);
    }
}
