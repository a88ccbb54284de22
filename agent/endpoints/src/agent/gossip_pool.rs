//! `/v1/agent/members`, `join` and `force-leave`: this agent's view of the gossip pool.

use agent_core::ca::invitation::{Invitation, looks_like_invitation};
use agent_core::ca::node_keys::prune_node_op;
use agent_core::filter::{JsonRow, RecordKind};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use agent_wan_rules::datacenter_of;
use hyper::StatusCode;

use crate::Api;
use crate::migration::force_unmigrated_node_to_leave;
use crate::read::check_namespace;
use crate::routes::{Route, route};
use crate::view::MemberView;
use crate::write::update_documents_with_retry;

pub(crate) const ROUTES: &[Route] = &[
    route!(here GET "/v1/agent/members" => members),
    route!(here PUT "/v1/agent/join/" => join).with_agent_permission(Access::Write),
    route!(here PUT "/v1/agent/force-leave/" => force_leave).with_permission(Access::Write, Resource::Operator),
];

/// Lists the LAN members. With `?wan`, lists the WAN members instead, which only servers know.
async fn members(api: &Api, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    if !matches!(request.parameter("segment"), None | Some("" | "_all")) {
        return Err(ApiError::internal("Network segments are not supported in this version of Consul"));
    }
    let filter = super::service::compile_filter_parameter(request, RecordKind::Members)?;
    let may_read = |name: &str| request.authorizer.allows(Access::Read, Resource::Node(name));
    let mut views: Vec<MemberView> = if is_wan(request) {
        let servers = match api {
            Api::Server(server) => [server.wan.members(), server.fleet.members()].concat(),
            Api::Client(_) => Vec::new(),
        };
        let servers = servers.iter().filter(|(server, _)| may_read(&server.name));
        servers.map(|(server, status)| MemberView::of_wan_server(server, *status)).collect()
    } else {
        let members = api.gossip.inspect(|pool| pool.members().collect::<Vec<_>>()).await?;
        members.iter().filter(|member| may_read(&member.profile.name)).map(MemberView::new).collect()
    };
    views.retain(|view| filter.is_empty() || filter.matches(&JsonRow(&serde_json::json!(view))));
    Ok(Response::json(request, api.limits.pretty, &views))
}

async fn join(api: &Api, request: &Request) -> Result<Response, ApiError> {
    let is_invitation = looks_like_invitation(request.path_after_route());
    if is_wan(request) {
        let Api::Server(server) = api else {
            return Err(ApiError::internal("only servers can join other datacenters: send this request to a server"));
        };
        if is_invitation {
            // Require `acl:write`, as for creating an invitation, because accepting an invitation makes this datacenter
            // trust another datacenter's CA.
            request.require(Access::Write, Resource::Acl)?;
        }
        if let Ok(invitation) = Invitation::parse(request.path_after_route())
            && is_invitation
        {
            Box::pin(server.wan.fetch_secondary_tokens(&invitation, &api.access)).await.map_err(ApiError::internal)?;
        }
        let hint = match is_invitation || api.agent_tls.uses_certificate_files() {
            true => "",
            false => {
                "Hint: the first join needs an invitation, not an address. Run `lictor invite -wan` in the other \
                 datacenter, and `lictor join -wan INVITATION` here."
            }
        };
        let joined = server.wan.join(request.path_after_route()).await;
        joined.map_err(|error| ApiError::internal(format!("{error}{hint}")))?;
        return Ok(Response::empty(StatusCode::OK));
    }
    if is_invitation {
        return Err(ApiError::bad_request(
            "a running agent cannot join another cluster with an invitation: start a new agent with \
             -retry-join=INVITATION. For a WAN invitation, use `lictor join -wan`",
        ));
    }
    let joined = api.gossip.join(&[request.path_after_route().to_owned()]).await;
    joined.map_err(ApiError::internal)?;
    Ok(Response::empty(StatusCode::OK))
}

async fn force_leave(api: &Api, request: &Request) -> Result<Response, ApiError> {
    let name = request.path_after_route();
    let prune = request.has_parameter("prune");
    let is_wan_only = request.has_parameter("wan");
    let is_wan_member = match api {
        Api::Server(server) => {
            let is_known = server.wan.force_leave(name, prune);
            prune && crate::wan::prune_datacenter(server, datacenter_of(name)).await? || is_known
        }
        Api::Client(_) if is_wan_only => {
            return Err(ApiError::internal("only servers are in the WAN pool: send this request to a server"));
        }
        Api::Client(_) => false,
    };
    if is_wan_member || !is_wan_only && force_lan_node_to_leave(api, request).await? {
        return Ok(Response::empty(StatusCode::OK));
    }
    Err(ApiError::internal(format!("agent: No node found with name '{name}'")))
}

/// Returns whether the node was known. One that gossip has forgotten can be in the catalog, and hold a certificate.
async fn force_lan_node_to_leave(api: &Api, request: &Request) -> Result<bool, ApiError> {
    let name = request.path_after_route();
    let prune = request.has_parameter("prune");
    if api.gossip.force_leave(name, prune).await? {
        return Ok(true);
    }
    let was_in_catalog = force_unmigrated_node_to_leave(api, request).await;
    let had_certificate = prune && prune_reaped_node(api, name).await?;
    Ok(was_in_catalog || had_certificate)
}

/// Marks a node that gossip has long forgotten as gone. Returns whether the servers had a certificate on record for it.
async fn prune_reaped_node(api: &Api, name: &str) -> Result<bool, ApiError> {
    let Api::Server(server) = api else { return Ok(false) };
    if server.store.read(|state| prune_node_op(state, name)).is_none() {
        return Ok(false);
    }
    update_documents_with_retry(server, |state| Ok(Vec::from_iter(prune_node_op(state, name)))).await.map(|()| true)
}

/// Whether the request is for the WAN pool. An empty `wan` parameter means the LAN pool, as in Consul.
fn is_wan(request: &Request) -> bool {
    request.parameter("wan").is_some_and(|value| !value.is_empty())
}
