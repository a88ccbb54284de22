//! Verifies service lookups, over HTTP on all agents and over DNS on the servers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use agent_core::state::tables::Status;
use serde_json::Value;

use super::WeekSimulation;
use super::host::{HTTP_PORT, Host};
use super::ledger::{Workload, request_ok};
use super::services::port;

/// The timeout for all queries to complete or fail.
const QUERY_TIMEOUT: Duration = Duration::from_secs(100);

/// The addresses of a service's healthy instances.
type Instances = BTreeSet<SocketAddr>;

impl WeekSimulation {
    /// Queries every reachable agent for every service, and writes a key through one of those agents.
    ///
    /// # Errors
    /// An agent does not respond, or its response is wrong.
    pub(super) fn verify_all_agents(&mut self) -> Result<(), String> {
        let services = self.healthy_instances();
        let there: Vec<&Host> = self.hosts.iter().filter(|host| host.is_reachable()).collect();
        for life in there.iter().filter(|host| host.is_server).filter_map(|host| host.life.as_ref()) {
            for (name, instances) in &services {
                let answer = life.ask_dns(&encode_dns_query(name)).ok_or("DNS: a server does not answer")?;
                let told = parse_dns_addresses(&answer);
                let expected = instances.iter().map(SocketAddr::ip).collect();
                if told != expected {
                    return Err(format!("DNS: {name} is at {told:?}, but should be at {expected:?}"));
                }
            }
        }
        let agents: Vec<(String, SocketAddr)> =
            there.iter().map(|host| (host.name.clone(), SocketAddr::new(host.ip(), HTTP_PORT))).collect();
        let asking = self.people.spawn(verify_over_http(self.users.clone(), agents, services));
        if !self.run_until(QUERY_TIMEOUT, |_| asking.is_finished()) {
            return Err("HTTP: answers take too long".to_owned());
        }
        self.people.block_on(asking).expect("users do not panic")
    }

    /// Returns the healthy instances of each service.
    fn healthy_instances(&self) -> BTreeMap<&'static str, Instances> {
        let mut services: BTreeMap<_, Instances> = BTreeMap::new();
        for host in &self.hosts {
            for (name, status) in host.services.all() {
                let instances = services.entry(name).or_default();
                if host.is_reachable() && status == Status::Passing {
                    instances.insert(SocketAddr::new(host.ip(), port(name)));
                }
            }
        }
        services
    }
}

async fn verify_over_http(
    users: Workload,
    agents: Vec<(String, SocketAddr)>,
    services: BTreeMap<&'static str, Instances>,
) -> Result<(), String> {
    for (agent, at) in &agents {
        let mut client = users.client("looker", *at);
        for (name, expected) in &services {
            let path = format!("/v1/health/service/{name}?passing");
            let answer = request_ok(&mut client, "GET", &path, String::new()).await;
            let answer = answer.ok_or_else(|| format!("HTTP: {agent} does not answer {path}"))?;
            let found = parse_instances(&serde_json::from_slice(&answer).unwrap_or_default());
            if found != *expected {
                return Err(format!("HTTP: {agent} says {name} is at {found:?}, but it is at {expected:?}"));
            }
        }
    }
    let (agent, at) = users.pick_random(&agents);
    let written = request_ok(&mut users.client("looker", *at), "PUT", "/v1/kv/looked", String::new()).await;
    written.map(drop).ok_or_else(|| format!("HTTP: {agent} takes no write"))
}

fn parse_instances(answer: &Value) -> Instances {
    let entries = answer.as_array().map(Vec::as_slice).unwrap_or_default();
    let address = |entry: &Value| {
        let port = u16::try_from(entry["Service"]["Port"].as_u64()?).ok()?;
        Some(SocketAddr::new(entry["Node"]["Address"].as_str()?.parse().ok()?, port))
    };
    entries.iter().filter_map(address).collect()
}

/// Builds a DNS query for a service's A records.
fn encode_dns_query(service: &str) -> Vec<u8> {
    let mut packet = b"\x00\x01\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00".to_vec();
    for label in [service, "service", "consul", ""] {
        packet.push(u8::try_from(label.len()).expect("short labels"));
        packet.extend(label.bytes());
    }
    packet.extend(b"\x00\x01\x00\x01");
    packet
}

/// Returns the addresses in a DNS answer.
fn parse_dns_addresses(answer: &[u8]) -> BTreeSet<IpAddr> {
    let records = answer.get(6..8).map_or(0, |count| usize::from(u16::from_be_bytes([count[0], count[1]])));
    // Skip the question: name, type and class.
    let mut rest = skip_dns_name(answer.get(12..).unwrap_or_default()).get(4..).unwrap_or_default();
    let mut found = BTreeSet::new();
    for _ in 0..records {
        // The 10 bytes after the name are the type, class, TTL and data length.
        let Some((head, data)) = skip_dns_name(rest).split_at_checked(10) else { break };
        let (data, after) = data.split_at(data.len().min(usize::from(u16::from_be_bytes([head[8], head[9]]))));
        found.extend(<[u8; 4]>::try_from(data).map(IpAddr::from));
        rest = after;
    }
    found
}

/// Skips a DNS name, which ends with an empty label or a pointer.
fn skip_dns_name(bytes: &[u8]) -> &[u8] {
    match bytes {
        [] | [0] => &[],
        [0, rest @ ..] => rest,
        [0xc0..=0xff, _, rest @ ..] => rest,
        [length, rest @ ..] => skip_dns_name(rest.get(usize::from(*length)..).unwrap_or_default()),
    }
}
