//! The WAN federation settings.

use std::net::IpAddr;

use agent_compat::duration;
use agent_core::ca::invitation::{self, Invitation};
use agent_core::replication::keys::{Rule, check};
use agent_runtime::interfaces::Interface;

use super::address;
use super::build::Reader;
use super::checked::Wan;
use super::fallback::Fallbacks;
use super::gossip::{allowed, own_address};

/// Reads them. Mistakes go to the reader.
pub(super) fn config(reader: &mut Reader<'_>, host: &[Interface]) -> Wan {
    let join = [reader.document.list("start_join_wan"), reader.document.list("retry_join_wan")].concat();
    for line in join.iter().filter(|address| address.trim_start().starts_with(invitation::PREFIX)) {
        if let Err(mistake) = Invitation::parse(line) {
            reader.mistakes.push(format!("retry_join_wan: {mistake}"));
        }
    }
    Wan {
        bind: own_address(reader, host, "serf_wan"),
        advertise: advertise(reader, host),
        join,
        allowed: allowed(reader, "serf_wan_allowed_cidrs").unwrap_or_else(|error| {
            reader.mistakes.push(error.to_string());
            Vec::new()
        }),
        retry_interval: reader.duration("retry_interval_wan", 30 * duration::SECOND),
        replicate: replicate(reader),
    }
}

/// The `replicate` blocks.
fn replicate(reader: &mut Reader<'_>) -> Vec<Rule> {
    let mut rules = Vec::new();
    for (place, written) in reader.document.definitions("replicate").into_iter().enumerate() {
        match serde_json::from_value(written) {
            Ok(rule) => rules.push(rule),
            Err(error) => reader.mistakes.push(format!("replicate[{place}]: {error}")),
        }
    }
    let datacenter = reader.document.text("datacenter").unwrap_or("dc1");
    if let Err(mistake) = check(&rules, datacenter) {
        reader.mistakes.push(mistake);
    }
    rules
}

/// What others are told, which may be the address of a router. An expression that finds nothing without a network is left out.
fn advertise(reader: &mut Reader<'_>, host: &[Interface]) -> Option<IpAddr> {
    let keys = ["advertise_addr_wan", "advertise_addr_wan_ipv4", "advertise_addr_wan_ipv6"];
    let written = keys.iter().find_map(|key| Some((*key, reader.document.text(key).filter(|text| !text.is_empty())?)));
    let (key, text) = written.filter(|(key, text)| !Fallbacks::on(host).finds_nothing(key, text))?;
    let found = address::single(key, text, host);
    found.map_err(|error| reader.mistakes.push(error.to_string().trim_end().to_owned())).ok()
}
