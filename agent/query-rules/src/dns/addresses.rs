//! Chooses the addresses of a node or service instance, by address family and by LAN or WAN.

use std::net::IpAddr;

use agent_core::state::catalog::{HealthInstance, WAN_TAGS};
use agent_core::state::tables::Node;

use super::config::DnsConfig;
use super::record::QueryType;

/// The tagged addresses that take the place of the main address within their family.
pub(super) const LAN_TAGS: [&str; 2] = ["lan_ipv4", "lan_ipv6"];

/// Where a DNS client reaches a node or service instance.
#[derive(Clone, Copy)]
pub(super) struct Addresses<'a> {
    /// The IP address or host name for a client that did not ask for a family.
    pub main: &'a str,
    /// The port of an instance.
    pub port: u16,
    /// Whether `main` is the node's address, and not an instance's own.
    pub is_of_node: bool,
    ipv4: Option<IpAddr>,
    ipv6: Option<IpAddr>,
}

impl<'a> Addresses<'a> {
    pub fn of_node(config: &DnsConfig, node: &'a Node) -> Self {
        Self::choose(config, &node.address, |tag| node.tagged_addresses.get(tag).map(String::as_str))
    }

    /// An instance with an address of its own need not listen on its node's addresses, so it inherits none of them.
    pub fn of_instance(config: &DnsConfig, HealthInstance { node, service, .. }: &'a HealthInstance) -> Self {
        let tagged = |tag: &str| service.tagged_addresses.get(tag);
        let own = Self::choose(config, &service.address, |tag| tagged(tag).map(|found| found.address.as_str()));
        let wan = config.wan_addresses.then(|| WAN_TAGS.into_iter().find_map(tagged)).flatten();
        let port = wan.map(|found| found.port).filter(|port| *port != 0).unwrap_or(service.port);
        if !own.main.is_empty() {
            return Addresses { port, is_of_node: false, ..own };
        }
        let inherited = Addresses { port, ..Self::of_node(config, node) };
        match inherited.main == node.address {
            true => Addresses { ipv4: own.ipv4.or(inherited.ipv4), ipv6: own.ipv6.or(inherited.ipv6), ..inherited },
            false => inherited,
        }
    }

    fn choose(config: &DnsConfig, address: &'a str, tagged: impl Fn(&str) -> Option<&'a str>) -> Self {
        let wan = WAN_TAGS.into_iter().filter(|_| config.wan_addresses).filter_map(&tagged);
        let main = wan.clone().next().unwrap_or(address);
        // A separate WAN address means that other datacenters cannot reach the LAN.
        let lan = LAN_TAGS.into_iter().filter_map(&tagged).chain([address]).filter(|_| main == address);
        let mut chosen = Addresses { main, port: 0, is_of_node: true, ipv4: None, ipv6: None };
        // A service's LAN address is also its default `wan_ipv4` or `wan_ipv6`.
        let wan = wan.filter(|found| *found != address);
        for ip in wan.chain(lan).filter_map(|text| Some(text.parse::<IpAddr>().ok()?.to_canonical())) {
            let family = if ip.is_ipv4() { &mut chosen.ipv4 } else { &mut chosen.ipv6 };
            family.get_or_insert(ip);
        }
        chosen
    }

    /// The IP addresses that answer a question of this kind.
    pub fn ips(self, kind: QueryType) -> impl Iterator<Item = IpAddr> + use<> {
        self.ipv4.into_iter().chain(self.ipv6).filter(move |ip| matches_address_type(kind, *ip))
    }

    /// The main address, if it is a host name.
    pub fn host_name(self) -> Option<&'a str> {
        self.main.parse::<IpAddr>().is_err().then_some(self.main)
    }
}

/// Whether the answer to a question of this kind includes `ip`. As in Consul, the answer to a TXT question for a
/// service includes addresses.
pub(super) fn matches_address_type(kind: QueryType, ip: IpAddr) -> bool {
    match kind {
        QueryType::A => ip.is_ipv4(),
        QueryType::Aaaa => ip.is_ipv6(),
        QueryType::Any | QueryType::Txt => true,
        QueryType::Srv | QueryType::Ns | QueryType::Soa | QueryType::Axfr | QueryType::Other => false,
    }
}
