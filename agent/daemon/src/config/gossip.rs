//! The LAN gossip settings: keys, join addresses and timing.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use agent_cluster::gossip::decode_key;
use agent_compat::cidr::Cidr;
use agent_compat::duration;
use agent_compat::go::error_list;
use agent_core::ca::invitation::{self, Invitation};
use agent_gossip::Timing;
use agent_gossip::config::RECONNECT_TIMEOUT;
use agent_node_rules::auto_join::{Provider, provider_name};
use agent_runtime::interfaces::Interface;
use agent_runtime::sockaddr;

use super::build::SettingsReader;
use super::fallback::AddressFallbacks;
use super::raw::ConfigDocument;
use super::validated_config::{GossipConfig, RetryJoin};
use super::{ConfigError, address};

/// The minimum for gossip and retry intervals. Shorter intervals would only waste CPU.
const INTERVAL_MIN: Duration = Duration::from_millis(1);

/// Reads the gossip settings. Parse errors are collected in `reader`.
///
/// # Errors
/// A setting is invalid. The messages match Consul's.
pub(super) fn read_gossip_settings(
    reader: &mut SettingsReader<'_>,
    host: &[Interface],
) -> Result<GossipConfig, ConfigError> {
    let document = reader.document;
    let bind = read_single_local_address(reader, host, "serf_lan");
    let key = match document.text("encrypt").filter(|text| !text.is_empty()) {
        Some(text) => {
            Some(decode_key(text).map_err(|error| ConfigError::new(format!("encrypt has invalid key: {error}")))?)
        }
        None => None,
    };
    let bool = |path: &str, default: bool| document.bool(path).unwrap_or(default);
    let invitation = find_join_invitation(document)?;
    let addresses = |key: &str| {
        let written = expanded_join_addresses(document, key, host).into_iter();
        written.filter(|address| !invitation::looks_like_invitation(address)).collect::<Vec<String>>()
    };
    let invited_by = invitation.iter().flat_map(|invitation| &invitation.servers);
    let invited_by = invited_by.map(|server| SocketAddr::new(server.address, server.gossip_port).to_string());
    Ok(GossipConfig {
        bind,
        timing: read_gossip_timing(reader),
        allowed: allowed_cidrs(reader, "serf_lan_allowed_cidrs")?,
        key,
        verify_incoming: bool("encrypt_verify_incoming", true),
        verify_outgoing: bool("encrypt_verify_outgoing", true),
        keyring_file: !bool("disable_keyring_file", false),
        reconnect_timeout: reader.duration("reconnect_timeout", nanoseconds(RECONNECT_TIMEOUT)),
        advertised_reconnect_timeout: Some(reader.duration("advertise_reconnect_timeout", 0))
            .filter(|time| !time.is_zero()),
        rejoin_after_leave: bool("rejoin_after_leave", false),
        start_join: addresses("start_join"),
        retry_join: RetryJoin {
            addresses: addresses("retry_join").into_iter().chain(invited_by).collect(),
            interval: reader.duration("retry_interval", 30 * duration::SECOND).max(INTERVAL_MIN),
            // In Consul, any value below 1 means unlimited retries.
            attempts_max: u32::try_from(document.int("retry_max").unwrap_or(0)).unwrap_or(0),
        },
        invitation,
    })
}

/// Returns the entries of a join list, with go-sockaddr expressions expanded. An expression that matches no address is
/// left unexpanded, so that each join attempt reports an error for that expression.
pub(super) fn expanded_join_addresses(document: &ConfigDocument, key: &str, host: &[Interface]) -> Vec<String> {
    let expand = |entry: String| {
        let is_expression = entry.contains("{{") && provider_name(&entry).is_none();
        let expanded = if is_expression { sockaddr::expand(&entry, host).unwrap_or_default() } else { String::new() };
        if expanded.trim().is_empty() { vec![entry] } else { expanded.split_whitespace().map(str::to_owned).collect() }
    };
    document.list(key).into_iter().flat_map(expand).collect()
}

/// Returns a warning for each join entry that cannot work. Such an entry is not an error, because other entries may
/// work.
pub(super) fn join_entry_warnings(document: &ConfigDocument) -> Vec<String> {
    let lan = document.list("retry_join");
    let errors = lan.iter().filter_map(|entry| Provider::parse(entry)?.err());
    let mut warnings: Vec<String> = errors.map(|error| format!("retry_join: {error}")).collect();
    for key in ["start_join", "start_join_wan", "retry_join_wan"] {
        let unsupported = |name| format!("{key}: provider={name} is not supported: auto-join works only in retry_join");
        warnings.extend(
            document.list(key).iter().filter_map(|entry| provider_name(entry).map(str::to_owned)).map(unsupported),
        );
    }
    for key in ["retry_join", "start_join", "retry_join_wan", "start_join_wan"] {
        // The warning does not quote the entry, because a mistyped auto-join entry may contain credentials.
        for (position, _) in document.list(key).iter().enumerate().filter(|(_, entry)| !is_join_entry(entry)) {
            warnings.push(format!(
                "{key}[{position}] is not an address or a host name: use HOST, HOST:PORT, an invitation or, in \
                 retry_join, provider=NAME with its arguments"
            ));
        }
    }
    warnings
}

fn is_join_entry(entry: &str) -> bool {
    provider_name(entry).is_some()
        || entry.contains("{{")
        || invitation::looks_like_invitation(entry)
        || address::parse_host_and_port(entry, 0).is_some()
}

/// Reads the single local address in the setting `key`. Falls back to loopback while the host has no network.
pub(super) fn read_single_local_address(
    reader: &mut SettingsReader<'_>,
    host: &[Interface],
    key: &str,
) -> Option<IpAddr> {
    let text = reader.document.text(key).filter(|text| !text.is_empty())?;
    AddressFallbacks::for_host(host).loopback_fallback(key, text).or_else(|| {
        let found = address::parse_single_ip(key, text, host);
        found.map_err(|error| reader.mistakes.push(error.to_string().trim_end().to_owned())).ok()
    })
}

/// Returns the invitation among the join addresses, if any.
///
/// # Errors
/// The invitation is unusable, or there is more than one invitation.
pub(super) fn find_join_invitation(document: &ConfigDocument) -> Result<Option<Invitation>, ConfigError> {
    let written = [document.list("start_join"), document.list("retry_join")].concat();
    let mut found = written.iter().filter(|address| invitation::looks_like_invitation(address));
    match (found.next(), found.next()) {
        (None, _) => Ok(None),
        (Some(line), None)
            if Invitation::parse(line).is_ok_and(|found| found.is_site || !found.addresses.is_empty()) =>
        {
            Err(ConfigError::new(
                "the invitation is for another datacenter: pass it with -retry-join-wan instead of -join or \
                 -retry-join",
            ))
        }
        (Some(line), None) => Invitation::parse(line).map(Some).map_err(ConfigError::new),
        (Some(_), Some(_)) => Err(ConfigError::new("more than one invitation is configured: remove all but one")),
    }
}

pub(super) fn allowed_cidrs(reader: &SettingsReader<'_>, key: &str) -> Result<Vec<Cidr>, ConfigError> {
    let mut networks = Vec::new();
    let mut mistakes = Vec::new();
    for text in &reader.document.list(key) {
        match Cidr::parse(text) {
            Some(network) => networks.push(network),
            None => mistakes.push(format!("invalid cidr: {text}")),
        }
    }
    if mistakes.is_empty() {
        return Ok(networks);
    }
    Err(ConfigError::new(format!("{key}: {}", error_list(&mistakes))))
}

fn read_gossip_timing(reader: &mut SettingsReader<'_>) -> Timing {
    let lan = Timing::LAN;
    let mut interval = |name: &str, default: Duration| {
        reader.duration(&format!("gossip_lan.{name}"), nanoseconds(default)).max(INTERVAL_MIN)
    };
    let gossip_interval = interval("gossip_interval", lan.gossip_interval);
    let probe_interval = interval("probe_interval", lan.probe_interval);
    let probe_timeout = interval("probe_timeout", lan.probe_timeout);
    let count = |name: &str, default: u32| {
        let number = reader.document.int(&format!("gossip_lan.{name}")).unwrap_or_else(|| i64::from(default));
        u32::try_from(number.clamp(1, 1000)).expect("1 to 1,000")
    };
    Timing {
        gossip_interval,
        probe_interval,
        probe_timeout,
        gossip_nodes: count("gossip_nodes", 3) as usize,
        retransmit_mult: count("retransmit_mult", lan.retransmit_mult),
        suspicion_mult: count("suspicion_mult", lan.suspicion_mult),
        ..lan
    }
}

fn nanoseconds(time: Duration) -> i64 {
    i64::try_from(time.as_nanos()).expect("default durations fit in 64 bits of nanoseconds")
}
