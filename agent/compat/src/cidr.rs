//! Ranges of IP addresses in CIDR notation, with the meaning of Go's `net.ParseCIDR` and `IPNet.Contains`.
//!
//! IPv4-mapped IPv6 addresses and ranges are treated as IPv4. No range contains both address families.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// A range such as `10.0.0.0/8`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cidr {
    /// The first address. An IPv4-mapped address is stored as IPv4.
    first: IpAddr,
    /// The prefix length, in bits.
    prefix: u8,
}

impl Cidr {
    /// Creates the range of addresses whose first `prefix` bits equal those of `address`. Returns `None` if the prefix
    /// is too long.
    #[must_use]
    pub fn new(address: IpAddr, prefix: u8) -> Option<Cidr> {
        let bits = if address.is_ipv4() { 32 } else { 128 };
        let first = (prefix <= bits).then(|| network_address(address, prefix))?;
        let canonical = first.to_canonical();
        // An IPv4-mapped address keeps only its last 32 bits, so the prefix shrinks by 96.
        let prefix = if canonical == first { prefix } else { prefix - 96 };
        Some(Cidr { first: canonical, prefix })
    }

    /// Parses `10.0.0.0/8` or `fd00::/8`. Returns `None` where Go reports `invalid CIDR address`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Cidr> {
        let (address, prefix) = text.split_once('/')?;
        let is_number = prefix.bytes().all(|digit| digit.is_ascii_digit());
        Cidr::new(address.parse().ok()?, prefix.parse().ok().filter(|_| is_number)?)
    }

    /// The first address of the range.
    #[must_use]
    pub fn first_address(&self) -> IpAddr {
        self.first
    }

    /// Whether the range contains `address`.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        address.is_ipv4() == self.first.is_ipv4() && network_address(address, self.prefix) == self.first
    }

    /// Whether the range contains all of `other`.
    #[must_use]
    pub fn covers(&self, other: Cidr) -> bool {
        self.contains(other.first) && other.prefix >= self.prefix
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.first, self.prefix)
    }
}

/// Masks `address` to its first `prefix` bits. `prefix` must not exceed the address length.
fn network_address(address: IpAddr, prefix: u8) -> IpAddr {
    let prefix = u32::from(prefix);
    match address {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() & u32::MAX.checked_shl(32 - prefix).unwrap_or(0)).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & u128::MAX.checked_shl(128 - prefix).unwrap_or(0)).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Consul 1.8.7 gives the same results. This was checked by configuring `allow_write_http_from` in Consul and using
    /// the local host's addresses.
    #[test]
    fn a_range_contains_the_same_addresses_as_in_go() {
        for (range, address, expected) in [
            ("10.0.0.0/8", "10.255.0.1", true),
            ("10.0.0.0/8", "11.0.0.1", false),
            ("10.9.9.9/8", "10.0.0.1", true),
            ("10.0.0.0/08", "10.0.0.1", true),
            ("10.1.2.3/32", "10.1.2.3", true),
            ("10.1.2.3/32", "10.1.2.2", false),
            ("0.0.0.0/0", "203.0.113.9", true),
            ("0.0.0.0/0", "fd00::1", false),
            ("fd00::/8", "fdff::1", true),
            ("::1/128", "::1", true),
            ("::1/128", "::2", false),
            ("::/0", "fe80::1", true),
            ("::/0", "10.0.0.1", false),
            ("::/0", "::ffff:10.0.0.1", false),
            ("10.0.0.0/8", "::ffff:10.0.0.1", true),
            ("::ffff:10.0.0.0/104", "10.9.9.9", true),
            ("::ffff:10.0.0.0/104", "::ffff:10.9.9.9", true),
            ("::ffff:10.0.0.0/104", "11.0.0.1", false),
            ("::ffff:0:0/96", "203.0.113.9", true),
            ("::ffff:0:0/90", "203.0.113.9", false),
        ] {
            let found = Cidr::parse(range).expect(range).contains(address.parse().expect(address));
            assert_eq!(found, expected, "{range} {address}");
        }
    }

    #[test]
    fn invalid_ranges_are_rejected() {
        for text in ["", "10.0.0.0", "10.0.0.0/", "10.0.0.0/33", "fd00::/129", "x/8", "10.0.0.0/-1", "10.0.0.0/+8"] {
            assert_eq!(Cidr::parse(text), None, "{text}");
        }
    }

    #[test]
    fn a_range_covers_the_narrower_ranges_inside_it() {
        let covers = |wide, narrow| Cidr::parse(wide).expect(wide).covers(Cidr::parse(narrow).expect(narrow));
        assert!(covers("10.0.0.0/8", "10.1.0.0/16") && covers("10.0.0.0/8", "10.0.0.0/8"));
        assert!(!covers("10.0.0.0/8", "10.0.0.0/7") && !covers("10.0.0.0/8", "11.0.0.0/16"));
    }

    #[test]
    fn a_cidr_range_is_displayed_with_its_network_address() {
        for (text, shown) in
            [("10.1.2.3/8", "10.0.0.0/8"), ("FD00::1/16", "fd00::/16"), ("::ffff:10.0.0.0/104", "10.0.0.0/8")]
        {
            assert_eq!(Cidr::parse(text).map(|range| range.to_string()).as_deref(), Some(shown));
        }
    }
}
