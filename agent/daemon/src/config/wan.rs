//! The WAN federation settings.

use std::net::IpAddr;

use agent_compat::{duration, json};
use agent_core::acl::rules::{RuleSyntax, parse, unknown_resource_warning, validate};
use agent_core::ca::invitation::{self, Invitation, check_addresses, check_site_eligibility};
use agent_core::ca::pinned::PinnedCa;
use agent_fleet::FleetSettings;
use agent_node_rules::auto_join::provider_name;
use agent_runtime::interfaces::Interface;
use agent_tls::proxy::ProxySettings;
use agent_wan_rules::replication::keys::{KeyReplicationRule, validate_rules};

use super::address;
use super::build::SettingsReader;
use super::fallback::AddressFallbacks;
use super::gossip::{allowed_cidrs, expanded_join_addresses, read_single_local_address};
use super::raw::ConfigDocument;
use super::validated_config::{Config, WanConfig};

/// Warns about a server that joins the WAN by address, although no other datacenter can verify it. An address is enough
/// once the datacenter has redeemed an invitation, which leaves a certificate in the data directory.
pub(super) fn missing_credential_warning(config: &Config) -> Option<String> {
    let may_have_certificate =
        config.data_dir.as_ref().is_some_and(|data_dir| data_dir.join("tls").try_exists().unwrap_or(true));
    let has_invitation = config.gossip.invitation.is_some()
        || config.wan.join.iter().any(|entry| invitation::looks_like_invitation(entry));
    let has_credential = may_have_certificate || has_invitation || !config.agent_tls.cert_file.is_empty();
    (config.server.enabled && !config.wan.join.is_empty() && !has_credential).then(|| {
        "retry_join_wan: this server will run, but cannot join other datacenters, because WAN federation always uses \
         mutual TLS: set ca_file, cert_file and key_file from a CA that all datacenters share, or use an invitation \
         from `lictor invite -wan`"
            .to_owned()
    })
}

/// Reads the WAN settings. Errors are collected in `reader`.
pub(super) fn read_wan_settings(reader: &mut SettingsReader<'_>, host: &[Interface], lan_bind: IpAddr) -> WanConfig {
    let mut join =
        ["start_join_wan", "retry_join_wan"].map(|key| expanded_join_addresses(reader.document, key, host)).concat();
    // Drop auto-join entries: they are not supported for the WAN, and `join_entry_warnings` warns about them. They may
    // contain credentials, which a failed join would write to the log.
    join.retain(|entry| provider_name(entry).is_none());
    let datacenter = reader.document.text("datacenter").unwrap_or("dc1");
    let primary = reader.document.text("primary_datacenter").unwrap_or_default();
    for line in join.iter().filter(|address| invitation::looks_like_invitation(address)) {
        let checked = match Invitation::parse(line) {
            Err(error) => Err(error.to_string()),
            Ok(invitation) if !invitation.is_site => Ok(()),
            Ok(_) if reader.document.int("ports.serf_wan").is_some_and(|port| port <= 0) => {
                Err("joining as a site requires the WAN port, but ports.serf_wan disables it: remove that setting \
                     to use the default port"
                    .to_owned())
            }
            Ok(invitation) => {
                check_site_eligibility(&invitation.datacenter, datacenter, primary).map_err(|error| error.to_string())
            }
        };
        if let Err(mistake) = checked {
            reader.mistakes.push(format!("retry_join_wan: {mistake}"));
        }
    }
    let bind = read_single_local_address(reader, host, "serf_wan");
    WanConfig {
        is_port_set: reader.document.int("ports.serf_wan").is_some_and(|port| port > 0),
        is_keep_alive_set: reader.document.text("wan.keep_alive").is_some_and(|text| !text.is_empty()),
        bind,
        advertise: read_wan_advertise_address(reader, host, bind.unwrap_or(lan_bind)),
        join,
        allowed: allowed_cidrs(reader, "serf_wan_allowed_cidrs").unwrap_or_else(|error| {
            reader.mistakes.push(error.to_string());
            Vec::new()
        }),
        retry_interval: reader.duration("retry_interval_wan", 30 * duration::SECOND),
        replicate: read_replication_rules(reader),
        fleet: read_fleet_settings(reader),
    }
}

/// Returns a warning if `wan.hub_policy` names an unknown resource.
pub(super) fn hub_policy_warning(document: &ConfigDocument) -> Option<String> {
    Some(format!("wan.hub_policy: {}", unknown_resource_warning(document.text("wan.hub_policy")?)?))
}

/// Reads the settings for connections between a hub and its sites, from the `wan` and `remote_write` blocks.
fn read_fleet_settings(reader: &mut SettingsReader<'_>) -> FleetSettings {
    let document = reader.document;
    let keep_alive = reader.duration("wan.keep_alive", 25 * duration::SECOND);
    let mut report = |key: &str, error: &str| reader.mistakes.push(format!("wan.{key}: {error}"));
    if !(5..=300).contains(&keep_alive.as_secs()) {
        report("keep_alive", "must be from 5s to 5m");
    }
    let addresses = document.list("wan.addresses");
    if let Err(error) = check_addresses(&addresses) {
        report("addresses", &error.to_string());
    }
    let hub_policy = document.text("wan.hub_policy").map(|text| {
        let rules = validate(text, RuleSyntax::Current).and_then(|()| parse(text, RuleSyntax::Current));
        rules.inspect_err(|error| report("hub_policy", &error.to_string())).unwrap_or_default()
    });
    let extra_tcp_port = document
        .int("wan.extra_tcp_port")
        .filter(|port| *port > 0)
        .and_then(|port| u16::try_from(port).inspect_err(|_| report("extra_tcp_port", "must be at most 65535")).ok());
    let next_ca = document.text("wan.next_ca_file").filter(|file| !file.is_empty()).and_then(|file| {
        let certificates = agent_tls::files::read_certificate_file(file)
            .inspect_err(|error| report("next_ca_file", &error.to_string()))
            .ok()?;
        if !matches!(&certificates[..], [only] if agent_tls::can_act_as_ca(only)) {
            report("next_ca_file", &format!("{file} must contain exactly one CA certificate in PEM format"));
        }
        Some(PinnedCa::new(certificates.first()?))
    });
    let [url, no_proxy] = ["wan.proxy", "wan.no_proxy"].map(|key| document.text(key).unwrap_or_default());
    let proxy = ProxySettings::new(url, no_proxy);
    if proxy.is_malformed() {
        report("proxy", "must have the form http://[USER:PASSWORD@]HOST:PORT");
    }
    let remote_write = super::remote_write::read_remote_write_settings(reader);
    FleetSettings { keep_alive, hub_policy, addresses, extra_tcp_port, next_ca, proxy, remote_write }
}

/// Reads the `replicate` blocks.
fn read_replication_rules(reader: &mut SettingsReader<'_>) -> Vec<KeyReplicationRule> {
    let mut rules = Vec::new();
    for (place, written) in reader.document.definitions("replicate").into_iter().enumerate() {
        match json::decode_value(&written) {
            Ok(rule) => rules.push(rule),
            Err(error) => reader.mistakes.push(format!("replicate[{place}]: {error}")),
        }
    }
    let datacenter = reader.document.text("datacenter").unwrap_or("dc1");
    if let Err(mistake) = validate_rules(&rules, datacenter) {
        reader.mistakes.push(mistake.to_string());
    }
    rules
}

/// Returns the advertised WAN address, which may be a NAT address.
///
/// The setting may be an address expression (`{{ ... }}`). If the host has no network yet and the expression finds no
/// address, the setting is treated as unset.
fn read_wan_advertise_address(reader: &mut SettingsReader<'_>, host: &[Interface], bind: IpAddr) -> Option<IpAddr> {
    let keys = ["advertise_addr_wan", "advertise_addr_wan_ipv4", "advertise_addr_wan_ipv6"];
    let is_listening = [true, bind.is_ipv4(), bind.is_ipv6()].map(|matches| matches || bind.is_unspecified());
    let mut keys = keys.into_iter().zip(is_listening).filter(|(_, is_listening)| *is_listening);
    let written = keys.find_map(|(key, _)| Some((key, reader.document.text(key).filter(|text| !text.is_empty())?)));
    let (key, text) =
        written.filter(|(key, text)| !AddressFallbacks::for_host(host).is_unresolved_expression(key, text))?;
    let found = address::parse_single_ip(key, text, host);
    found.map_err(|error| reader.mistakes.push(error.to_string().trim_end().to_owned())).ok()
}
