//! Limits the rate of WAN handshakes, so that reconnecting sites leave CPU time for open connections and clients.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use agent_core::Instant;

/// The handshake limit per second for all addresses together. At this rate, 20,000 sites need 40 seconds to reconnect.
const HANDSHAKES_PER_SECOND_MAX: u32 = 500;

/// The handshake limit per second for one IP address. One address cannot use up the total rate, but thousands of sites
/// behind one NAT still connect within minutes.
const HANDSHAKES_PER_SECOND_PER_ADDRESS_MAX: u32 = 50;

/// Counts the handshakes of the current second.
#[derive(Debug, Default)]
pub struct HandshakeLimit {
    until: Instant,
    total: u32,
    by_address: BTreeMap<IpAddr, u32>,
}

impl HandshakeLimit {
    /// Returns whether a handshake from `address` may start now, and counts the handshake if so.
    pub fn admit(&mut self, now: Instant, address: IpAddr) -> bool {
        if now >= self.until {
            *self = HandshakeLimit { until: now + Duration::from_secs(1), ..HandshakeLimit::default() };
        }
        let count = self.by_address.get(&address).copied().unwrap_or(0);
        let is_admitted = self.total < HANDSHAKES_PER_SECOND_MAX && count < HANDSHAKES_PER_SECOND_PER_ADDRESS_MAX;
        if is_admitted {
            self.total += 1;
            self.by_address.insert(address, count + 1);
        }
        is_admitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_cannot_use_up_the_total_handshake_rate() {
        let mut limit = HandshakeLimit::default();
        let mut flood = |(second, host)| {
            let now = Instant::from_start(Duration::from_secs(second));
            (0..1_000).filter(|_| limit.admit(now, IpAddr::from([192, 0, 2, host]))).count()
        };
        assert!((1..=10).all(|host| flood((0, host)) == 50));
        assert_eq!([(0, 11), (1, 11)].map(&mut flood), [0, 50]);
    }
}
