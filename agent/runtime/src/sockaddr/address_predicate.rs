//! The selectors of `include` and `exclude`: names, networks, flags and the networks that RFCs reserve.

use std::net::IpAddr;

use agent_compat::cidr::Cidr;
use agent_compat::go;
use regex::Regex;

use super::{Interface, parse_number};

/// A predicate on an address.
pub(super) type AddressPredicate = Box<dyn Fn(&Interface) -> bool>;

fn boxed_predicate(test: impl Fn(&Interface) -> bool + 'static) -> AddressPredicate {
    Box::new(test)
}

/// Returns the predicates for the selector `key` with the value `wanted`.
///
/// The `network` and `rfc` selectors accept alternatives, such as `1918|6598`, and return one predicate for each. This
/// lets `include` list the matches of the first alternative first, as go-sockaddr does.
pub(super) fn selector_predicates(key: &str, wanted: &str) -> Result<Vec<AddressPredicate>, String> {
    match key.to_ascii_lowercase().as_str() {
        "name" => compile_go_regex(wanted).map(|name| vec![boxed_predicate(move |found| name.is_match(&found.name))]),
        "address" => compile_go_regex(wanted)
            .map(|address| vec![boxed_predicate(move |found| address.is_match(&found.to_cidr_string()))]),
        "type" => address_type_predicate(wanted).map(|test| vec![test]),
        "flag" | "flags" => flags_predicate(wanted).map(|test| vec![test]),
        "size" => parse_number(wanted).map(|prefix: u8| vec![boxed_predicate(move |found| found.prefix == prefix)]),
        "network" => wanted.split('|').map(network_predicate).collect(),
        "rfc" | "rfcs" => wanted.split('|').map(rfc_predicate).collect(),
        _ => Err(format!("unknown selector {key:?}")),
    }
}

fn address_type_predicate(wanted: &str) -> Result<AddressPredicate, String> {
    let mut ipv4 = false;
    let mut ipv6 = false;
    for kind in wanted.to_ascii_lowercase().split('|') {
        match kind {
            "ip" => (ipv4, ipv6) = (true, true),
            "ipv4" => ipv4 = true,
            "ipv6" => ipv6 = true,
            other => return Err(format!("unknown address type {other:?}: use IP, IPv4 or IPv6")),
        }
    }
    Ok(boxed_predicate(move |found| if found.address.is_ipv4() { ipv4 } else { ipv6 }))
}

/// The kernel's `IFF_UP` interface flag. The following constants are also `IFF_` flags.
pub(super) const UP: u32 = 0x1;
pub(super) const BROADCAST: u32 = 0x2;
pub(super) const LOOPBACK: u32 = 0x8;
const POINT_TO_POINT: u32 = 0x10;
pub(super) const MULTICAST: u32 = 0x1000;

/// Builds the predicate for the `flags` selector. `wanted` lists interface flags, such as `up`, and address kinds, such
/// as `forwardable`. `loopback` counts as both.
///
/// An address matches if its interface has all the listed flags. It also matches if it is of any listed kind.
fn flags_predicate(wanted: &str) -> Result<AddressPredicate, String> {
    let mut bits = 0;
    let mut kinds: Vec<fn(&Interface) -> bool> = Vec::new();
    for name in wanted.to_ascii_lowercase().split('|') {
        match name {
            "up" => bits |= UP,
            "broadcast" => bits |= BROADCAST,
            "point-to-point" => bits |= POINT_TO_POINT,
            "multicast" => bits |= MULTICAST,
            "loopback" => {
                bits |= LOOPBACK;
                kinds.push(is_loopback);
            }
            "forwardable" => kinds.push(is_forwardable),
            "global unicast" => kinds.push(is_global_unicast),
            "link-local unicast" => kinds.push(is_link_local),
            other => return Err(format!("unknown interface or address flag {other:?}")),
        }
    }
    Ok(boxed_predicate(move |found| {
        (bits != 0 && found.flags & bits == bits) || kinds.iter().any(|is_kind| is_kind(found))
    }))
}

fn is_loopback(found: &Interface) -> bool {
    found.address.is_loopback()
}

fn is_link_local(found: &Interface) -> bool {
    match found.address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

fn is_global_unicast(found: &Interface) -> bool {
    let address = found.address;
    !(is_loopback(found) || is_link_local(found) || address.is_unspecified() || address.is_multicast())
}

/// Whether routers forward packets to the address.
pub(super) fn is_forwardable(found: &Interface) -> bool {
    !is_in_any_network(found, NON_FORWARDABLE_NETWORKS)
}

/// Whether the address is special-purpose under RFC 6890, which is go-sockaddr's definition of private.
pub(super) fn has_special_purpose_address(found: &Interface) -> bool {
    is_in_any_network(found, SPECIAL_PURPOSE_NETWORKS)
}

fn network_predicate(written: &str) -> Result<AddressPredicate, String> {
    let range = Cidr::parse(written).ok_or_else(|| format!("{written:?} is not a network in CIDR notation"))?;
    Ok(boxed_predicate(move |found| is_within_range(found, range)))
}

fn rfc_predicate(number: &str) -> Result<AddressPredicate, String> {
    let known = NETWORKS_BY_RFC.iter().find(|(rfc, _)| *rfc == number);
    let (_, networks) = known.ok_or_else(|| format!("filtering addresses by RFC {number} is not supported"))?;
    Ok(boxed_predicate(move |found| is_in_any_network(found, networks)))
}

fn is_in_any_network(found: &Interface, networks: &[&str]) -> bool {
    networks.iter().filter_map(|text| Cidr::parse(text)).any(|range| is_within_range(found, range))
}

fn is_within_range(found: &Interface, range: Cidr) -> bool {
    Cidr::new(found.address, found.prefix).is_some_and(|network| range.covers(network))
}

/// Networks by the RFC that reserves them, with go-sockaddr's prefix lengths.
pub(super) const NETWORKS_BY_RFC: &[(&str, &[&str])] = &[
    ("1122", &["0.0.0.0/8", "127.0.0.0/8"]),
    ("1918", &["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"]),
    ("3849", &["2001:db8::/32"]),
    ("3927", &["169.254.0.0/16"]),
    ("4193", &["fc00::/7"]),
    ("5737", &["192.0.2.0/24", "198.51.100.0/24", "203.0.113.0/24"]),
    ("6598", &["100.64.0.0/10"]),
    ("6890", SPECIAL_PURPOSE_NETWORKS),
];

const SPECIAL_PURPOSE_NETWORKS: &[&str] = &[
    "0.0.0.0/8",
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.0.0.0/24",
    "192.0.2.0/24",
    "192.88.99.0/24",
    "192.168.0.0/16",
    "198.18.0.0/15",
    "198.51.100.0/24",
    "203.0.113.0/24",
    "240.0.0.0/4",
    "::/128",
    "::1/128",
    "64:ff9b::/96",
    "100::/64",
    "2001::/16",
    "2002::/16",
    "fc00::/7",
    "fe80::/10",
];

pub(super) const NON_FORWARDABLE_NETWORKS: &[&str] = &[
    "0.0.0.0/8",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "192.0.0.0/24",
    "192.0.2.0/24",
    "198.51.100.0/24",
    "203.0.113.0/24",
    "240.0.0.0/4",
    "::/128",
    "::1/128",
    "2001:db8::/32",
    "2001:10::/28",
    "fe80::/10",
];

/// Compiles a regular expression with Go's syntax.
pub(super) fn compile_go_regex(pattern: &str) -> Result<Regex, String> {
    go::regex(pattern).map_err(|error| format!("{pattern:?} is not a regular expression: {error}"))
}
