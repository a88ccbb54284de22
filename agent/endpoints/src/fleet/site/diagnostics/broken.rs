//! The diagnostics of servers that cannot start or have no leader. They travel on repair connections.

use agent_fleet_records::wire::ServerInfo;
use agent_fleet_rules::repair::RequestToServer;
use agent_http::message::{ApiError, Request, Response};
use agent_monitor_rules::diagnostics::{DiagnosticsKind, DiagnosticsQuery, NodeDiagnostics, RESPONSE_BYTES_MAX};
use agent_monitor_rules::doctor::{Problem, Severity, SkippedCheck};
use agent_runtime::crash_log;
use futures_util::future::join_all;

use super::{NodeError, node, parse_diagnostics_kind};
use crate::ServerApi;

/// At the hub: combines the diagnostics of a site's broken servers with the response of its leader, if there is one.
/// Returns `None` if the request concerns no broken server.
pub(in crate::fleet::site) async fn add_broken_servers(
    api: &ServerApi,
    request: &Request,
    site: &str,
    from_leader: Option<&Response>,
) -> Result<Option<Vec<NodeDiagnostics>>, ApiError> {
    let mut broken = api.fleet.connections.broken_servers(site);
    let wanted = request.parameter("node");
    let Ok((caller, _)) = api.access.caller_permissions_in_datacenter(&api.store, request.authorizer.token(), site)
    else {
        return Ok(None);
    };
    broken.retain(|it| wanted.is_none_or(|name| name.eq_ignore_ascii_case(&it.server.node)));
    let is_only_source = !broken.is_empty() && from_leader.is_none();
    broken.retain(|it| node::authorize(caller.limits.clone(), &it.server.node).is_some());
    if broken.is_empty() {
        return if is_only_source { Err(ApiError::denied()) } else { Ok(None) };
    }
    let subject = parse_diagnostics_kind(request)?;
    let bytes_max = RESPONSE_BYTES_MAX / broken.len();
    let query = RequestToServer::Diagnostics(DiagnosticsQuery { id: 0, subject, limits: caller.limits, bytes_max });
    let replies = Vec::from_iter(broken.iter().map(|it| api.fleet.ask_broken_server(site, &it.server.node, &query)));
    let others = NodeDiagnostics {
        node: "(other nodes)".to_owned(),
        ..NodeDiagnostics::from_error("the site's leader does not respond")
    };
    let nodes = from_leader.and_then(|response| serde_json::from_slice(response.body_bytes()).ok());
    let mut nodes = nodes.unwrap_or_else(|| Vec::from_iter(wanted.is_none().then_some(others)));
    for (reply, connection) in join_all(replies).await.into_iter().zip(&broken).rev() {
        let ServerInfo { node, version, .. } = connection.server.clone();
        if !nodes.iter().any(|known| known.node == node && known.error.is_empty()) {
            nodes.retain(|known| known.node != node);
            nodes.insert(0, NodeDiagnostics { node, version, ..reply.unwrap_or_else(NodeDiagnostics::from_error) });
        }
    }
    Ok(Some(nodes))
}

/// Returns the diagnostics of the server `name`, which cannot start because of `cause`. `is_allowed` is
/// `fleet.allow_diagnostics`.
pub fn diagnose_stopped_server(name: &str, cause: &str, is_allowed: bool, query: DiagnosticsQuery) -> NodeDiagnostics {
    let mut diagnostics = match query.subject {
        _ if !is_allowed => NodeDiagnostics::from_error(NodeError::NotAllowed),
        _ if node::authorize(query.limits, name).is_none() => NodeDiagnostics::from_error(NodeError::Denied),
        DiagnosticsKind::Logs { age_ms_max } => crash_log::recent_diagnostics(age_ms_max),
        DiagnosticsKind::Doctor => NodeDiagnostics {
            problems: vec![Problem {
                check: "startup".to_owned(),
                severity: Severity::Critical,
                message: format!("The server {cause}"),
                remedy: "Run `lictor site repair SITE` at the hub.".to_owned(),
                identity: Default::default(),
            }],
            skipped: vec![SkippedCheck {
                check: "all others".to_owned(),
                reason: "the agent is not running".to_owned(),
            }],
            ..NodeDiagnostics::default()
        },
    };
    diagnostics.shrink_to(query.bytes_max.min(RESPONSE_BYTES_MAX));
    diagnostics
}
