//! Keeps the names and addresses of servers out of the HTTPS certificates of `auto_encrypt` clients.
//!
//! With such a name, a client could pose as a server's API, and collect the tokens of its callers.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::enrollment::AlternativeNames;

/// The names and addresses under which callers reach the servers.
#[derive(Debug, Default)]
pub struct ServerNames {
    /// The lowercase DNS names.
    names: BTreeSet<String>,
    /// The lowercase node names. A server's host name is usually its node name in some domain.
    nodes: BTreeSet<String>,
    addresses: BTreeSet<IpAddr>,
}

impl ServerNames {
    /// Adds a server's node name, and the names that lictor's DNS gives the server.
    pub fn add_node(&mut self, node: &str, datacenter: &str, domain: &str) {
        for name in [&format!("{node}.node"), "consul.service"] {
            self.add(&format!("{name}.{domain}"));
            self.add(&format!("{name}.{datacenter}.{domain}"));
        }
        self.add(node);
        self.nodes.insert(node.to_lowercase());
    }

    /// Adds a DNS name or an IP address. Ignores `localhost` and its addresses, which every host has.
    pub fn add(&mut self, name: &str) {
        match name.parse::<IpAddr>() {
            _ if ["localhost", "127.0.0.1", "::1"].contains(&name) => {}
            Ok(address) => _ = self.addresses.insert(address.to_canonical()),
            Err(_) => _ = self.names.insert(name.trim_end_matches('.').to_lowercase()),
        }
    }

    /// Removes the servers' names and addresses from a client's request, and returns them.
    pub fn remove_from(&self, requested: &mut AlternativeNames) -> Vec<String> {
        let names = requested.dns_names.extract_if(.., |name| self.is_matched_by(&name.to_lowercase()));
        let addresses = requested.addresses.extract_if(.., |address| self.addresses.contains(&address.to_canonical()));
        names.chain(addresses.map(|address| address.to_string())).collect()
    }

    fn is_matched_by(&self, name: &str) -> bool {
        match name.split_once('.') {
            Some(("*", parent)) => {
                self.names.iter().any(|known| known.split_once('.').is_some_and(|(_, rest)| rest == parent))
            }
            Some((host, _)) if self.nodes.contains(host) => true,
            _ => self.names.contains(name) || name.parse().is_ok_and(|address| self.addresses.contains(&address)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_keeps_only_the_names_that_no_server_has() {
        let mut servers = ServerNames::default();
        servers.add_node("S1", "dc1", "consul.");
        ["10.0.0.1", "api.example.com", "localhost", "127.0.0.1"].iter().for_each(|name| servers.add(name));
        let names = |dns: &str, addresses: &str| AlternativeNames {
            dns_names: dns.split(' ').map(str::to_owned).collect(),
            addresses: addresses.split(' ').map(|address| address.parse().unwrap()).collect(),
        };
        let mut own = names("web.example.com *.web.example.com web.node.consul s10 localhost", "10.0.0.2 127.0.0.1");
        assert!(servers.remove_from(&mut own).is_empty());
        let mut foreign = names(
            "s1 s1.lan *.node.dc1.consul consul.service.consul *.service.consul API.example.com *.example.com 10.0.0.1",
            "10.0.0.1 ::ffff:10.0.0.1",
        );
        servers.remove_from(&mut foreign);
        assert_eq!(foreign, AlternativeNames::default());
    }
}
