//! `/v1/site/NAME/agent/logs` and `doctor`: a site's leader collects the diagnostics of its nodes for the hub.
//!
//! Client agents accept no connections, so each node that sets `fleet.allow_diagnostics` keeps one request open at the
//! leader (see [`node`]). The leader sends a diagnostic query as the response to that request, and the node sends its
//! reply in its next request. The messages are in [`agent_monitor_rules::diagnostics`].

pub(crate) mod broken;
pub(crate) mod node;
mod queue;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_core::sites::caller::AclRuleSet;
use agent_core::state::catalog::SERF_HEALTH;
use agent_core::state::tables::fold_case;
use agent_gossip::{Member, Status};
use agent_http::message::authorize::{Access, Resource, permission_denied_error};
use agent_http::message::{ApiError, Request, Response};
use agent_monitor_rules::diagnostics::{
    DiagnosticsKind, DiagnosticsQuery, NodeDiagnostics, QUERIED_NODES_MAX, RESPONSE_BYTES_MAX,
};
use agent_runtime::silence;
use futures_util::future::join_all;
use hyper::StatusCode;

pub use queue::DiagnosticsState;

use crate::{Api, ServerApi};

/// The endpoints below `/v1/site/NAME/agent/`.
pub(super) const ENDPOINTS: [&str; 2] = ["logs", "doctor"];

/// The path prefix of the diagnostics endpoints on a site connection. No HTTP route has this prefix, so only a hub can
/// reach these endpoints.
pub(super) const SITE_PATH_PREFIX: &str = "/v1/internal/site/diagnostics/";

/// Tells a site of version 0.11 that the hub waits for nodes behind slow links. Later versions assume that.
pub(super) const SLOW_NODES_PARAMETER: &str = "slow-nodes";

const DEFAULT_LOG_MAX_AGE: &str = "1h";

/// Why a node's diagnostics are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum NodeError {
    #[error("Permission denied: the token and the site's wan.hub_policy must grant agent:read on this node")]
    Denied,
    #[error("the node does not permit diagnostics: set fleet.allow_diagnostics = true in its configuration")]
    NotAllowed,
    #[error("the node does not set fleet.allow_diagnostics = true, or has no connection to the site's leader")]
    NotListening,
    #[error("the node did not respond in time")]
    TimedOut,
    #[error("the node has failed or is unreachable")]
    Failed,
}

/// Serves a request that the hub forwarded to this site's leader. The caller's permissions apply even if ACLs are
/// disabled at the site.
pub(super) async fn collect_diagnostics(api: &Arc<ServerApi>, request: &mut Request) -> Result<Response, ApiError> {
    let authorizer = crate::token_resolution::resolve_authorizer(api, request.authorizer.token()).await?;
    request.authorizer = authorizer;
    let request = &*request;
    let caller = request
        .authorizer
        .resolved_token()
        .ok_or_else(|| permission_denied_error("only the hub can request the diagnostics of a site"))?;
    let limits: Vec<AclRuleSet> = caller.rights.intersection_parts().iter().map(AclRuleSet::from).collect();
    let subject = parse_diagnostics_kind(request)?;
    let nodes = select_nodes(api, request)?;
    let Ok(_slot) = api.site_node.diagnostics.requests.try_acquire() else {
        let message = "the site is already serving several diagnostic requests: retry later";
        return Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, message));
    };
    let mut queries = Vec::new();
    let bytes_max = RESPONSE_BYTES_MAX / nodes.len();
    for (name, member) in nodes {
        let query = DiagnosticsQuery { id: api.env.random.u64(), subject, limits: limits.clone(), bytes_max };
        queries.push(diagnose_node(api, request, name, member, query));
    }
    Ok(Response::json(request, false, &join_all(queries).await))
}

fn parse_diagnostics_kind(request: &Request) -> Result<DiagnosticsKind, ApiError> {
    match request.path.strip_prefix(SITE_PATH_PREFIX) {
        Some("doctor") => Ok(DiagnosticsKind::Doctor),
        Some("logs") => agent_compat::duration::parse_ms(request.parameter("max-age").unwrap_or(DEFAULT_LOG_MAX_AGE))
            .map(|age_ms_max| DiagnosticsKind::Logs { age_ms_max })
            .map_err(|error| ApiError::bad_request(format!("invalid max-age: {error}"))),
        _ => Err(ApiError::not_found("the site's version of lictor does not offer these diagnostics")),
    }
}

/// Returns the node that `?node=` names, or else all of the site's nodes that are visible to the caller. Each node
/// comes with its gossip member, if any. The list is never empty.
fn select_nodes(api: &ServerApi, request: &Request) -> Result<Vec<(String, Option<Member>)>, ApiError> {
    let state = api.store.snapshot();
    let roster = api.gossip.roster();
    // Start with the agents in the catalog, because after a restart the gossip member list lacks the agents that have
    // not rejoined.
    let agents = state.nodes.iter().filter(|(folded, _)| state.checks.find(folded, SERF_HEALTH).is_some());
    let mut nodes: BTreeMap<String, (String, Option<Member>)> =
        agents.map(|(_, node)| (fold_case(&node.name), (node.name.clone(), None))).collect();
    for member in &roster.members {
        let name = &*member.profile.name;
        match member.status {
            Status::Left => nodes.remove(&fold_case(name)),
            Status::Alive | Status::Leaving | Status::Failed => {
                nodes.insert(fold_case(name), (name.to_owned(), Some(member.clone())))
            }
        };
    }
    if let Some(name) = request.parameter("node") {
        request.require(Access::Read, Resource::Agent(name))?;
        let unknown = || ApiError::not_found(format!("the site has no agent with the node name {name:?}"));
        return Ok(vec![nodes.remove(&fold_case(name)).ok_or_else(unknown)?]);
    }
    let may_read = |resource: Resource<'_>| request.authorizer.allows(Access::Read, resource);
    nodes.retain(|_, (name, _)| may_read(Resource::Agent(name.as_str())) || may_read(Resource::Node(name.as_str())));
    if !nodes.values().any(|(name, _)| may_read(Resource::Agent(name.as_str()))) {
        return Err(permission_denied_error("the token and the site's wan.hub_policy must grant agent:read on a node"));
    }
    if nodes.len() > QUERIED_NODES_MAX {
        return Err(ApiError::bad_request(format!(
            "the site has more than {QUERIED_NODES_MAX} nodes: select one node"
        )));
    }
    Ok(nodes.into_values().collect())
}

async fn diagnose_node(
    api: &Arc<ServerApi>,
    request: &Request,
    name: String,
    member: Option<Member>,
    query: DiagnosticsQuery,
) -> NodeDiagnostics {
    if !request.authorizer.allows(Access::Read, Resource::Agent(&name)) {
        return NodeDiagnostics { node: name, ..NodeDiagnostics::from_error(NodeError::Denied) };
    }
    let bytes_max = query.bytes_max;
    // Query even a failed member, because the problem may be only with its gossip.
    let reply = match name == api.identity.node_name {
        true => Ok(Box::pin(node::answer_query(&Api::Server(Arc::clone(api)), query)).await),
        false => api.site_node.diagnostics.query_node(&name, query, extra_time(api, member.as_ref()).await).await,
    };
    let reply =
        reply.unwrap_or_else(|error| NodeDiagnostics::from_error(explain_missing_reply(member.as_ref(), error)));
    let tag = |key: &str| member.as_ref().and_then(|member| member.profile.tags.get(key)).unwrap_or("").to_owned();
    let mut diagnostics = NodeDiagnostics { node: name, version: tag("lictor"), release: tag("release"), ..reply };
    diagnostics.shrink_to(bytes_max);
    diagnostics
}

/// The time that retransmissions may take between this server and a live node, according to their network coordinates.
async fn extra_time(api: &ServerApi, member: Option<&Member>) -> Duration {
    let member = member.filter(|member| member.status == Status::Alive);
    let Some(name) = member.map(|member| Arc::clone(&member.profile.name)) else { return Duration::ZERO };
    let round_trip = api.gossip.inspect(move |gossip| Some(gossip.coordinate_of(&name)?.distance(gossip.coordinate())));
    silence::ordinary_pause(round_trip.await.ok().flatten().unwrap_or_default()).min(silence::UNMEASURED_PAUSE)
}

/// Returns the error for a node that sent no reply: the cause if gossip shows one, or else `error`.
fn explain_missing_reply(member: Option<&Member>, error: NodeError) -> NodeError {
    if member.is_none_or(|member| member.status == Status::Failed) { NodeError::Failed } else { error }
}
