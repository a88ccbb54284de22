//! `/v1/operator/autopilot`: autopilot configuration and server health.

mod body;

use agent_cluster::gossip::roster;
use agent_compat::duration;
use agent_compat::go::parse_uint;
use agent_core::leader::autopilot::{Report, ServerReport, servers_managed_by_leader};
use agent_core::state::tables::AutopilotConfig;
use agent_core::state::{Command, Reply};
use agent_core::{API_VERSION, Instant};
use agent_gossip::Member;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use agent_raft::Follower;
use hyper::StatusCode;
use serde::Serialize;
use serde_json::{Map, json};

use super::ServerApi;
use super::read::{Consistency, ReadOptions, barrier};
use super::routes::{Route, ServingLocation, route};

pub(super) const ROUTES: &[Route] = &[
    route!(GET "/v1/operator/autopilot/configuration" => get_autopilot_configuration)
        .with_permission(Access::Read, Resource::Operator),
    route!(PUT "/v1/operator/autopilot/configuration" => set_autopilot_configuration)
        .with_permission(Access::Write, Resource::Operator),
    route!(GET "/v1/operator/autopilot/health" => get_server_health)
        .with_permission(Access::Read, Resource::Operator)
        .with_serving_location(ServingLocation::Leader),
    route!(GET "/v1/operator/autopilot/state" => get_autopilot_state)
        .with_permission(Access::Read, Resource::Operator)
        .with_serving_location(ServingLocation::Leader),
];

/// The autopilot configuration in Consul's format.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ConfigView<'a> {
    cleanup_dead_servers: bool,
    last_contact_threshold: String,
    max_trailing_logs: u64,
    min_quorum: u64,
    server_stabilization_time: String,
    redundancy_zone_tag: &'a str,
    disable_upgrade_migration: bool,
    upgrade_version_tag: &'a str,
    create_index: u64,
    modify_index: u64,
}

impl<'a> ConfigView<'a> {
    fn new(config: &'a AutopilotConfig) -> Self {
        ConfigView {
            cleanup_dead_servers: config.cleanup_dead_servers,
            last_contact_threshold: duration::format(config.last_contact_threshold_ns),
            max_trailing_logs: config.max_trailing_logs,
            min_quorum: config.min_quorum,
            server_stabilization_time: duration::format(config.server_stabilization_time_ns),
            redundancy_zone_tag: &config.redundancy_zone_tag,
            disable_upgrade_migration: config.disable_upgrade_migration,
            upgrade_version_tag: &config.upgrade_version_tag,
            create_index: config.create_index,
            modify_index: config.modify_index,
        }
    }
}

async fn get_autopilot_configuration(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    barrier(api, options.consistency).await?;
    let state = api.store.snapshot();
    Ok(Response::json(request, api.limits.pretty, &ConfigView::new(api.server_health.config(&state))))
}

/// Replaces all settings. Omitted fields become zero, as in Consul.
async fn set_autopilot_configuration(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let config = body::decode(&request.body)
        .map_err(|reason| ApiError::bad_request(format!("Bad request: Error parsing autopilot config: {reason}")))?;
    let cas = request.parameter("cas").map(parse_uint).transpose();
    let cas = cas.map_err(|reason| ApiError::bad_request(format!("Bad request: Error parsing cas value: {reason}")))?;
    let applied = api.write(Command::Autopilot { config: Box::new(config), cas }).await?;
    let written = !matches!(applied.reply, Reply::Bool(false));
    Ok(Response::json(request, api.limits.pretty, &written))
}

/// Server health in Consul's format.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct HealthView {
    healthy: bool,
    failure_tolerance: usize,
    servers: Vec<ServerView>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServerView {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    address: String,
    serf_status: &'static str,
    version: String,
    leader: bool,
    last_contact: String,
    last_term: u64,
    last_index: u64,
    healthy: bool,
    voter: bool,
    stable_since: String,
    /// Why the server is unhealthy. Consul has no such field.
    #[serde(skip_serializing_if = "Option::is_none")]
    cause: Option<String>,
}

/// Returns server health, with status 429 unless all servers are healthy. Served by the leader, because only the leader
/// is in contact with every server.
async fn get_server_health(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    barrier(api, Consistency::Default).await?;
    let view = health_view(api);
    let mut response = Response::json(request, api.limits.pretty, &view);
    if !view.healthy {
        response.status = StatusCode::TOO_MANY_REQUESTS;
    }
    Ok(response)
}

/// Returns server health in the format that newer clients use, keyed by server ID.
async fn get_autopilot_state(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    barrier(api, Consistency::Default).await?;
    let HealthView { healthy, failure_tolerance, servers } = health_view(api);
    let ids = |wanted: fn(&ServerView) -> bool| -> Vec<&str> {
        servers.iter().filter(|server| wanted(server)).map(|server| &*server.id).collect()
    };
    let server = |server: &ServerView| {
        let voter = if server.voter { "voter" } else { "non-voter" };
        let state = json!({
            "ID": server.id,
            "Name": server.name,
            "Address": server.address,
            "NodeStatus": server.serf_status,
            "Version": server.version,
            "LastContact": server.last_contact,
            "LastTerm": server.last_term,
            "LastIndex": server.last_index,
            "Healthy": server.healthy,
            "StableSince": server.stable_since,
            "ReadReplica": false,
            "Status": if server.leader { "leader" } else { voter },
            "Meta": {},
            // `NodeType` is the server's intended role, which is always voter. `Status` above is its current role.
            "NodeType": "voter",
        });
        (server.id.clone(), state)
    };
    let state = json!({
        "Healthy": healthy,
        "FailureTolerance": failure_tolerance,
        "OptimisticFailureTolerance": failure_tolerance,
        "Servers": servers.iter().map(server).collect::<Map<_, _>>(),
        "Leader": ids(|server| server.leader).first(),
        "Voters": ids(|server| server.voter),
    });
    Ok(Response::json(request, api.limits.pretty, &state))
}

/// Returns this server's view of server health, which is meaningful only on the leader.
pub(super) fn local_health_report(api: &ServerApi) -> Report {
    let roster = api.gossip.roster();
    let candidates = roster::servers_in_datacenter(&roster, &api.identity.datacenter);
    let known = servers_managed_by_leader(api.consensus.cluster_id(), api.levels.current_level(), &candidates);
    api.server_health.build_health_report(
        api.env.now(),
        &api.store.snapshot(),
        &api.consensus,
        &api.identity.node_id,
        &known,
    )
}

/// Combines the health report with gossip and Raft details.
fn health_view(api: &ServerApi) -> HealthView {
    let Report { healthy, failure_tolerance, servers } = local_health_report(api);
    let roster = api.gossip.roster();
    let now = api.env.now();
    let own_id = &api.identity.node_id;
    let followers = api.consensus.followers();
    let named = api.consensus.servers();
    let view = |server: ServerReport| {
        let id = &server.peer.id;
        let member = roster.members.iter().find(|member| member.profile.id.to_string() == *id);
        let follower = followers.iter().find(|follower| follower.server.id == *id);
        let name = named.iter().find(|server| server.id == *id).map(|server| server.node.clone());
        let since = format_stable_since(api, now, server.since);
        ServerView::new(server, name.unwrap_or_default(), member, follower, own_id, since)
            .with_leader_log_position(&api.consensus.stats())
    };
    HealthView { healthy, failure_tolerance, servers: servers.into_iter().map(view).collect() }
}

impl ServerView {
    fn new(
        server: ServerReport,
        name: String,
        member: Option<&Member>,
        follower: Option<&Follower>,
        own_id: &str,
        stable_since: String,
    ) -> Self {
        let silence = server.peer.silence.unwrap_or_default();
        ServerView {
            leader: server.peer.id == own_id,
            name,
            address: server.peer.address.to_string(),
            serf_status: member.map_or("none", |member| member.status.as_str()),
            version: member.map_or_else(String::new, member_version),
            last_contact: duration::format(i64::try_from(silence.as_nanos()).unwrap_or(i64::MAX)),
            last_term: follower.map_or(0, |follower| follower.last_log_term),
            last_index: follower.map_or(0, |follower| follower.last_log_index),
            healthy: server.healthy,
            voter: server.peer.voter,
            stable_since,
            cause: server.cause.map(|cause| match &server.peer.link.error {
                Some(error) => format!("{cause}: {error}"),
                None => cause.to_string(),
            }),
            id: server.peer.id,
        }
    }

    /// Fills in the leader's last term and index from the leader's own Raft statistics, because Raft's replication
    /// progress covers only followers.
    fn with_leader_log_position(self, stats: &agent_raft::Stats) -> Self {
        match self.leader {
            // A new leader first appends an entry, so its last log term is the current term.
            true => ServerView { last_term: stats.term, last_index: stats.last_log_index, ..self },
            false => self,
        }
    }
}

/// Returns the version from a member's `build` tag, which looks like `1.8.7:abcdef`.
fn member_version(member: &Member) -> String {
    let build = member.profile.tags.get("build").unwrap_or(API_VERSION);
    build.split(':').next().unwrap_or_default().to_owned()
}

/// Formats a monotonic instant as wall-clock time, in whole seconds.
fn format_stable_since(api: &ServerApi, now: Instant, since: Instant) -> String {
    let ago_ms = u64::try_from(now.saturating_since(since).as_millis()).unwrap_or(u64::MAX);
    let at_ms = i64::try_from(api.env.clock.wall_ms().saturating_sub(ago_ms)).unwrap_or(i64::MAX);
    let at = jiff::Timestamp::from_millisecond(at_ms).unwrap_or(jiff::Timestamp::UNIX_EPOCH);
    at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use hyper::Method;
    use hyper::header::HeaderMap;

    use super::*;
    use crate::respond_by_value;
    use crate::tests::api_with_catalog_sync;

    async fn get_from_single_server(path: &str) -> Response {
        let request = Request::new(Method::GET, &path.parse().unwrap(), &HeaderMap::new(), Bytes::new(), None).unwrap();
        let api = api_with_catalog_sync().await;
        respond_by_value(&api, request).await
    }

    #[tokio::test]
    async fn the_autopilot_state_includes_the_leader_among_the_voters() {
        let response = get_from_single_server("/v1/operator/autopilot/state").await;
        let state: serde_json::Value = serde_json::from_slice(response.body_bytes()).unwrap();
        let id = "40e4a748-2192-161a-0510-9bf59fe950b5";
        assert_eq!((&state["Leader"], &state["Voters"]), (&json!(id), &json!([id])));
        let server = &state["Servers"][id];
        assert_eq!((&server["Status"], &server["NodeType"]), (&json!("leader"), &json!("voter")), "{state}");
        assert_eq!((&state["Healthy"], &server["Healthy"]), (&json!(true), &json!(true)), "{state}");
    }

    /// The expected body is written out here instead of being taken from a recorded Consul response. Consul's response
    /// lists no servers during its first 2 s.
    #[tokio::test]
    async fn a_single_server_is_healthy_with_zero_failure_tolerance() {
        let response = get_from_single_server("/v1/operator/autopilot/health").await;

        let body = String::from_utf8(response.body_bytes().to_vec()).unwrap();
        let (body, since) = body.split_once(r#","StableSince":""#).unwrap();
        let expected = concat!(
            r#"{"Healthy":true,"FailureTolerance":0,"Servers":[{"ID":"40e4a748-2192-161a-0510-9bf59fe950b5","Name":"n1","#,
            r#""Address":"127.0.0.1:8300","SerfStatus":"alive","Version":"1.8.7","Leader":true,"LastContact":"0s","#,
        );
        assert_eq!(response.status, StatusCode::OK);
        assert!(body.starts_with(expected) && body.ends_with(r#""Healthy":true,"Voter":true"#), "{body}");
        assert_eq!(since.len(), r#"2026-11-21T09:24:24Z"}]}"#.len(), "{since}");
    }
}
