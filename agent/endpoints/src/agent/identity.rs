//! `/v1/agent/self` and `version`: the agent's identity, configuration and statistics.

use std::collections::BTreeMap;

use agent_core::API_VERSION;
use agent_gossip::Stats as PoolStats;
use agent_http::message::authorize::Access;
use agent_http::message::{ApiError, Request, Response};
use agent_node_rules::health::spec::CheckKind;
use agent_raft::Consensus;
use agent_raft::consensus::Server;
use serde::Serialize;
use serde_json::{Value, json};

use crate::routes::{Route, route};
use crate::view::{CoordinateView, MemberView};
use crate::{AgentIdentity, Api, ReloadableSettings};

/// Lictor's own version. For feature detection, clients use [`API_VERSION`] instead.
const LICTOR_VERSION: &str = env!("CARGO_PKG_VERSION");

pub(crate) const ROUTES: &[Route] = &[
    route!(here GET "/v1/agent/self" => show_agent_self).with_agent_permission(Access::Read),
    route!(here GET "/v1/agent/version" => version).allow_without_token(),
];

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ConfigView<'a> {
    datacenter: &'a str,
    primary_datacenter: &'a str,
    node_name: &'a str,
    #[serde(rename = "NodeID")]
    node_id: &'a str,
    revision: &'static str,
    server: bool,
    version: &'static str,
    lictor_version: &'static str,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct AgentSelfView<'a> {
    config: ConfigView<'a>,
    debug_config: Value,
    coord: CoordinateView,
    member: MemberView,
    stats: BTreeMap<&'static str, BTreeMap<&'static str, String>>,
    meta: &'a BTreeMap<String, String>,
}

async fn show_agent_self(api: &Api, request: &Request) -> Result<Response, ApiError> {
    let identity = &api.identity;
    let adjustable = api.adjustable.load_full();
    let (me, place, pool) = api.gossip.inspect(|pool| (pool.me(), pool.coordinate().clone(), pool.stats())).await?;
    let view = AgentSelfView {
        config: ConfigView {
            datacenter: &identity.datacenter,
            primary_datacenter: primary_datacenter(api),
            node_name: &identity.node_name,
            node_id: &identity.node_id,
            revision: "",
            server: identity.server,
            version: API_VERSION,
            lictor_version: LICTOR_VERSION,
        },
        debug_config: debug_config(api, &adjustable),
        coord: CoordinateView::new(&place),
        member: MemberView::new(&me),
        stats: stats(api, &pool),
        meta: &adjustable.meta,
    };
    Ok(Response::json(request, api.limits.pretty, &view))
}

fn primary_datacenter(api: &Api) -> &str {
    match api.access.settings.primary.as_str() {
        "" => &api.identity.datacenter,
        primary => primary,
    }
}

/// Returns the gossip address in Consul's format.
fn serf_address(identity: &AgentIdentity) -> String {
    let AgentIdentity { address, serf_port, .. } = identity;
    if address.contains(':') {
        format!("tcp://[{address}]:{serf_port}")
    } else {
        format!("tcp://{address}:{serf_port}")
    }
}

/// The part of Consul's runtime configuration that clients are known to read.
fn debug_config(api: &Api, adjustable: &ReloadableSettings) -> Value {
    let identity = &api.identity;
    let mut config = json!({
        "ACLsEnabled": api.access.settings.enabled,
        "AdvertiseAddrLAN": identity.address,
        "Bootstrap": identity.bootstrap,
        "ConnectEnabled": !api.limits.mesh.connect_disabled,
        "Datacenter": identity.datacenter,
        "DNSDomain": format!("{}.", identity.domain),
        "DisableCoordinates": false,
        "GRPCAddrs": [],
        "GRPCPort": -1,
        "GRPCTLSAddrs": [],
        "GRPCTLSPort": -1,
        "HTTPMaxConnsPerClient": adjustable.connections_per_client_max,
        "KVMaxValueSize": api.limits.kv_value_bytes_max,
        "MemoryLimit": api.limits.memory_bytes_max,
        "NodeID": identity.node_id,
        "NodeMeta": adjustable.meta,
        "NodeName": identity.node_name,
        "PrimaryDatacenter": primary_datacenter(api),
        "Revision": "",
        "SerfAdvertiseAddrLAN": serf_address(identity),
        "SerfPortLAN": identity.serf_port,
        "ServerMode": identity.server,
        "ServerPort": identity.rpc_port,
        "TxnMaxReqLen": api.limits.txn_bytes_max,
        "Version": API_VERSION,
        "VersionPrerelease": "",
    });
    if let Some(members) = config.as_object_mut() {
        members.extend(identity.shown.clone());
    }
    for (field, prefixes) in ["AllowedPrefixes", "BlockedPrefixes"].into_iter().zip(&adjustable.metric_prefixes) {
        config["Telemetry"][field] = json!(prefixes);
    }
    config
}

/// Returns the statistics that `lictor info` prints, as strings organized by group.
fn stats(api: &Api, pool: &PoolStats) -> BTreeMap<&'static str, BTreeMap<&'static str, String>> {
    let build = [("prerelease", String::new()), ("revision", String::new()), ("version", API_VERSION.to_owned())];
    let mut stats = BTreeMap::from([
        ("agent", agent_stats(api)),
        ("build", BTreeMap::from(build)),
        ("consul", consul_stats(api)),
        ("runtime", runtime_stats()),
        ("serf_lan", pool_stats(pool)),
    ]);
    if let Api::Server(server) = api {
        stats.insert("raft", raft_stats(&server.consensus));
    }
    stats
}

fn agent_stats(api: &Api) -> BTreeMap<&'static str, String> {
    let view = api.local.view();
    let of = |wanted: fn(&CheckKind) -> bool| view.checks.values().filter(|local| wanted(&local.spec.kind)).count();
    BTreeMap::from([
        ("check_monitors", of(|kind| matches!(kind, CheckKind::Script { .. })).to_string()),
        ("check_ttls", of(|kind| matches!(kind, CheckKind::Ttl { .. })).to_string()),
        ("checks", view.checks.len().to_string()),
        ("services", view.services.len().to_string()),
    ])
}

fn consul_stats(api: &Api) -> BTreeMap<&'static str, String> {
    let mut stats = BTreeMap::from([
        ("acl", if api.access.settings.enabled { "enabled" } else { "disabled" }.to_owned()),
        ("server", api.identity.server.to_string()),
    ]);
    match api {
        Api::Server(server) => {
            let leader = server.consensus.known_leader();
            let leads = leader.as_ref().is_some_and(|leader| leader.id == api.identity.node_id);
            stats.insert("bootstrap", api.identity.bootstrap.to_string());
            stats.insert("known_datacenters", (1 + server.wan.trusted_datacenters().len()).to_string());
            stats.insert("leader", leads.to_string());
            stats.insert("leader_addr", leader.map(|leader| leader.address.to_string()).unwrap_or_default());
        }
        Api::Client(client) => {
            stats.insert("known_servers", client.servers.count().to_string());
        }
    }
    stats
}

fn raft_stats(consensus: &Consensus) -> BTreeMap<&'static str, String> {
    let figures = consensus.stats();
    let servers = consensus.servers();
    let state = match (consensus.has_leader(), consensus.leadership().is_self) {
        (true, true) => "Leader",
        (true, false) => "Follower",
        (false, _) => "Candidate",
    };
    let suffrage = |server: &Server| if server.voter { "Voter" } else { "Nonvoter" };
    let shown: Vec<String> = servers
        .iter()
        .map(|server| format!("{{Suffrage:{} ID:{} Address:{}}}", suffrage(server), server.id, server.address))
        .collect();
    BTreeMap::from([
        ("applied_index", figures.applied_index.to_string()),
        ("commit_index", figures.commit_index.to_string()),
        ("fsm_pending", "0".to_owned()),
        ("last_contact", "0".to_owned()),
        ("last_log_index", figures.last_log_index.to_string()),
        ("last_log_term", figures.term.to_string()),
        ("last_snapshot_index", figures.snapshot_index.to_string()),
        ("latest_configuration", format!("[{}]", shown.join(" "))),
        ("latest_configuration_index", "0".to_owned()),
        ("num_peers", servers.len().saturating_sub(1).to_string()),
        ("protocol_version", "3".to_owned()),
        ("protocol_version_max", "3".to_owned()),
        ("protocol_version_min", "0".to_owned()),
        ("snapshot_version_max", "1".to_owned()),
        ("snapshot_version_min", "0".to_owned()),
        ("state", state.to_owned()),
        ("term", figures.term.to_string()),
    ])
}

fn pool_stats(pool: &PoolStats) -> BTreeMap<&'static str, String> {
    let PoolStats {
        members,
        failed,
        left,
        health_score,
        member_time,
        event_time,
        query_time,
        intent_queue,
        event_queue,
        query_queue,
        encrypted,
        coordinate_resets,
    } = *pool;
    BTreeMap::from([
        ("coordinate_resets", coordinate_resets.to_string()),
        ("encrypted", encrypted.to_string()),
        ("event_queue", event_queue.to_string()),
        ("event_time", event_time.to_string()),
        ("failed", failed.to_string()),
        ("health_score", health_score.to_string()),
        ("intent_queue", intent_queue.to_string()),
        ("left", left.to_string()),
        ("member_time", member_time.to_string()),
        ("members", members.to_string()),
        ("query_queue", query_queue.to_string()),
        ("query_time", query_time.to_string()),
    ])
}

fn runtime_stats() -> BTreeMap<&'static str, String> {
    // Use Go's architecture names, which clients expect.
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let cpus = std::thread::available_parallelism().map_or(1, usize::from).to_string();
    BTreeMap::from([
        ("arch", arch.to_owned()),
        ("cpu_count", cpus.clone()),
        ("max_procs", cpus),
        ("os", std::env::consts::OS.to_owned()),
        ("version", format!("lictor {LICTOR_VERSION}")),
    ])
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct VersionView {
    #[serde(rename = "SHA")]
    sha: &'static str,
    human_version: &'static str,
    #[serde(rename = "FIPS")]
    fips: &'static str,
    lictor_version: &'static str,
}

async fn version(api: &Api, request: &Request) -> Result<Response, ApiError> {
    let view = VersionView { sha: "", human_version: API_VERSION, fips: "", lictor_version: LICTOR_VERSION };
    Ok(Response::json(request, api.limits.pretty, &view))
}
