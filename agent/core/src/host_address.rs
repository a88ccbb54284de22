//! Chooses the advertise address when none is configured.
//!
//! The caller supplies the host's current addresses and handles later changes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use agent_compat::sort::CompactSort;
use agent_gossip::admission::is_private;

/// An address of the local host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostAddress {
    /// The address.
    pub address: IpAddr,
    /// Whether the default route uses the interface that has this address.
    pub default_route: bool,
    /// Whether the interface reaches only this host's containers or VMs. A container engine's bridge is an example.
    pub only_guests: bool,
}

/// The chosen advertise address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AdvertiseAddressChoice {
    /// The address.
    pub address: IpAddr,
    /// Whether this is a fallback, used only until the host has an externally reachable address.
    pub is_fallback: bool,
}

/// Chooses an IPv4 or IPv6 advertise address. A private address is preferred to other routable addresses, and within
/// each kind the default route's interface is preferred. A host without a network falls back to its link-local or
/// loopback address, so that it can still serve local processes.
#[must_use]
pub fn choose_advertise_address(host: &[HostAddress], ipv4: bool) -> AdvertiseAddressChoice {
    let mut candidates: Vec<&HostAddress> = host.iter().filter(|found| found.address.is_ipv4() == ipv4).collect();
    candidates.compact_sort_by_key(|found| !found.default_route);
    let first = |wanted: fn(IpAddr) -> bool, only_guests: bool| {
        let mut found = candidates.iter().filter(|found| found.only_guests == only_guests);
        found.find(|found| wanted(found.address)).map(|found| found.address)
    };
    if let Some(address) = first(is_private, false).or_else(|| first(is_global, false)) {
        return AdvertiseAddressChoice { address, is_fallback: false };
    }
    let loopback = if ipv4 { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
    // Consider only IPv4 link-local addresses, because an IPv6 link-local address is unusable without its interface.
    let link_local = first(|address| matches!(address, IpAddr::V4(v4) if v4.is_link_local()), false);
    AdvertiseAddressChoice {
        address: link_local.or_else(|| first(is_private, true)).unwrap_or(loopback),
        is_fallback: true,
    }
}

/// Whether a host has no externally reachable address, neither IPv4 nor IPv6.
#[must_use]
pub fn is_host_offline(host: &[HostAddress]) -> bool {
    choose_advertise_address(host, true).is_fallback && choose_advertise_address(host, false).is_fallback
}

fn is_global(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => !v4.is_loopback() && !v4.is_link_local() && !v4.is_unspecified(),
        IpAddr::V6(v6) => !v6.is_loopback() && !v6.is_unicast_link_local() && !v6.is_unspecified(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a comma-separated list of addresses. An address may be followed by one word. `route` marks the interface
    /// of the default route. `guests` marks an interface that reaches only local containers or VMs.
    fn parse_host_addresses(text: &str) -> Vec<HostAddress> {
        text.split_terminator(", ")
            .map(|line| HostAddress {
                address: line.split(' ').next().expect("an address").parse().expect(line),
                default_route: line.ends_with("route"),
                only_guests: line.ends_with("guests"),
            })
            .collect()
    }

    fn choose_from_list(text: &str, ipv4: bool) -> (String, bool) {
        let AdvertiseAddressChoice { address, is_fallback } =
            choose_advertise_address(&parse_host_addresses(text), ipv4);
        (address.to_string(), is_fallback)
    }

    #[test]
    fn a_private_address_on_the_default_route_is_preferred() {
        for (text, ipv4, expected) in [
            ("127.0.0.1, 10.1.2.3, 8.8.4.4 route, 10.9.9.9 route, fd00::2", true, "10.9.9.9"),
            ("127.0.0.1, 10.1.2.3, 8.8.4.4 route", true, "10.1.2.3"),
            ("127.0.0.1, 8.8.4.4", true, "8.8.4.4"),
            ("172.17.0.1 guests, 8.8.4.4 route", true, "8.8.4.4"),
            ("169.254.7.7, 100.64.3.4", true, "100.64.3.4"),
            ("::1, 2001:db8::1 route, fd00::2", false, "fd00::2"),
        ] {
            assert_eq!(choose_from_list(text, ipv4), (expected.to_owned(), false), "{text}");
        }
    }

    #[test]
    fn a_host_without_a_network_falls_back_to_a_local_address() {
        for (text, ipv4, expected) in [
            ("", true, "127.0.0.1"),
            ("127.0.0.1, ::1", true, "127.0.0.1"),
            ("127.0.0.1, 172.17.0.1 guests", true, "172.17.0.1"),
            ("127.0.0.1, 172.17.0.1 guests, 169.254.7.7", true, "169.254.7.7"),
            ("::1, fe80::1", false, "::1"),
        ] {
            assert_eq!(choose_from_list(text, ipv4), (expected.to_owned(), true), "{text}");
        }
    }

    #[test]
    fn a_host_counts_as_offline_if_it_has_no_externally_reachable_address() {
        for text in ["", "127.0.0.1, ::1, fe80::1", "127.0.0.1, 169.254.7.7", "127.0.0.1, 172.17.0.1 guests"] {
            assert!(is_host_offline(&parse_host_addresses(text)), "{text}");
        }
        for text in ["127.0.0.1, 169.254.7.7, 192.168.1.5 route", "::1, fd00::2", "8.8.4.4"] {
            assert!(!is_host_offline(&parse_host_addresses(text)), "{text}");
        }
    }
}
