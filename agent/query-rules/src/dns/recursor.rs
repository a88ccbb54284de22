//! Upstream DNS servers: address syntax, resolved addresses, and when to resolve them again.
//!
//! The caller performs the lookups and supplies the time.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use agent_core::Instant;

/// How long a responsive recursor's addresses are used before its name is resolved again.
const ADDRESS_REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// The delay before a recursor's name is resolved again if the recursor is unresponsive or has no address.
const LOOKUP_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of addresses used per recursor.
pub const ADDRESSES_MAX: usize = 4;

/// An upstream DNS server for names outside the agent's domains.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Recursor {
    /// A fixed address.
    Address(SocketAddr),
    /// A host name, resolved by the system resolver.
    Name {
        /// The host name.
        host: String,
        /// The port.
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
    /// Whether `name` (lowercase, no trailing dot) matches this recursor's host name. The system resolver may append a
    /// search domain, so `dns.example.corp.test` also matches the host `dns.example`.
    pub fn matches_host_name(&self, name: &str) -> bool {
        let Recursor::Name { host, .. } = self else { return false };
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        name.strip_prefix(&host).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    }
}

/// A recursor's resolved addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolvedAddresses {
    addresses: Vec<SocketAddr>,
    looked_up: Option<Instant>,
    /// Whether the addresses are unreliable: the recursor did not respond, or a lookup of its host name failed while no
    /// address was known.
    in_doubt: bool,
}

impl ResolvedAddresses {
    /// Returns the addresses, starting with the address that responded most recently.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Whether the name should be resolved again.
    pub fn is_lookup_due(&self, now: Instant) -> bool {
        let lasts = if self.is_usable_without_lookup() { ADDRESS_REFRESH_INTERVAL } else { LOOKUP_RETRY_INTERVAL };
        self.looked_up.is_none_or(|at| now >= at + lasts)
    }

    /// Whether a query can use the resolved addresses at once, without waiting for a new lookup of the recursor's host
    /// name. A result of true does not guarantee that there is any address.
    pub fn is_usable_without_lookup(&self) -> bool {
        self.looked_up.is_some() && !self.in_doubt
    }

    /// Returns how long a query should wait for the recursor's host name to be resolved:
    ///
    /// - If no lookup has finished yet, the full `limit`.
    /// - If the recursor did not respond, or failed lookups have left it without an address, a fraction of `limit`. The
    ///   system resolver may hang, and another recursor could answer in the meantime.
    /// - Otherwise zero, because the resolved addresses can be used.
    pub fn lookup_timeout(&self, limit: Duration) -> Duration {
        match self.looked_up {
            None => limit,
            Some(_) if self.in_doubt => limit / 8,
            Some(_) => Duration::ZERO,
        }
    }

    /// Records the result of a name lookup. `None` means that the lookup failed, in which case the previous addresses
    /// are kept.
    pub fn record_lookup(&mut self, now: Instant, addresses: Option<Vec<SocketAddr>>) {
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

    /// Records a response from this address.
    pub fn record_response_from(&mut self, address: SocketAddr) {
        self.in_doubt = false;
        if let Some(place) = self.addresses.iter().position(|known| *known == address) {
            self.addresses[..=place].rotate_right(1);
        }
    }

    /// Records that the recursor did not respond at any of its addresses.
    pub fn record_no_response(&mut self) {
        self.in_doubt = true;
    }
}

/// Whether packets sent to `address` reach one of the local `listeners`. `host` lists the IP addresses of the local
/// host.
pub fn reaches_listener(address: SocketAddr, listeners: &[SocketAddr], host: &[IpAddr]) -> bool {
    let ip = address.ip().to_canonical();
    // Packets sent to the unspecified address reach this host.
    let is_here = || ip.is_loopback() || ip.is_unspecified() || host.contains(&ip);
    listeners.iter().filter(|listener| listener.port() == address.port()).any(|listener| match listener.ip() {
        IpAddr::V4(own) if own.is_unspecified() => ip.is_ipv4() && is_here(),
        // A dual-stack listener also accepts IPv4.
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

    fn instant_at_second(seconds: u64) -> Instant {
        Instant::START + Duration::from_secs(seconds)
    }

    #[test]
    fn a_recursor_hostname_is_resolved_more_often_while_queries_get_no_response() {
        let mut place = ResolvedAddresses::default();
        assert!(place.is_lookup_due(instant_at_second(0)));

        place.record_lookup(instant_at_second(0), Some(vec![address("10.0.0.1:53")]));
        assert_eq!(
            (place.is_lookup_due(instant_at_second(29)), place.is_lookup_due(instant_at_second(30))),
            (false, true)
        );

        place.record_no_response();
        assert_eq!(
            (place.is_lookup_due(instant_at_second(0)), place.is_lookup_due(instant_at_second(1))),
            (false, true)
        );

        place.record_lookup(instant_at_second(1), Some(vec![address("10.0.0.2:53")]));
        assert_eq!(
            (
                place.is_usable_without_lookup(),
                place.is_lookup_due(instant_at_second(30)),
                place.is_lookup_due(instant_at_second(31))
            ),
            (true, false, true)
        );
    }

    #[test]
    fn a_failed_lookup_of_a_recursor_shortens_the_next_lookup_timeout() {
        let limit = Duration::from_secs(8);
        let mut place = ResolvedAddresses::default();
        assert_eq!(place.lookup_timeout(limit), limit);

        place.record_lookup(instant_at_second(0), None);
        assert_eq!(place.lookup_timeout(limit), Duration::from_secs(1));

        place.record_lookup(instant_at_second(1), Some(vec![address("10.0.0.1:53")]));
        assert_eq!(place.lookup_timeout(limit), Duration::ZERO);
    }

    #[test]
    fn an_unresponsive_recursor_needs_new_lookups_until_it_responds() {
        let mut place = ResolvedAddresses::default();
        place.record_lookup(instant_at_second(0), Some(vec![address("10.0.0.1:53")]));
        place.record_no_response();
        place.record_lookup(instant_at_second(1), Some(vec![address("10.0.0.1:53")]));
        assert!(!place.is_usable_without_lookup());

        place.record_response_from(address("10.0.0.1:53"));
        assert!(place.is_usable_without_lookup());
    }

    #[test]
    fn a_recursor_keeps_its_addresses_if_its_host_name_fails_to_resolve() {
        let mut place = ResolvedAddresses::default();
        place.record_lookup(instant_at_second(0), None);
        assert_eq!(
            (place.addresses(), place.is_lookup_due(instant_at_second(0)), place.is_lookup_due(instant_at_second(1))),
            (&[][..], false, true)
        );

        place.record_lookup(instant_at_second(1), Some(vec![address("10.0.0.1:53")]));
        place.record_lookup(instant_at_second(31), None);
        assert_eq!(place.addresses(), [address("10.0.0.1:53")]);
    }

    #[test]
    fn the_recursor_address_that_responded_last_is_tried_first() {
        let all: Vec<SocketAddr> = (1..=9).map(|last| SocketAddr::from(([10, 0, 0, last], 53))).collect();
        let mut place = ResolvedAddresses::default();
        place.record_lookup(instant_at_second(0), Some(all.clone()));
        place.record_response_from(all[2]);
        let expected = [all[2], all[0], all[1], all[3]];
        assert_eq!(place.addresses(), expected);

        place.record_lookup(instant_at_second(30), Some(all));
        assert_eq!(place.addresses(), expected);
    }

    #[test]
    fn a_recursor_host_name_is_recognized_with_or_without_a_search_domain() {
        let recursor = Recursor::Name { host: "Dns.example.".to_owned(), port: 53 };
        for (name, expected) in [
            ("dns.example", true),
            ("dns.example.corp.test", true),
            ("dns.examples", false),
            ("www.dns.example", false),
            ("", false),
        ] {
            assert_eq!(recursor.matches_host_name(name), expected, "{name}");
        }
        assert!(!Recursor::from(([127, 0, 0, 1], 53)).matches_host_name("127.0.0.1"));
    }

    #[test]
    fn addresses_that_loop_back_to_a_listener_are_detected() {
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
