//! Parses, resolves and filters the addresses of other hosts.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::{fmt, io};

use agent_compat::cidr::Cidr;
use agent_runtime::env::Env;
use rustls::pki_types::ServerName;

use crate::AddressNotAllowed;

/// Why a host name could not be resolved.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResolveError {
    #[error("could not resolve {name}: {cause}")]
    Lookup { name: String, cause: io::Error },
    #[error("{name} does not resolve to an IP address")]
    NoAddress { name: String },
}

/// The address ranges in `serf_wan_allowed_cidrs`. An empty list allows every address.
#[derive(Clone, Default)]
pub(crate) struct AllowList(pub Arc<[Cidr]>);

impl AllowList {
    pub fn allows_all(&self) -> bool {
        self.0.is_empty()
    }

    pub fn check(&self, address: SocketAddr) -> Result<(), AddressNotAllowed> {
        match self.allows_all() || self.0.iter().any(|range| range.contains(address.ip())) {
            true => Ok(()),
            false => Err(AddressNotAllowed(address.ip())),
        }
    }
}

/// A valid host name or IP address, and a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HostPort {
    pub host: ServerName<'static>,
    pub port: u16,
}

impl HostPort {
    /// Parses `HOST` or `HOST:PORT`. An IPv6 address needs brackets only before a port.
    pub fn parse(text: &str, default_port: u16) -> Option<HostPort> {
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if host.ends_with(']') || !host.contains(':') => (host, port.parse().ok()?),
            _ => (text, default_port),
        };
        let host = match host.strip_prefix('[') {
            Some(rest) => rest.strip_suffix(']')?.parse::<Ipv6Addr>().ok()?.into(),
            None => ServerName::try_from(host.to_ascii_lowercase()).ok()?,
        };
        (port != 0).then_some(HostPort { host, port })
    }

    pub fn ip(&self) -> Option<IpAddr> {
        match self.host {
            ServerName::IpAddress(ip) => Some(ip.into()),
            _ => None,
        }
    }

    /// Resolves the host. Returns the addresses in random order, which spreads the sites over the servers of a hub.
    pub async fn resolve(&self, env: &Env) -> Result<Vec<SocketAddr>, ResolveError> {
        if let Some(ip) = self.ip() {
            return Ok(vec![SocketAddr::new(ip, self.port)]);
        }
        let name = self.host.to_str();
        let found = env.network.look_up(&name, self.port).await;
        let mut found = found.map_err(|cause| ResolveError::Lookup { name: name.to_string(), cause })?;
        found.sort_by_cached_key(|_| env.random.u64());
        if found.is_empty() { Err(ResolveError::NoAddress { name: name.into_owned() }) } else { Ok(found) }
    }
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> HostPort {
        HostPort { host: address.ip().into(), port: address.port() }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&agent_runtime::dial::join_host_port(&self.host.to_str(), self.port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_parsed_with_or_without_a_port() {
        for (text, expected) in [
            ("Hub.example", "hub.example:8302"),
            ("hub.example:443", "hub.example:443"),
            ("192.0.2.1", "192.0.2.1:8302"),
            ("::1", "[::1]:8302"),
            ("[::1]", "[::1]:8302"),
            ("[::1]:443", "[::1]:443"),
        ] {
            assert_eq!(HostPort::parse(text, 8302).unwrap().to_string(), expected);
        }
    }

    #[test]
    fn malformed_addresses_are_rejected() {
        for text in ["", ":1", "hub:", "hub:0", "hub:65536", "[hub]", "[::1", "a b", "hub\r\nX:1", "https://hub"] {
            assert_eq!(HostPort::parse(text, 8302), None, "{text:?}");
        }
    }
}
