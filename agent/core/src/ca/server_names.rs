//! Keeps the names and addresses of other agents out of the HTTPS certificates of `auto_encrypt` clients.
//!
//! With such a name, a client could pose as another agent's API, and collect the tokens of its callers. No client gets
//! a known name of a server. The servers cannot know every alias, so a client's token must also cover each DNS name.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::enrollment::AlternativeNames;
use crate::acl::rights::Permissions;
use crate::acl::{Access, Resource};

/// Removes the names that the token of the client `node` does not cover, and returns them.
///
/// A DNS name needs `node:write` on that name, unless it is the node name in some domain. An address needs `node:write`
/// on one of its holders, if `members` lists any. `shared_name` is the name that all clients have.
pub fn remove_foreign_names(
    requested: &mut AlternativeNames,
    node: &str,
    permissions: &Permissions,
    shared_name: &str,
    members: &[(&str, IpAddr)],
) -> Vec<String> {
    let may_write =
        |name: &str| name.eq_ignore_ascii_case(node) || permissions.allows(Access::Write, Resource::Node(name));
    let own_prefix = format!("{}.", node.to_lowercase());
    let names = requested.dns_names.extract_if(.., |name| {
        let name = name.to_lowercase();
        let is_own = name.starts_with(&own_prefix) && !name.starts_with('*');
        !(is_own || name == "localhost" || name.eq_ignore_ascii_case(shared_name) || may_write(&name))
    });
    let addresses = requested.addresses.extract_if(.., |address| {
        let holders = || members.iter().filter(|(_, held)| held.to_canonical() == address.to_canonical());
        holders().next().is_some() && !holders().any(|(name, _)| may_write(name)) && !is_local(*address)
    });
    names.chain(addresses.map(|address| address.to_string())).collect()
}

fn is_local(address: IpAddr) -> bool {
    address == Ipv4Addr::LOCALHOST || address == Ipv6Addr::LOCALHOST
}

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
    use crate::acl::{DefaultPolicy, rules};

    #[test]
    fn a_client_keeps_only_the_names_that_its_token_covers() {
        let rules = rules::parse(r#"node "shop.example.com" { policy = "write" }"#, rules::RuleSyntax::Current);
        let permissions = Permissions::new(rules.unwrap(), DefaultPolicy::Deny);
        let [own, other, unused] = [1, 2, 3].map(|last| IpAddr::from([10, 0, 0, last]));
        let allowed = ["WEB", "web.example.com", "shop.example.com", "localhost", "client.dc1.consul"];
        let foreign = ["consul.example.com", "db.node.consul", "*.example.com", "web2"];
        let dns_names = allowed.iter().chain(&foreign).map(|name| (*name).to_owned()).collect();
        let mut requested = AlternativeNames { dns_names, addresses: vec![own, other, unused] };

        let members = [("Web", own), ("db", other)];
        let removed = remove_foreign_names(&mut requested, "Web", &permissions, "client.dc1.consul", &members);

        assert_eq!(removed, [&foreign[..], &["10.0.0.2"]].concat());
        assert_eq!(requested.dns_names, allowed);
    }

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
