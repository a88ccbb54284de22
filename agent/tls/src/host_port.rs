//! Parses and resolves the addresses of other hosts.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::{fmt, io};

use agent_compat::host_port::split_optional_port;
use agent_compat::sort::CompactSort;
use agent_runtime::env::Env;
use rustls::pki_types::ServerName;

/// Why a host name could not be resolved.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum ResolveError {
    #[error("could not resolve {name}: {cause}")]
    Lookup { name: String, cause: io::Error },
    #[error("{name} does not resolve to an IP address")]
    NoAddress { name: String },
}

/// A valid host name or IP address, and a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    /// The name, in lowercase, or the IP address.
    pub host: ServerName<'static>,
    /// The port, which is not zero.
    pub port: u16,
}

impl HostPort {
    /// Parses `HOST` or `HOST:PORT`. An IPv6 address needs brackets only if a port follows it.
    pub fn parse(text: &str, default_port: u16) -> Option<HostPort> {
        let (host, port) = split_optional_port(text);
        let port = port.map_or(Ok(default_port), str::parse).ok()?;
        let host = match text.starts_with('[') {
            true => host.parse::<Ipv6Addr>().ok()?.into(),
            false => ServerName::try_from(host.to_ascii_lowercase()).ok()?,
        };
        (port != 0).then_some(HostPort { host, port })
    }

    /// Returns the host if it is an IP address.
    pub fn ip(&self) -> Option<IpAddr> {
        match self.host {
            ServerName::IpAddress(ip) => Some(ip.into()),
            _ => None,
        }
    }

    /// Resolves the host. Returns the addresses in random order, so that the sites that connect to a hub are spread
    /// across the hub's servers.
    ///
    /// # Errors
    /// The lookup fails, or finds no address.
    pub async fn resolve(&self, env: &Env) -> Result<Vec<SocketAddr>, ResolveError> {
        if let Some(ip) = self.ip() {
            return Ok(vec![SocketAddr::new(ip, self.port)]);
        }
        let name = self.host.to_str();
        let found = env.network.look_up(&name, self.port).await;
        let mut found = found.map_err(|cause| ResolveError::Lookup { name: name.to_string(), cause })?;
        found.compact_sort_by_cached_key(|_| env.random.u64());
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
        f.write_str(&agent_compat::host_port::join_host_port(&self.host.to_str(), self.port))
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
