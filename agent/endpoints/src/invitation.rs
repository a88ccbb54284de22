//! Endpoints that invite new agents and block certificate renewal for a node. The first invitation creates the agent
//! CA.

use std::time::Duration;

use agent_cluster::ca::creation::agent_ca;
use agent_cluster::gossip::roster;
use agent_cluster::wan::PORT_DISABLED;
use agent_compat::duration;
use agent_core::ca::enrollment::{StoredInvitation, invite, revoke};
use agent_core::ca::invitation::{Invitation, SERVERS_MAX, ServerEndpoint};
use agent_core::plugin::digest::Digest;
use agent_core::state::Command;
use agent_core::state::document::Content;
use agent_core::wan::Server;
use agent_core::wan::pool::Status;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use hyper::StatusCode;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};

use super::routes::{Reach, Route, route};
use super::{AgentIdentity, ServerApi};

pub(super) const ROUTES: &[Route] = &[
    route!(PUT "/v1/operator/invitation" => create).needs(Access::Write, Resource::Operator).reaching(Reach::Ours),
    route!(PUT "/v1/operator/revocation/" => revoke_node)
        .needs(Access::Write, Resource::Operator)
        .reaching(Reach::Ours),
];

/// The default lifetime of an invitation.
const TTL_DEFAULT: Duration = Duration::from_secs(3600);

/// The longest lifetime of an invitation.
const TTL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
struct Wanted {
    server: bool,
    /// Invites another datacenter.
    wan: bool,
    #[serde(rename = "TTL")]
    ttl: String,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct View {
    invitation: String,
    server: bool,
    #[serde(rename = "TTL")]
    ttl: String,
}

async fn create(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let bad = |why: String| ApiError::bad_request(format!("Bad request: {why}"));
    let wanted = if request.body.is_empty() { Wanted::default() } else { decode(&request.body).map_err(bad)? };
    if wanted.server || wanted.wan {
        // A server holds every token, and another datacenter sees those that are sent to it.
        request.require(Access::Write, Resource::Acl)?;
    }
    let ttl = match wanted.ttl.as_str() {
        "" => TTL_DEFAULT,
        text => duration::parse(text)
            .ok()
            .and_then(|nanoseconds| u64::try_from(nanoseconds).ok())
            .map(Duration::from_nanos)
            .filter(|ttl| (Duration::from_secs(1)..=TTL_MAX).contains(ttl))
            .ok_or_else(|| bad(format!("TTL {text:?} must be a duration from 1s to 720h")))?,
    };
    if wanted.wan && wanted.server {
        return Err(bad("an invitation is for a server or for a datacenter, not for both".to_owned()));
    }
    if wanted.wan && api.wan.port() == 0 {
        return Err(ApiError::new(StatusCode::CONFLICT, PORT_DISABLED));
    }
    if api.servers.tls().has_files() && !wanted.wan {
        let why =
            "this datacenter uses certificates from files: create one for the new agent with `lictor tls cert create`";
        return Err(ApiError::new(StatusCode::CONFLICT, why));
    }
    let authority = Digest::of(&server_ca(api).await?);
    let random = || api.env.random.u64();
    let (id, secret) = (random(), (u128::from(random()) << 64 | u128::from(random())).to_be_bytes());
    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    let invited = StoredInvitation {
        secret: Digest::of(&secret),
        server: wanted.server,
        site: wanted.wan,
        until_ms: api.env.clock.wall_ms().saturating_add(ttl_ms),
        used_by: None,
        used_for: None,
    };
    api.write(Command::Documents(vec![invite(id, &Content::new(invited), 0)])).await?;
    let datacenter = api.identity.datacenter.clone();
    let servers = match wanted.wan {
        true => wan_endpoints(api),
        false => roster::server_addresses(&api.gossip.roster(), &datacenter),
    };
    let invitation = Invitation { datacenter, servers, authority, id, secret };
    let ttl = duration::format(i64::try_from(ttl.as_nanos()).unwrap_or(i64::MAX));
    if wanted.wan {
        api.wan.want();
    }
    let view = View { invitation: invitation.to_string(), server: wanted.server, ttl };
    Ok(Response::json(request, api.limits.pretty, &view))
}

/// The WAN addresses of this datacenter's servers. Until they have connected to each other, LAN addresses are used.
pub(crate) fn wan_endpoints(api: &ServerApi) -> Vec<ServerEndpoint> {
    let AgentIdentity { datacenter, address, rpc_port, .. } = &api.identity;
    let known = api
        .wan
        .members()
        .into_iter()
        .filter(|(server, status)| *status == Status::Alive && *server.datacenter == **datacenter);
    let entrance = |server: Server| ServerEndpoint {
        address: server.address.ip(),
        server_port: *rpc_port,
        gossip_port: server.address.port(),
    };
    let mut entrances: Vec<ServerEndpoint> = known.map(|(server, _)| entrance(server)).collect();
    if entrances.len() == 1 {
        let siblings = roster::server_addresses(&api.gossip.roster(), datacenter).into_iter();
        let siblings = siblings.filter(|sibling| sibling.address.to_string() != *address);
        entrances.extend(siblings.map(|sibling| ServerEndpoint { gossip_port: api.wan.port(), ..sibling }));
    }
    entrances.truncate(SERVERS_MAX);
    entrances
}

/// The CA certificate that authenticates this datacenter's servers.
///
/// # Errors
/// The CA could not be created, or its file could not be read.
pub(crate) async fn server_ca(api: &ServerApi) -> Result<CertificateDer<'static>, ApiError> {
    if let Some(authority) = api.servers.tls().ca_from_file().await.map_err(ApiError::internal)? {
        return Ok(authority);
    }
    let authority = agent_ca(api.server()).await.map_err(|error| ApiError::internal(error.to_string()))?;
    let certificate = CertificateDer::from_pem_slice(authority.certificate.as_bytes());
    certificate.map_err(|error| ApiError::internal(format!("the stored agent CA certificate is invalid: {error}")))
}

fn decode(body: &[u8]) -> Result<Wanted, String> {
    serde_json::from_slice(body).map_err(|error| error.to_string())
}

async fn revoke_node(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let node = request.rest();
    if node.is_empty() {
        return Err(ApiError::bad_request("Bad request: missing node name"));
    }
    api.write(Command::Documents(vec![revoke(node)])).await?;
    Ok(Response::json(request, api.limits.pretty, &true))
}
