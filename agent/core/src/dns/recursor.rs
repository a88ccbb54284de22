//! Upstream DNS servers: address syntax, resolved addresses, and when to resolve them again.
//!
//! The caller performs the lookups and supplies the time.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::Instant;

/// How long the addresses of a recursor that answers are used before its name is looked up again.
const FRESH: Duration = Duration::from_secs(30);

/// How soon a name is looked up again whose recursor does not answer, or has no address.
const RETRY: Duration = Duration::from_secs(1);

/// The most addresses of one recursor that are used.
pub const ADDRESSES_MAX: usize = 4;

/// An upstream DNS server for names outside the agent's domains.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Recursor {
    /// At this address.
    Address(SocketAddr),
    /// At whatever address the host's resolver has for this name.
    Name {
        /// The name.
        host: String,
        /// Its port.
        port: u16,
    },
}

impl<T: Into<SocketAddr>> From<T> for Recursor {
    fn from(address: T) -> Self {
        Recursor::Address(address.into())
    }
}

impl fmt::Display for Recursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Recursor::Address(address) => address.fmt(f),
            Recursor::Name { host, port } => write!(f, "{host}:{port}"),
        }
    }
}

impl Recursor {
    /// Whether a question for `name` (lower case, without the final dot) may be part of looking this recursor up. The
    /// host's resolver may ask with a search domain behind the name.
    pub fn is_looked_up_by(&self, name: &str) -> bool {
        let Recursor::Name { host, .. } = self else { return false };
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        name.strip_prefix(&host).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    }
}

/// Where a recursor was found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownAddresses {
    addresses: Vec<SocketAddr>,
    looked_up: Option<Instant>,
    /// It did not answer, or nobody could say where it is.
    in_doubt: bool,
}

impl KnownAddresses {
    /// Its addresses, the one that answered last in front.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Whether it is time to look it up.
    pub fn is_due(&self, now: Instant) -> bool {
        let lasts = if self.is_reliable() { FRESH } else { RETRY };
        self.looked_up.is_none_or(|at| now >= at + lasts)
    }

    /// Whether its addresses are good enough to go on with while it is looked up. There may be none that can be used.
    pub fn is_reliable(&self) -> bool {
        self.looked_up.is_some() && !self.in_doubt
    }

    /// How much of `limit` a question waits for the lookup under way: nothing where the addresses are good, and little
    /// where the last lookup did not help. The host's resolver may hang, and others could answer.
    pub fn lookup_timeout(&self, limit: Duration) -> Duration {
        match self.looked_up {
            None => limit,
            Some(_) if self.in_doubt => limit / 8,
            Some(_) => Duration::ZERO,
        }
    }

    /// It was looked up, with this result. `None` if nobody could say: then it is where it was.
    pub fn found(&mut self, now: Instant, addresses: Option<Vec<SocketAddr>>) {
        self.looked_up = Some(now);
        let Some(mut addresses) = addresses else {
            self.in_doubt |= self.addresses.is_empty();
            return;
        };
        addresses.truncate(ADDRESSES_MAX);
        if let Some(place) = self.addresses.first().and_then(|best| addresses.iter().position(|found| found == best)) {
            addresses[..=place].rotate_right(1);
        }
        self.in_doubt &= !addresses.is_empty() && self.addresses == addresses;
        self.addresses = addresses;
    }

    /// It answered at this address.
    pub fn answered(&mut self, address: SocketAddr) {
        self.in_doubt = false;
        if let Some(place) = self.addresses.iter().position(|known| *known == address) {
            self.addresses[..=place].rotate_right(1);
        }
    }

    /// It did not answer at any address.
    pub fn record_no_response(&mut self) {
        self.in_doubt = true;
    }
}

/// Whether what is sent to `address` arrives at one of `listeners`, on a host with the addresses of `host`.
pub fn reaches_listener(address: SocketAddr, listeners: &[SocketAddr], host: &[IpAddr]) -> bool {
    let ip = address.ip().to_canonical();
    // Sent to no address in particular, it goes to this host.
    let is_here = || ip.is_loopback() || ip.is_unspecified() || host.contains(&ip);
    listeners.iter().filter(|listener| listener.port() == address.port()).any(|listener| match listener.ip() {
        IpAddr::V4(own) if own.is_unspecified() => ip.is_ipv4() && is_here(),
        // It takes IPv4 as well.
        IpAddr::V6(own) if own.is_unspecified() => is_here(),
        own => own.to_canonical() == ip || ip.is_unspecified() && own.is_loopback(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> SocketAddr {
        text.parse().expect("an address")
    }

    fn after(seconds: u64) -> Instant {
        Instant::START + Duration::from_secs(seconds)
    }

    #[test]
    fn a_recursor_is_looked_up_at_first_then_rarely_and_soon_when_it_is_silent() {
        let mut place = KnownAddresses::default();
        assert!(place.is_due(after(0)));

        place.found(after(0), Some(vec![address("10.0.0.1:53")]));
        assert_eq!((place.is_due(after(29)), place.is_due(after(30))), (false, true));

        place.record_no_response();
        assert_eq!((place.is_due(after(0)), place.is_due(after(1))), (false, true));

        place.found(after(1), Some(vec![address("10.0.0.2:53")]));
        assert_eq!((place.is_reliable(), place.is_due(after(30)), place.is_due(after(31))), (true, false, true));
    }

    #[test]
    fn questions_wait_for_the_first_lookup_and_not_for_long_after_one_that_failed() {
        let limit = Duration::from_secs(8);
        let mut place = KnownAddresses::default();
        assert_eq!(place.lookup_timeout(limit), limit);

        place.found(after(0), None);
        assert_eq!(place.lookup_timeout(limit), Duration::from_secs(1));

        place.found(after(1), Some(vec![address("10.0.0.1:53")]));
        assert_eq!(place.lookup_timeout(limit), Duration::ZERO);
    }

    #[test]
    fn a_silent_recursor_that_is_where_it_was_stays_in_doubt_until_it_answers() {
        let mut place = KnownAddresses::default();
        place.found(after(0), Some(vec![address("10.0.0.1:53")]));
        place.record_no_response();
        place.found(after(1), Some(vec![address("10.0.0.1:53")]));
        assert!(!place.is_reliable());

        place.answered(address("10.0.0.1:53"));
        assert!(place.is_reliable());
    }

    #[test]
    fn what_nobody_can_say_changes_nothing() {
        let mut place = KnownAddresses::default();
        place.found(after(0), None);
        assert_eq!((place.addresses(), place.is_due(after(0)), place.is_due(after(1))), (&[][..], false, true));

        place.found(after(1), Some(vec![address("10.0.0.1:53")]));
        place.found(after(31), None);
        assert_eq!(place.addresses(), [address("10.0.0.1:53")]);
    }

    #[test]
    fn the_address_that_answered_last_is_asked_first() {
        let all: Vec<SocketAddr> = (1..=9).map(|last| SocketAddr::from(([10, 0, 0, last], 53))).collect();
        let mut place = KnownAddresses::default();
        place.found(after(0), Some(all.clone()));
        place.answered(all[2]);
        let expected = [all[2], all[0], all[1], all[3]];
        assert_eq!(place.addresses(), expected);

        place.found(after(30), Some(all));
        assert_eq!(place.addresses(), expected);
    }

    #[test]
    fn questions_of_a_lookup_are_told_from_others() {
        let recursor = Recursor::Name { host: "Dns.example.".to_owned(), port: 53 };
        for (name, expected) in [
            ("dns.example", true),
            ("dns.example.corp.test", true),
            ("dns.examples", false),
            ("www.dns.example", false),
            ("", false),
        ] {
            assert_eq!(recursor.is_looked_up_by(name), expected, "{name}");
        }
        assert!(!Recursor::from(([127, 0, 0, 1], 53)).is_looked_up_by("127.0.0.1"));
    }

    #[test]
    fn addresses_that_lead_back_are_known() {
        let host = ["192.0.2.1", "2001:db8::1"].map(|text| text.parse().expect("an address"));
        for (listener, to, expected) in [
            ("127.0.0.1:53", "127.0.0.1:53", true),
            ("127.0.0.1:53", "127.0.0.1:5353", false),
            ("127.0.0.1:53", "127.0.0.53:53", false),
            ("127.0.0.1:53", "0.0.0.0:53", true),
            ("0.0.0.0:53", "127.0.0.53:53", true),
            ("0.0.0.0:53", "192.0.2.1:53", true),
            ("0.0.0.0:53", "192.0.2.2:53", false),
            ("0.0.0.0:53", "[::1]:53", false),
            ("[::]:53", "192.0.2.1:53", true),
            ("[::]:53", "[2001:db8::1]:53", true),
            ("[::]:53", "[2001:db8::2]:53", false),
            ("192.0.2.1:53", "[::ffff:192.0.2.1]:53", true),
        ] {
            assert_eq!(reaches_listener(address(to), &[address(listener)], &host), expected, "{to} at {listener}");
        }
    }
}
