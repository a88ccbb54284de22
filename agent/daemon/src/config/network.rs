//! The listen and advertise addresses and ports, and the check that they do not conflict.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use agent_cluster::gossip::known_members;
use agent_compat::cidr::Cidr;
use agent_core::host_address::{self, AdvertiseAddressChoice};
use agent_dns::EncryptedDnsAddresses;
use agent_gossip::admission::is_public;
use agent_local::persist::adoption::own_directory;
use agent_runtime::interfaces::{self, Interface};

use super::ConfigError;
use super::address::{self, Address, AddressError};
use super::build::SettingsReader;
use super::fallback::AddressFallbacks;
use super::validated_config::{NetworkConfig, Ports};

/// Reads the addresses and ports. Parse errors are collected in `reader`.
///
/// # Errors
/// A setting is invalid. The messages match Consul's.
pub(super) fn read_network_settings(
    reader: &mut SettingsReader<'_>,
    host: &[Interface],
    warnings: &mut Vec<String>,
) -> Result<NetworkConfig, ConfigError> {
    let document = reader.document;
    let ports = read_ports(reader);
    let mut fallbacks = AddressFallbacks::for_host(host);
    let bind = read_bind_address(reader, &mut fallbacks)?;
    // Call this only for its side effect: it records a missing `serf_lan` address in `fallbacks`. The fallback address
    // itself is applied where the gossip settings are read.
    if let Some(text) = document.text("serf_lan") {
        fallbacks.loopback_fallback("serf_lan", text);
    }
    let beside_members = interfaces_beside_members(document.text("data_dir"), host);
    let AdvertiseAddressChoice { address: advertise, is_fallback } =
        choose_advertise_address(reader, bind, &beside_members, &mut fallbacks)?;
    if is_fallback {
        warnings.push(format!(
            "this host has no routable address: advertising {advertise} until a routable address is available. To \
             choose the address, set advertise_addr"
        ));
    }
    let mut client = read_address_list(reader, "client_addr", "127.0.0.1", &mut fallbacks);
    if client.iter().any(|found| matches!(found, Address::Unix(_))) {
        reader.mistakes.push("client_addr cannot be a unix socket".to_owned());
        client.clear();
    }
    let mut of = |reader: &mut SettingsReader<'_>, key: &str| match reader.document.text(key) {
        Some(text) => read_address_list(reader, key, text, &mut fallbacks),
        None => client.clone(),
    };
    let http = of(reader, "addresses.http");
    let https = of(reader, "addresses.https");
    let mut dns_hosts = Vec::new();
    for found in of(reader, "addresses.dns") {
        match found {
            Address::Unix(_) => return Err(ConfigError::new("DNS address cannot be a unix socket")),
            Address::Ip(ip) => dns_hosts.push(ip),
        }
    }
    let dns = socket_addresses(&dns_hosts, ports.dns);
    let encrypted_dns = read_encrypted_dns_addresses(reader, &dns_hosts);
    let http =
        ports.http.map_or_else(Vec::new, |port| http.iter().map(|found| found.to_listen_address(port)).collect());
    let https =
        ports.https.map_or_else(Vec::new, |port| https.iter().map(|found| found.to_listen_address(port)).collect());
    let besides = |key: &str, port: Option<u16>| {
        let is_written = ["client_addr", key].iter().any(|key| document.text(key).is_some());
        let address = SocketAddr::new(IPV6_LOOPBACK, port?);
        (!is_written && host.iter().any(|found| found.address == IPV6_LOOPBACK)).then_some(address)
    };
    let http_extra_loopback = besides("addresses.http", ports.http);
    let dns_extra_loopback = besides("addresses.dns", ports.dns);
    let family_addresses = read_family_addresses(reader, host, warnings);
    let missed = fallbacks.warning();
    let is_fallback = is_fallback || missed.is_some();
    warnings.extend(missed);
    Ok(NetworkConfig {
        bind,
        advertise,
        has_chosen_public_address: has_chosen_public_address(reader, host, advertise),
        family_addresses,
        is_fallback,
        may_use_dual_stack: bind.is_unspecified()
            && std::fs::read_to_string("/proc/sys/net/ipv6/bindv6only").is_ok_and(|text| text.trim() == "0"),
        http,
        https,
        http_extra_loopback,
        dns,
        dns_extra_loopback,
        encrypted_dns,
        ports,
    })
}

/// An address for one family counts only if it is the one that is advertised. Otherwise it serves only DNS.
fn has_chosen_public_address(reader: &SettingsReader<'_>, host: &[Interface], advertise: IpAddr) -> bool {
    let written = |key: &str| address::parse_single_ip(key, reader.document.text(key)?, host).ok();
    let for_one_family = ["advertise_addr_ipv4", "advertise_addr_ipv6"].into_iter().filter_map(written);
    let for_all = ["bind_addr", "serf_lan", "advertise_addr"].into_iter().filter_map(written);
    for_all.chain(for_one_family.filter(|address| *address == advertise)).any(is_public)
}

/// Returns the bind address for traffic between agents.
fn read_bind_address(reader: &SettingsReader<'_>, fallbacks: &mut AddressFallbacks<'_>) -> Result<IpAddr, ConfigError> {
    let Some(text) = reader.document.text("bind_addr") else { return Ok(IpAddr::V4(Ipv4Addr::UNSPECIFIED)) };
    if let Some(loopback) = fallbacks.loopback_fallback("bind_addr", text) {
        return Ok(loopback);
    }
    // If `bind_addr` is a host name instead of an IP address, return the same error as for an empty value, as Consul
    // does.
    address::parse_single_ip("bind_addr", text, fallbacks.host).map_err(|error| match error {
        AddressError::InvalidIp(key, _) => AddressError::Empty(key).into(),
        other => other.into(),
    })
}

fn socket_addresses(hosts: &[IpAddr], port: Option<u16>) -> Vec<SocketAddr> {
    port.map_or_else(Vec::new, |port| hosts.iter().map(|ip| SocketAddr::new(*ip, port)).collect())
}

fn read_encrypted_dns_addresses(reader: &mut SettingsReader<'_>, hosts: &[IpAddr]) -> EncryptedDnsAddresses {
    let mut at = |key: &str| socket_addresses(hosts, read_port(reader, key, -1));
    EncryptedDnsAddresses { tls: at("ports.dns_tls"), https: at("ports.dns_https"), quic: at("ports.dns_quic") }
}

/// The IPv6 loopback address, which `localhost` resolves to first on many hosts.
const IPV6_LOOPBACK: IpAddr = IpAddr::V6(Ipv6Addr::LOCALHOST);

fn read_address_list(
    reader: &mut SettingsReader<'_>,
    key: &str,
    default: &str,
    fallbacks: &mut AddressFallbacks<'_>,
) -> Vec<Address> {
    let text = reader.document.text(key).unwrap_or(default);
    match address::parse_address_list(key, text, fallbacks.host) {
        Ok(addresses) => fallbacks.filter_available_addresses(key, text, addresses),
        Err(mistake) => {
            reader.mistakes.push(mistake.to_string());
            Vec::new()
        }
    }
}

fn choose_advertise_address(
    reader: &SettingsReader<'_>,
    bind: IpAddr,
    beside_members: &[Interface],
    fallbacks: &mut AddressFallbacks<'_>,
) -> Result<AdvertiseAddressChoice, ConfigError> {
    let written = |address| AdvertiseAddressChoice { address, is_fallback: false };
    let keys = ["advertise_addr", "advertise_addr_ipv4", "advertise_addr_ipv6"];
    // A socket that is bound to `::` also accepts IPv4.
    let is_listening = [true, bind.is_ipv4() || bind.is_unspecified(), bind.is_ipv6()];
    for (key, _) in keys.into_iter().zip(is_listening).filter(|(_, is_listening)| *is_listening) {
        let Some(text) = reader.document.text(key).filter(|text| !text.is_empty()) else { continue };
        if fallbacks.is_unresolved_expression(key, text) {
            continue;
        }
        let found = address::parse_single_ip(key, text, fallbacks.host)?;
        if found.is_unspecified() {
            return Err(ConfigError::new("Advertise address cannot be 0.0.0.0, :: or [::]"));
        }
        return Ok(written(found));
    }
    if !bind.is_unspecified() {
        return Ok(written(bind));
    }
    let choose =
        |host| host_address::choose_advertise_address(&interfaces::advertise_address_candidates(host), bind.is_ipv4());
    // The default route may move to a modem, whose address the members cannot reach.
    Ok(Some(choose(beside_members)).filter(|choice| !choice.is_fallback).unwrap_or_else(|| choose(fallbacks.host)))
}

/// Returns the addresses that are advertised for one family, by their tags in the catalog.
fn read_family_addresses(
    reader: &SettingsReader<'_>,
    host: &[Interface],
    warnings: &mut Vec<String>,
) -> BTreeMap<&'static str, IpAddr> {
    let settings = [
        ("advertise_addr_ipv4", "lan_ipv4"),
        ("advertise_addr_ipv6", "lan_ipv6"),
        ("advertise_addr_wan_ipv4", "wan_ipv4"),
        ("advertise_addr_wan_ipv6", "wan_ipv6"),
    ];
    let mut addresses = BTreeMap::new();
    for (key, tag) in settings {
        let Some(text) = reader.document.text(key).filter(|text| !text.is_empty()) else { continue };
        match address::parse_single_ip(key, text, host) {
            Ok(ip) if !ip.is_unspecified() && ip.is_ipv4() == tag.ends_with('4') => _ = addresses.insert(tag, ip),
            // A host often gets its IPv6 address late, which must not keep the agent from starting.
            _ => warnings.push(format!("{key}: {text:?} is not one address of that family, so DNS will not return it")),
        }
    }
    addresses
}

/// Returns the host's addresses that share a subnet with a member that the agent last knew.
pub(super) fn interfaces_beside_members(data_dir: Option<&str>, host: &[Interface]) -> Vec<Interface> {
    let data_dir = data_dir.filter(|path| !path.is_empty()).map(|path| own_directory(path.into()));
    let mut members = data_dir.map(|path| known_members(&path)).unwrap_or_default();
    // Virtual machines often all have the same address on their NAT interface.
    members.retain(|member| host.iter().all(|own| own.address != member.ip()));
    let has_member = |subnet: Cidr| members.iter().any(|member| subnet.contains(member.ip()));
    host.iter().filter(|own| Cidr::new(own.address, own.prefix).is_some_and(has_member)).cloned().collect()
}

fn read_ports(reader: &mut SettingsReader<'_>) -> Ports {
    // There is no gRPC listener, but an invalid port is still an error.
    read_port(reader, "ports.grpc", -1);
    let sidecars = [("ports.sidecar_min_port", 21000), ("ports.sidecar_max_port", 21255)];
    let [first, last] = sidecars.map(|(key, default)| read_port(reader, key, default).unwrap_or(0));
    if first > last {
        reader.mistakes.push(format!("ports.sidecar_min_port: {first} is greater than ports.sidecar_max_port"));
    }
    Ports {
        sidecars: (first, last),
        dns: read_port(reader, "ports.dns", 8600),
        http: read_port(reader, "ports.http", 8500),
        https: read_port(reader, "ports.https", -1),
        server: read_port(reader, "ports.server", 8300),
        serf_lan: read_port(reader, "ports.serf_lan", 8301),
        serf_wan: read_port(reader, "ports.serf_wan", 8302),
    }
}

fn read_port(reader: &mut SettingsReader<'_>, key: &str, default: i64) -> Option<u16> {
    let number = reader.document.int(key).unwrap_or(default);
    match u16::try_from(number) {
        Ok(0) => None,
        Ok(port) => Some(port),
        Err(_) if number < 0 => None,
        Err(_) => {
            reader.mistakes.push(format!("{key}: invalid port: {number}"));
            None
        }
    }
}

/// Checks that no two listeners share an address and port.
///
/// # Errors
/// Two listeners conflict. As in Consul, the message names the second listener.
pub(super) fn reject_duplicate_listeners(network: &NetworkConfig) -> Result<(), ConfigError> {
    let mut taken: BTreeMap<String, &'static str> = BTreeMap::new();
    let mut claim = |name: &'static str, address: String| match taken.insert(address.clone(), name) {
        Some(first) => Err(ConfigError::new(format!("{name} address {address} already configured for {first}"))),
        None => Ok(()),
    };
    for address in &network.dns {
        claim("DNS", address.to_string())?;
    }
    // DNS over QUIC is checked separately below. It uses UDP, so it can conflict only with plain DNS.
    for address in [&network.encrypted_dns.tls, &network.encrypted_dns.https].into_iter().flatten() {
        claim("Encrypted DNS", address.to_string())?;
    }
    if let Some(address) = network.encrypted_dns.quic.iter().find(|address| network.dns.contains(address)) {
        return Err(ConfigError::new(format!("DNS over QUIC address {address} already configured for DNS")));
    }
    for (name, addresses) in [("HTTP", &network.http), ("HTTPS", &network.https)] {
        for address in addresses {
            claim(name, address.to_string())?;
        }
    }
    for (name, port) in [
        ("RPC Advertise", network.ports.server),
        ("Serf Advertise LAN", network.ports.serf_lan),
        ("Serf Advertise WAN", network.ports.serf_wan),
    ] {
        if let Some(port) = port {
            claim(name, SocketAddr::new(network.advertise, port).to_string())?;
        }
    }
    Ok(())
}
