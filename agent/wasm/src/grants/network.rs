//! `allow.network`, `allow.icmp` and `allow.multicast`: the hosts that a plugin may reach.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use agent_compat::cidr::Cidr;
use agent_compat::host_port::split_host_port;

use super::GrantError;

/// A range of addresses, or the addresses that a host name resolves to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GrantedHosts {
    /// One address or a subnet.
    Range(Cidr),
    /// A host name in lower case, without a final dot.
    Name(String),
}

impl GrantedHosts {
    /// Parses an entry of `allow.icmp`, such as `10.0.0.0/8`, `fd00::1` or `router.example.com`.
    pub fn parse_icmp(text: &str) -> Result<GrantedHosts, GrantError> {
        GrantedHosts::parse(text).map_err(|why| {
            GrantError(format!(
                "allow.icmp {text:?}: {why}; write an address, subnet or host name without a port, such as \
                 \"10.0.0.1\", \"10.0.0.0/8\" or \"router.example.com\""
            ))
        })
    }

    fn parse(text: &str) -> Result<GrantedHosts, String> {
        let (address, prefix) = text.split_once('/').map_or((text, None), |(address, prefix)| (address, Some(prefix)));
        let Ok(address) = address.parse::<IpAddr>() else {
            let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
            // Resolvers interpret a name that ends in a number, such as 10.1 or 0x7f.1, as an IP address.
            let last = name.rsplit('.').next().unwrap_or_default();
            let is_numeric = last.starts_with("0x") || last.bytes().all(|b| b.is_ascii_digit());
            return match is_host(&name) && !is_numeric && !name.contains(':') {
                true => Ok(GrantedHosts::Name(name)),
                false => Err("not a valid IP address, subnet or host name (wildcards are not supported)".to_owned()),
            };
        };
        let bits = if address.is_ipv4() { 32 } else { 128 };
        let prefix = prefix
            .map_or(Some(bits), |prefix| parse_plain_decimal(prefix).and_then(|prefix| u8::try_from(prefix).ok()));
        let range = prefix
            .and_then(|prefix| Cidr::new(address, prefix))
            .ok_or_else(|| format!("the prefix length must be 0 to {bits}"))?;
        match range.first_address() == address.to_canonical() {
            true => Ok(GrantedHosts::Range(range)),
            false => Err("the subnet address has host bits set".to_owned()),
        }
    }

    /// Returns whether these hosts include `ip`. `name` is the host name that resolved to `ip`, normalized with
    /// `canonical_host`, or empty if there was no lookup.
    pub(crate) fn allows(&self, name: &str, ip: IpAddr) -> bool {
        match self {
            GrantedHosts::Range(range) => range.contains(ip),
            GrantedHosts::Name(granted) => granted == name && may_resolve_to(name, ip),
        }
    }

    /// Returns whether these hosts include all hosts of `other`.
    pub(super) fn covers(&self, other: &GrantedHosts) -> bool {
        match (self, other) {
            (GrantedHosts::Range(range), GrantedHosts::Range(other)) => range.covers(*other),
            _ => self == other,
        }
    }

    /// Whether a lookup of the canonical `name` could return a granted address.
    pub(crate) fn allows_lookup(&self, name: &str) -> bool {
        match self {
            GrantedHosts::Range(_) => true,
            GrantedHosts::Name(granted) => granted == name,
        }
    }
}

/// Access to a port range on a set of hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkGrant {
    pub(crate) hosts: GrantedHosts,
    ports: (u16, u16),
}

impl NetworkGrant {
    /// Parses `10.0.0.0/8:6379`, `10.1.2.3:8000-8100`, `[fd00::/8]:443` or `db.example.com:*`.
    pub fn parse(text: &str) -> Result<NetworkGrant, GrantError> {
        let wrong = |why: &str| {
            GrantError(format!(
                "allow.network {text:?}: {why}; write hosts and ports such as \"10.0.0.0/8:6379\", \
                 \"db.example.com:8000-8100\", \"[fd00::/8]:443\" or \"127.0.0.1:*\""
            ))
        };
        let (hosts, ports) = split_host_port(text).ok_or_else(|| wrong("the port is missing"))?;
        if !text.starts_with('[') && hosts.contains(':') {
            return Err(wrong("an IPv6 address must be enclosed in brackets"));
        }
        let hosts = GrantedHosts::parse(hosts).map_err(|why| wrong(&why))?;
        Ok(NetworkGrant { hosts, ports: parse_port_range(ports).map_err(|why| wrong(&why))? })
    }

    /// Returns whether this grant allows the address and port without a DNS lookup. An IPv4-mapped IPv6 address counts
    /// as IPv4.
    pub fn allows(&self, to: SocketAddr) -> bool {
        self.allows_resolved_address("", to)
    }

    /// Returns whether this grant includes all hosts and ports of `other`.
    pub(super) fn covers(&self, other: &NetworkGrant) -> bool {
        self.hosts.covers(&other.hosts) && self.ports.0 <= other.ports.0 && other.ports.1 <= self.ports.1
    }

    /// Returns whether this grant allows the address `to`, which was resolved from the canonical host name `name`.
    pub(crate) fn allows_resolved_address(&self, name: &str, to: SocketAddr) -> bool {
        self.hosts.allows(name, to.ip()) && self.allows_port(to.port())
    }

    pub(super) fn allows_port(&self, port: u16) -> bool {
        (self.ports.0..=self.ports.1).contains(&port)
    }
}

impl fmt::Display for NetworkGrant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.hosts {
            GrantedHosts::Range(range) if range.first_address().is_ipv6() => write!(f, "[{range}]:")?,
            GrantedHosts::Range(range) => write!(f, "{range}:")?,
            GrantedHosts::Name(name) => write!(f, "{name}:")?,
        }
        match self.ports {
            (1, u16::MAX) => f.write_str("*"),
            (from, to) if from == to => write!(f, "{from}"),
            (from, to) => write!(f, "{from}-{to}"),
        }
    }
}

/// Parses an entry of `allow.multicast`, such as `224.0.0.251:5353`.
pub fn parse_multicast_grant(text: &str) -> Result<SocketAddr, GrantError> {
    text.parse().ok().filter(|group: &SocketAddr| group.ip().is_multicast() && group.port() != 0).ok_or_else(|| {
        GrantError(format!(
            "allow.multicast {text:?}: not a multicast address with a port; write a group such as \
             \"224.0.0.251:5353\" or \"[ff02::fb]:5353\""
        ))
    })
}

/// Parses a decimal number. Signs and leading zeros are rejected as ambiguous.
fn parse_plain_decimal(text: &str) -> Option<u32> {
    let plain = text.bytes().all(|b| b.is_ascii_digit()) && (text.len() == 1 || !text.starts_with('0'));
    if plain { text.parse().ok() } else { None }
}

fn parse_port_range(text: &str) -> Result<(u16, u16), String> {
    let port = |text: &str| {
        parse_plain_decimal(text)
            .and_then(|p| u16::try_from(p).ok())
            .filter(|p| *p != 0)
            .ok_or_else(|| format!("{text:?} is not a port from 1 to 65535"))
    };
    match text.split_once('-') {
        _ if text == "*" => Ok((1, u16::MAX)),
        None => port(text).map(|p| (p, p)),
        Some((from, to)) => match (port(from)?, port(to)?) {
            (from, to) if from <= to => Ok((from, to)),
            _ => Err("the first port of the range is greater than the last".to_owned()),
        },
    }
}

/// Normalizes a host: lowercase, without brackets or a trailing dot.
pub(crate) fn canonical_host(host: &str) -> String {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    host.parse::<IpAddr>().map_or(host, |ip| ip.to_string())
}

/// Whether a [`canonical_host`] is an IP address or a valid name (RFC 1123, 2.1). Labels may contain letters, digits,
/// `-`, and also `_`, which many networks use.
pub(super) fn is_host(host: &str) -> bool {
    let label = |label: &str| {
        (1..=63).contains(&label.len()) && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
    };
    host.parse::<IpAddr>().is_ok() || (host.len() <= 253 && host.split('.').all(label))
}

/// Whether a grant for `name` also covers `ip`, an address that `name` resolved to. Special-purpose addresses such as
/// loopback and link-local need their own grant, so that a DNS server cannot use them to direct a plugin to this host
/// or to a cloud metadata service. A grant for `localhost` covers loopback addresses.
pub(crate) fn may_resolve_to(name: &str, ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    !is_special_purpose_address(ip) || (name == "localhost" && ip.is_loopback())
}

/// Whether a canonical address is a loopback, link-local, multicast or unspecified address.
pub(crate) fn is_special_purpose_address(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => {
            ip.is_loopback() || ip.is_link_local() || ip.is_multicast() || ip.is_broadcast() || ip.octets()[0] == 0
        }
        IpAddr::V6(ip) => {
            // NAT64 forwards 64:ff9b::/96 (RFC 6052) to the IPv4 address in the last 32 bits.
            let [a, b, 0, 0, 0, 0, high, low] = ip.segments() else { return is_special_purpose_ipv6_address(ip) };
            let inner = Ipv4Addr::from((u32::from(high) << 16) | u32::from(low));
            is_special_purpose_ipv6_address(ip)
                || (a == 0x64 && b == 0xff9b && is_special_purpose_address(IpAddr::V4(inner)))
        }
    }
}

fn is_special_purpose_ipv6_address(ip: std::net::Ipv6Addr) -> bool {
    ip.is_loopback() || ip.is_unspecified() || ip.is_multicast() || ip.is_unicast_link_local()
}
