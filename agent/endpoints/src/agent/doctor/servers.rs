//! Probes the servers of this datacenter: their RPC port, view of Raft, clock and gossip port.
//!
//! The targets come from gossip and Raft, never from the request.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::gossip::roster;
use agent_cluster::rpc::{HttpHead, RequestHead};
use agent_core::leader::reconcile::GossipPresence;
use agent_fleet_records::invitation::SiteInvitationRecords;
use agent_gossip::Status;
use agent_http::message::{ApiError, Request, Response};
use agent_monitor_rules::doctor::{HubAddresses, ServerDuties, ServerProbeResult, ServerStatus};
use agent_runtime::silence::timeout;
use agent_tls::HostPort;
use bytes::Bytes;
use futures_util::future::join_all;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};

use crate::{Api, ServerApi};

/// The silence that ends a probe. All probes run concurrently.
const SERVER_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum number of servers that one request probes.
const PROBED_SERVERS_MAX: usize = 32;

/// The response of `/v1/status/server`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ServerStatusView {
    has_leader: bool,
    is_site: bool,
    is_import_pending: bool,
    voters: Vec<SocketAddr>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    unhealthy: BTreeMap<SocketAddr, String>,
    time_ms: u64,
    duties: ServerDuties,
}

impl ServerStatusView {
    fn from_server(server: &ServerApi) -> ServerStatusView {
        ServerStatusView {
            has_leader: server.consensus.known_leader().is_some(),
            is_site: !server.fleet.hubs().is_empty(),
            is_import_pending: server.store.is_import_pending(),
            voters: server.consensus.servers().iter().filter(|peer| peer.voter).map(|peer| peer.address).collect(),
            unhealthy: server.server_health.lasting_faults().iter().map(|(at, why)| (*at, why.to_string())).collect(),
            time_ms: server.env.clock.wall_ms(),
            duties: ServerDuties {
                backups: server.backup.load().is_some(),
                remote_write: server.fleet.settings().remote_write.is_some(),
                extra_tcp_port: server.fleet.settings().extra_tcp_port.is_some(),
                has_failing_notifier: server.notifiers.has_failure(),
            },
        }
    }

    fn into_status(self, clock_offset_ms: RangeInclusive<i64>) -> ServerStatus {
        let ServerStatusView { has_leader, is_site, is_import_pending, voters, unhealthy, duties, time_ms: _ } = self;
        ServerStatus { has_leader, is_site, is_import_pending, voters, unhealthy, duties, clock_offset_ms }
    }
}

/// Serves `/v1/status/server`. Like the other status routes, it needs no token, so that an agent with an unusable token
/// can be diagnosed.
pub(super) async fn show_server_status(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    Ok(Response::json(request, api.limits.pretty, &ServerStatusView::from_server(api)))
}

/// The facts that need the network.
#[derive(Clone, Default)]
pub(super) struct ServerProbes {
    pub servers: Vec<ServerProbeResult>,
    /// See [`servers_with_unreachable_gossip`].
    pub tcp_blocked: Vec<String>,
    pub hub_addresses: Option<HubAddresses>,
}

impl ServerProbes {
    pub async fn run(api: &Api) -> ServerProbes {
        let (servers, tcp_blocked, hub_addresses) =
            tokio::join!(probe_rpc(api), servers_with_unreachable_gossip(api), resolve_hub_addresses(api));
        ServerProbes { servers, tcp_blocked, hub_addresses }
    }
}

/// What this agent knows about the servers without asking them. While it stays the same, so do the results of probes.
#[derive(PartialEq)]
pub(super) struct ServerFingerprint {
    /// The name, status and incarnation of each server.
    members: Vec<(Arc<str>, Status, u64)>,
    /// On a server, whether it has a leader and waits for an import, the voters, and the unhealthy servers.
    raft: Option<(bool, bool, Vec<SocketAddr>, Vec<SocketAddr>)>,
}

impl ServerFingerprint {
    pub fn of(api: &Api) -> ServerFingerprint {
        let roster = api.gossip.roster();
        let servers = roster.members.iter().filter(|member| member.profile.tags.get("role") == Some("consul"));
        let raft = match api {
            Api::Server(server) => Some(ServerStatusView::from_server(server)),
            Api::Client(_) => None,
        };
        ServerFingerprint {
            members: servers.map(|it| (Arc::clone(&it.profile.name), it.status, it.incarnation)).collect(),
            raft: raft.map(|it| (it.has_leader, it.is_import_pending, it.voters, it.unhealthy.into_keys().collect())),
        }
    }
}

/// Requests the status of every server that is alive, failed or a Raft peer.
async fn probe_rpc(api: &Api) -> Vec<ServerProbeResult> {
    let own_id = &api.identity.node_id;
    let known = roster::servers_in_datacenter(&api.gossip.roster(), &api.identity.datacenter)
        .into_iter()
        .map(|found| found.server);
    let mut probes = Vec::new();
    let mut others = BTreeSet::new();
    for server in known {
        if let (Api::Server(own), true) = (api, server.id == *own_id) {
            let status = Ok(ServerStatusView::from_server(own).into_status(0..=0));
            probes.push(ServerProbeResult { address: server.address, is_self: true, status });
            others.extend(own.consensus.servers().iter().filter(|peer| peer.id != *own_id).map(|peer| peer.address));
        } else if matches!(server.presence, GossipPresence::Alive | GossipPresence::Failed) {
            others.insert(server.address);
        }
    }
    probes.extend(join_all(others.into_iter().take(PROBED_SERVERS_MAX).map(|address| probe(api, address))).await);
    probes
}

async fn probe(api: &Api, address: SocketAddr) -> ServerProbeResult {
    let status = timeout(SERVER_PROBE_TIMEOUT, request_status(api, address)).await;
    ServerProbeResult { address, is_self: false, status: status.unwrap_or_else(|_| Err("timed out".to_owned())) }
}

async fn request_status(api: &Api, address: SocketAddr) -> Result<ServerStatus, String> {
    let pool = match api {
        Api::Server(server) => &server.servers,
        Api::Client(client) => &client.servers.pool,
    };
    let agent = &api.identity.node_name;
    let head = HttpHead { method: "GET", uri: "/v1/status/server".into(), token: "", agent, peer: None };
    let sent_ms = api.env.clock.wall_ms();
    let response =
        pool.forward_http(address, &RequestHead::Http(head), Bytes::new()).await.map_err(|error| error.to_string())?;
    if response.status != StatusCode::OK {
        return Err(format!("unexpected response code {}", response.status));
    }
    let view: ServerStatusView =
        serde_json::from_slice(response.body_bytes()).map_err(|error| format!("invalid response: {error}"))?;
    let [least, most] =
        [api.env.clock.wall_ms(), sent_ms].map(|own_ms| view.time_ms.wrapping_sub(own_ms).cast_signed());
    Ok(view.into_status(least..=most))
}

/// Returns the names of the live servers whose feature level is below the datacenter's level. The list is empty on a
/// client agent, because only servers know the datacenter's level.
pub(super) fn servers_below_feature_level(api: &Api) -> Vec<String> {
    let Api::Server(own) = api else { return Vec::new() };
    let level = own.levels.current_level();
    let known = roster::servers_in_datacenter(&api.gossip.roster(), &api.identity.datacenter);
    let outdated =
        known.into_iter().filter(|found| found.server.presence == GossipPresence::Alive && found.level < level);
    outdated.map(|found| found.server.name).collect()
}

/// The names of the other live servers whose gossip port accepts no TCP connection.
async fn servers_with_unreachable_gossip(api: &Api) -> Vec<String> {
    let roster = api.gossip.roster();
    let mut probes = Vec::new();
    for member in &roster.members {
        let name = &*member.profile.name;
        let address = member.profile.address;
        let is_live_server = member.status == Status::Alive && member.profile.tags.get("role") == Some("consul");
        if is_live_server && name != api.identity.node_name && probes.len() < PROBED_SERVERS_MAX {
            probes.push(async move {
                let is_open =
                    matches!(timeout(SERVER_PROBE_TIMEOUT, api.env.network.connect(address)).await, Ok(Ok(_)));
                (!is_open).then(|| name.to_owned())
            });
        }
    }
    join_all(probes).await.into_iter().flatten().collect()
}

/// Resolves the addresses that sites dial.
async fn resolve_hub_addresses(api: &Api) -> Option<HubAddresses> {
    let Api::Server(own) = api else { return None };
    let dialed = &own.fleet.settings().addresses;
    let servers = own.consensus.servers();
    if dialed.is_empty() || servers.len() < 2 {
        return None;
    }
    let lookups = dialed.iter().map(|text| async move {
        let address = HostPort::parse(text, agent_wan_rules::dialing::PORT)?;
        timeout(SERVER_PROBE_TIMEOUT, api.env.network.look_up(&address.host.to_str(), address.port)).await.ok()?.ok()
    });
    let resolved = join_all(lookups).await.into_iter().flatten().flatten().map(|address| address.ip()).collect();
    let suffix = format!(".{}", api.identity.datacenter);
    let on_wan = own
        .wan
        .members()
        .into_iter()
        .filter_map(|(member, _)| Some((member.address.ip(), member.name.strip_suffix(&suffix)?.to_owned())));
    Some(HubAddresses {
        resolved,
        owners: on_wan.chain(servers.into_iter().map(|server| (server.address.ip(), server.node))).collect(),
    })
}

/// See [`agent_monitor_rules::doctor::FederationFacts::early_invitations`].
pub(super) fn early_invitations(api: &ServerApi) -> Vec<String> {
    if !api.fleet.settings().addresses.is_empty() {
        return Vec::new();
    }
    let state = api.store.snapshot();
    let tomorrow_ms = api.env.clock.wall_ms() + 24 * 3_600_000;
    let joined: Vec<_> =
        api.consensus.servers().iter().filter_map(|server| state.node_record_index(&server.node)).collect();
    let is_early = |id: &str| {
        state.site_invitation_index(id).is_some_and(|created| {
            joined.iter().filter(|index| **index <= created).count() < 2 && joined.iter().any(|index| *index > created)
        })
    };
    let usable = state.site_invitations().filter(|(_, it)| it.used < it.uses && it.until_ms > tomorrow_ms);
    usable.filter(|(id, _)| is_early(id)).map(|(id, _)| id.to_owned()).collect()
}
