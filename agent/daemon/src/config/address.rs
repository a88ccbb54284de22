//! Parses address settings: space-separated IP addresses, Unix sockets and go-sockaddr expressions, with their ports.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use agent_compat::host_port::split_host_port;
use agent_query_rules::dns::Recursor;
use agent_runtime::env::ListenAddress;
use agent_runtime::interfaces::Interface;
use agent_runtime::sockaddr;

use super::ConfigError;

/// An address without a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Address {
    Ip(IpAddr),
    Unix(PathBuf),
}

impl Address {
    /// Returns the listen address for `port`. Unix sockets ignore the port.
    pub(super) fn to_listen_address(&self, port: u16) -> ListenAddress {
        match self {
            Address::Ip(ip) => ListenAddress::Tcp(SocketAddr::new(*ip, port)),
            Address::Unix(path) => ListenAddress::Unix(path.clone()),
        }
    }
}

/// The maximum number of addresses in one setting.
const ADDRESSES_MAX: usize = 64;

/// Why an address setting is invalid. The messages are Consul's; the first field is the setting's key.
#[derive(Debug, thiserror::Error)]
pub(super) enum AddressError {
    #[error("{0}: {1}")]
    Expression(String, String),
    #[error("{0}: too many addresses (the limit is {ADDRESSES_MAX})")]
    TooMany(String),
    #[error("{0}: invalid ip address: {1}")]
    InvalidIp(String, String),
    #[error("{0} cannot be empty")]
    Empty(String),
    #[error("{0} cannot be a unix socket")]
    UnixSocket(String),
    #[error("{0} cannot contain multiple addresses. Use 'addresses.{{dns,http,https}}' instead.")]
    Multiple(String),
}

impl From<AddressError> for ConfigError {
    fn from(error: AddressError) -> Self {
        ConfigError::new(error.to_string())
    }
}

/// Parses a list of addresses.
///
/// # Errors
/// An expression or an address is invalid, or the list has too many addresses.
pub(super) fn parse_address_list(key: &str, text: &str, host: &[Interface]) -> Result<Vec<Address>, AddressError> {
    let expanded = sockaddr::expand(text, host).map_err(|error| AddressError::Expression(key.to_owned(), error))?;
    let addresses: Result<Vec<Address>, _> =
        expanded.split_whitespace().map(|word| parse_one_address(key, word)).collect();
    let addresses = addresses?;
    if addresses.len() > ADDRESSES_MAX {
        return Err(AddressError::TooMany(key.to_owned()));
    }
    Ok(addresses)
}

fn parse_one_address(key: &str, word: &str) -> Result<Address, AddressError> {
    if let Some(path) = word.strip_prefix("unix://") {
        return Ok(Address::Unix(PathBuf::from(path)));
    }
    let bare = word.strip_prefix('[').and_then(|inner| inner.strip_suffix(']')).unwrap_or(word);
    bare.parse().map(Address::Ip).map_err(|_| AddressError::InvalidIp(key.to_owned(), word.to_owned()))
}

/// Parses the setting `key` as a single IP address.
///
/// # Errors
/// The value is empty, has several addresses or is a Unix socket. The messages match Consul's.
pub(super) fn parse_single_ip(key: &str, text: &str, host: &[Interface]) -> Result<IpAddr, AddressError> {
    match parse_address_list(key, text, host)?.as_slice() {
        [] => Err(AddressError::Empty(key.to_owned())),
        [Address::Ip(ip)] => Ok(*ip),
        [Address::Unix(_)] => Err(AddressError::UnixSocket(key.to_owned())),
        [_, _, ..] => Err(AddressError::Multiple(key.to_owned())),
    }
}

/// Parses the recursors. Each string may hold several addresses or go-sockaddr expressions.
///
/// # Errors
/// An expression is invalid, or [`parse_recursor`] rejects an address.
pub(super) fn parse_recursors(texts: &[String], host: &[Interface]) -> Result<Vec<Recursor>, ConfigError> {
    let mut found = Vec::new();
    for text in texts {
        let expanded = sockaddr::expand(text, host).map_err(|error| ConfigError::new(format!("recursors: {error}")))?;
        for word in expanded.split_whitespace() {
            found.push(parse_recursor(word)?);
        }
    }
    Ok(found)
}

/// Parses a recursor: an IP address or host name with an optional port, 53 by default.
///
/// # Errors
/// Fails if the address is invalid. The error message for a Unix socket matches Consul's, but the message for other
/// invalid addresses does not.
fn parse_recursor(text: &str) -> Result<Recursor, ConfigError> {
    if text.starts_with("unix://") {
        return Err(ConfigError::new(format!("DNS Recursors cannot be unix sockets: {text}")));
    }
    parse_host_and_port(text, 53).ok_or_else(|| {
        ConfigError::new(format!("recursors: {text:?} is neither an IP address nor a host name; use HOST or HOST:PORT"))
    })
}

/// Parses a remote address: an IP address or host name with an optional port.
pub(super) fn parse_host_and_port(text: &str, default_port: u16) -> Option<Recursor> {
    let bare = text.strip_prefix('[').and_then(|inner| inner.strip_suffix(']')).unwrap_or(text);
    if let Ok(ip) = bare.parse::<IpAddr>() {
        return Some((ip, default_port).into());
    }
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Some(address.into());
    }
    let (host, port) = match split_host_port(text) {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (text, default_port),
    };
    match host {
        // As in Go, an empty host means localhost. The host is empty if a go-sockaddr expression does not match any
        // address yet.
        "" if text.starts_with(':') => Some((Ipv4Addr::LOCALHOST, port).into()),
        _ => is_host_name(host).then(|| Recursor::Name { host: host.to_owned(), port }),
    }
}

/// Whether `text` is a valid host name. A numeric last label indicates a mistyped IP address.
pub(super) fn is_host_name(text: &str) -> bool {
    let name = text.strip_suffix('.').unwrap_or(text);
    let valid = |c: u8| c.is_ascii_alphanumeric() || c == b'-' || c == b'_';
    let is_label = |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(valid);
    let last = name.rsplit('.').next().unwrap_or_default();
    name.len() <= 253 && name.split('.').all(is_label) && !last.bytes().all(|c| c.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recursors_default_to_port_53() {
        assert_eq!(parse_recursor("8.8.8.8").map(|found| found.to_string()), Ok("8.8.8.8:53".to_owned()));
        assert_eq!(parse_recursor("[::1]:5353").map(|found| found.to_string()), Ok("[::1]:5353".to_owned()));
    }

    #[test]
    fn one_string_may_list_several_recursors_or_use_an_address_template() {
        let expression = r#"{{ GetAllInterfaces | include "address" "^127.0.0.1/" | attr "address" }}:5353"#;
        let texts = ["1.1.1.1 dns.example", "", expression].map(str::to_owned);
        let found = parse_recursors(&texts, &agent_runtime::interfaces::all()).expect("all are known");
        let found: Vec<String> = found.iter().map(ToString::to_string).collect();
        assert_eq!(found, ["1.1.1.1:53", "dns.example:53", "127.0.0.1:5353"]);
    }

    #[test]
    fn recursors_may_be_host_names() {
        for (text, expected) in [
            ("dns.example", Ok("dns.example:53")),
            ("localhost:5353", Ok("localhost:5353")),
            ("ns_1.example.:54", Ok("ns_1.example.:54")),
            (":5353", Ok("127.0.0.1:5353")),
            ("8.8.8.256", Err(())),
            ("dns.example:", Err(())),
            ("dns.example:99999", Err(())),
            ("dns..example", Err(())),
            ("dns example", Err(())),
            ("", Err(())),
        ] {
            assert_eq!(
                parse_recursor(text).map(|found| found.to_string()).map_err(drop),
                expected.map(str::to_owned),
                "{text}"
            );
        }
    }
}
