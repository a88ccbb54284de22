//! Resolves join addresses: IP addresses and host names, with or without a port.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use agent_compat::host_port::split_host_port;
use agent_node_rules::auto_join::provider_name;
use agent_runtime::env::Network;

/// The timeout of a name lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Resolves `hosts`. Returns the addresses, and Consul's error message for each host that failed.
pub async fn resolve(network: &dyn Network, hosts: &[String], default_port: u16) -> (Vec<SocketAddr>, Vec<String>) {
    let mut found = Vec::new();
    let mut reasons = Vec::new();
    for host in hosts {
        if let Some(name) = provider_name(host) {
            // The error omits the rest of the entry, which may contain credentials.
            reasons.push(format!("Failed to resolve provider={name}: auto-join is supported only in retry_join"));
            continue;
        }
        if let Some((key, _)) = host.split_once('=') {
            // The entry may be a mistyped auto-join entry, which can contain credentials. Do not log it or send it to a
            // DNS server.
            reasons.push(format!("Failed to resolve {key}=...: expected a host name, an address or provider=NAME"));
            continue;
        }
        match parse_ip_literal(host, default_port) {
            Some(address) => found.push(address),
            None => match look_up(network, host, default_port).await {
                Ok(addresses) => found.extend(addresses),
                Err(reason) => reasons.push(format!("Failed to resolve {host}: {reason}")),
            },
        }
    }
    (found, reasons)
}

/// Parses an IP address literal: `10.0.0.1`, `10.0.0.1:8301`, `fd00::1` or `[fd00::1]:8301`.
fn parse_ip_literal(text: &str, default_port: u16) -> Option<SocketAddr> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let ip = || bare.parse::<IpAddr>().ok().map(|ip| SocketAddr::new(ip, default_port));
    text.parse().ok().or_else(ip)
}

async fn look_up(network: &dyn Network, host: &str, default_port: u16) -> Result<Vec<SocketAddr>, String> {
    let (name, port) = match split_host_port(host) {
        Some((name, port)) => (name, port.parse().map_err(|_| format!("invalid port {port:?}"))?),
        None => (host, default_port),
    };
    let missing = || format!("lookup {name}: no such host");
    if name.is_empty() {
        return Err(missing());
    }
    let looked_up = tokio::time::timeout(LOOKUP_TIMEOUT, network.look_up(name, port)).await;
    let found = match looked_up {
        Ok(Ok(found)) => found,
        Ok(Err(_)) => return Err(missing()),
        Err(_) => return Err(format!("lookup {name}: i/o timeout")),
    };
    if found.is_empty() { Err(missing()) } else { Ok(found) }
}

#[cfg(test)]
mod tests {
    use agent_runtime::env::Env;

    use super::*;

    #[test]
    fn ip_addresses_are_parsed_without_a_dns_lookup() {
        for (text, expected) in [
            ("10.0.0.1", Some("10.0.0.1:8301")),
            ("10.0.0.1:99", Some("10.0.0.1:99")),
            ("fd00::1", Some("[fd00::1]:8301")),
            ("[fd00::1]", Some("[fd00::1]:8301")),
            ("[fd00::1]:99", Some("[fd00::1]:99")),
            ("host", None),
            ("host:99", None),
            ("", None),
        ] {
            assert_eq!(parse_ip_literal(text, 8301), expected.map(|text| text.parse().expect("an address")), "{text}");
        }
    }

    #[tokio::test]
    async fn unresolvable_hosts_are_reported_with_consuls_messages() {
        let hosts = ["", "10.0.0.1", "h:x", "provider=aws tag=x", "provder=aws key=secret"].map(str::to_owned);
        let (found, reasons) = resolve(&*Env::real().network, &hosts, 8301).await;
        assert_eq!(found.len(), 1);
        assert_eq!(
            reasons,
            [
                "Failed to resolve : lookup : no such host",
                "Failed to resolve h:x: invalid port \"x\"",
                "Failed to resolve provider=aws: auto-join is supported only in retry_join",
                "Failed to resolve provder=...: expected a host name, an address or provider=NAME",
            ]
        );
    }
}
