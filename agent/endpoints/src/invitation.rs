//! Endpoints that manage invitations. The first invitation creates the agent CA.

use std::fmt::Display;

use agent_api::site::{InvitationDetails, InvitationRequest, InvitationView, timestamp};
use agent_cluster::ca::creation::get_or_create_agent_ca;
use agent_cluster::gossip::roster;
use agent_cluster::wan::PORT_DISABLED_ERROR;
use agent_compat::{duration, json};
use agent_core::acl::secondary_tokens::replication_secret;
use agent_core::ca::enrollment::{StoredInvitation, store_invitation_op};
use agent_core::ca::invitation::{Invitation, Invitee, InviteeSettings, LISTED_SERVERS_MAX, ServerEndpoint};
use agent_core::ca::invitation_options::InvitationOptions;
use agent_core::digest::Digest;
use agent_core::state::document::DocumentBody;
use agent_fleet_records::hub::HubRecords;
use agent_fleet_records::invitation::{SiteInvitation, SiteInvitationRecords, become_hub_op, cancel_invitation_op};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use agent_wan_rules::Server;
use agent_wan_rules::pool::Status;
use hyper::StatusCode;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::routes::{Route, ServingLocation, route};
use super::{AgentIdentity, ServerApi};
use crate::fleet::history::update_documents_and_record_history;

pub(super) const ROUTES: &[Route] = &[
    route!(PUT "/v1/operator/invitation" => create)
        .with_permission(Access::Write, Resource::Operator)
        .with_serving_location(ServingLocation::Ours),
    route!(GET "/v1/operator/invitations" => list)
        .with_permission(Access::Read, Resource::Operator)
        .with_serving_location(ServingLocation::Ours),
    route!(DELETE "/v1/operator/invitation/" => cancel_invitation)
        .with_permission(Access::Write, Resource::Operator)
        .with_serving_location(ServingLocation::Ours),
];

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct CreatedInvitationView {
    invitation: String,
    #[serde(rename = "ID")]
    id: String,
    server: bool,
    #[serde(rename = "TTL")]
    ttl: String,
}

fn bad_invitation_request(cause: impl Display) -> ApiError {
    ApiError::bad_request(format!("Bad request: {cause}"))
}

/// The newer fields of a request. Adding them to the public struct [`InvitationRequest`] would break the Rust programs
/// that construct it.
#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ExtraOptions {
    clients: u32,
    no_replication: bool,
}

fn decode_request(body: &[u8]) -> Result<(InvitationRequest, ExtraOptions), json::DecodeError> {
    let mut fields: Map<String, Value> = if body.is_empty() { Map::new() } else { json::decode(body)? };
    let extra = ["Clients", "NoReplication"].into_iter().filter_map(|name| fields.remove_entry(name)).collect();
    Ok((json::decode_value(&fields.into())?, json::decode_value(&extra)?))
}

fn invitation_options(wanted: &InvitationRequest, clients: u32) -> InvitationOptions<'_> {
    let InvitationRequest { server, wan, site, ref ttl, ref addresses, uses, ref names, ref labels, approve } = *wanted;
    let has_site_options = uses.is_some() || names.is_some() || approve || !labels.is_empty() || clients > 0;
    InvitationOptions { server, wan, site, has_site_options, addresses, ttl }
}

async fn create(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let (wanted, extra) = decode_request(&request.body).map_err(bad_invitation_request)?;
    if extra.no_replication && !wanted.wan {
        return Err(bad_invitation_request("-no-replication applies only to -wan"));
    }
    let is_for_datacenter = wanted.wan || wanted.site;
    if wanted.server || is_for_datacenter {
        // Invitations for a server, a datacenter or a site require `acl:write` because they give access to data. A
        // server holds every token, another datacenter sees the tokens that are sent to it, and a site gets the access
        // that the site policies grant.
        request.require(Access::Write, Resource::Acl)?;
    }
    let ttl = invitation_options(&wanted, extra.clients).validate_and_parse_ttl().map_err(bad_invitation_request)?;
    if is_for_datacenter && api.wan.port() == 0 {
        return Err(ApiError::new(StatusCode::CONFLICT, PORT_DISABLED_ERROR));
    }
    if api.servers.tls().uses_certificate_files() && !is_for_datacenter {
        let why = "cannot invite an agent because this datacenter uses certificate files instead of the built-in CA: \
                   create the agent's certificate with `lictor tls cert create`";
        return Err(ApiError::new(StatusCode::CONFLICT, why));
    }
    let authority = Digest::of(&server_ca(api).await?);
    let random = || api.env.random.u64();
    let id = random();
    let secret = (u128::from(random()) << 64 | u128::from(random())).to_be_bytes();
    let until_ms = api.env.clock.wall_ms().saturating_add(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
    store_invitation(api, request, &wanted, extra, id, Digest::of(&secret), until_ms).await?;
    let accessor = request.authorizer.resolved_token().map(|token| token.accessor.clone());
    tracing::info!(
        invitation = format!("{id:016x}"),
        accessor,
        server = wanted.server,
        wan = wanted.wan,
        site = wanted.site,
        "created an invitation"
    );
    let membership = (!wanted.site).then(|| settings_for_invitee(api, &wanted, extra));
    let datacenter = api.identity.datacenter.clone();
    let mut addresses = wanted.addresses;
    if addresses.is_empty() && wanted.site {
        addresses.clone_from(&api.fleet.settings().addresses);
    }
    let servers = match is_for_datacenter {
        true if addresses.is_empty() => wan_endpoints(api),
        true => Vec::new(),
        false => roster::server_addresses(&api.gossip.roster(), &datacenter),
    };
    if is_for_datacenter {
        api.wan.ask_to_open_port();
    }
    let invitation =
        Invitation { datacenter, servers, authority, id, secret, is_site: wanted.site, addresses, membership };
    let ttl = duration::format(i64::try_from(ttl.as_nanos()).unwrap_or(i64::MAX));
    let view = CreatedInvitationView {
        invitation: invitation.to_string(),
        id: format!("{id:016x}"),
        server: wanted.server,
        ttl,
    };
    Ok(Response::json(request, api.limits.pretty, &view))
}

fn settings_for_invitee(api: &ServerApi, wanted: &InvitationRequest, extra: ExtraOptions) -> InviteeSettings {
    let acls = &api.access.settings;
    let denies_by_default = acls.enabled && acls.default == agent_core::acl::DefaultPolicy::Deny;
    let is_secured = denies_by_default && api.servers.tls().settings().verify_incoming;
    // A further server of a secondary needs a replication token, which it finds only if the primary has issued one.
    let has_token = || api.store.read(|state| replication_secret(state, &api.identity.datacenter).is_some());
    let primary = match acls.primary.as_str() {
        _ if !is_secured || extra.no_replication => "",
        "" if wanted.wan => &api.identity.datacenter,
        _ if wanted.server && !(acls.copies && has_token()) => "",
        primary => primary,
    };
    let hub = api.fleet.receiver.managing_hub().filter(|_| wanted.server).and_then(|name| {
        let ca = api.store.read(|state| state.hub(&name))?.content.known.cas.first()?.der();
        Some((name, Digest::of(&ca)))
    });
    InviteeSettings {
        hub,
        primary: primary.to_owned(),
        invitee: match (wanted.wan, wanted.server) {
            (true, _) => Invitee::Datacenter,
            (false, true) => Invitee::Server,
            (false, false) => Invitee::Client,
        },
        is_secured: is_secured && acls.primary.is_empty(),
        is_at_site: api.store.read(|state| state.hubs().next().is_some()),
        wan_addresses: if wanted.server { api.fleet.settings().addresses.clone() } else { Vec::new() },
    }
}

async fn store_invitation(
    api: &ServerApi,
    request: &Request,
    wanted: &InvitationRequest,
    extra @ ExtraOptions { clients, .. }: ExtraOptions,
    id: u64,
    secret: Digest,
    until_ms: u64,
) -> Result<(), ApiError> {
    if !wanted.site {
        let server = wanted.server;
        let site = wanted.wan;
        let replicates = settings_for_invitee(api, wanted, extra).primary == api.identity.datacenter;
        let stored = StoredInvitation { secret, server, site, replicates, until_ms, used_by: None, used_for: None };
        let op = store_invitation_op(id, &DocumentBody::new(stored), 0);
        return update_documents_and_record_history(api, request, |_| Ok([op.clone()])).await;
    }
    let stored = SiteInvitation {
        secret,
        until_ms,
        uses: wanted.uses.unwrap_or(1),
        used: 0,
        names: wanted.names.clone().unwrap_or_else(|| "*".to_owned()),
        labels: wanted.labels.clone(),
        approve: wanted.approve,
        clients,
    };
    stored.validate().map_err(bad_invitation_request)?;
    let key = std::array::from_fn(|_| api.env.random.u64());
    update_documents_and_record_history(api, request, |state| {
        Ok(become_hub_op(state, key).into_iter().chain([stored.clone().into_put_op(id)]))
    })
    .await
}

async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    api.server().barrier().await?;
    let state = api.store.snapshot();
    let now_ms = api.env.clock.wall_ms();
    let single =
        state.invitations().filter(|(_, stored)| stored.until_ms >= now_ms).map(|(id, stored)| InvitationView {
            id: id.to_owned(),
            kind: match (stored.site, stored.server) {
                (true, _) => "wan".to_owned(),
                (false, true) => "server".to_owned(),
                (false, false) => "client".to_owned(),
            },
            expires: timestamp(stored.until_ms),
            uses: 1,
            used: stored.used_by.is_some().into(),
            ..InvitationView::default()
        });
    let single = single.map(|view| InvitationDetails::new(view, 0));
    let sites = state.site_invitations().filter(|(_, stored)| stored.until_ms >= now_ms).map(|(id, stored)| {
        let SiteInvitation { until_ms, uses, used, names, labels, approve, clients, secret: _ } = stored;
        let id = id.to_owned();
        let kind = "site".to_owned();
        let expires = timestamp(until_ms);
        InvitationDetails::new(InvitationView { id, kind, expires, uses, used, names, labels, approve }, clients)
    });
    Ok(Response::json(request, api.limits.pretty, &single.chain(sites).collect::<Vec<_>>()))
}

async fn cancel_invitation(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let unknown = || ApiError::not_found("there is no invitation with this ID: run `lictor invite list`");
    let id = u64::from_str_radix(request.path_after_route(), 16).map_err(|_| unknown())?;
    update_documents_and_record_history(api, request, |state| {
        Ok([cancel_invitation_op(state, id).ok_or_else(unknown)?])
    })
    .await?;
    Ok(Response::json(request, api.limits.pretty, &true))
}

/// The WAN addresses of this datacenter's servers. Until the servers have connected to each other, their LAN addresses
/// are used.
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
    entrances.truncate(LISTED_SERVERS_MAX);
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
    let authority = get_or_create_agent_ca(api.server()).await.map_err(ApiError::internal)?;
    let certificate = CertificateDer::from_pem_slice(authority.certificate.as_bytes());
    certificate.map_err(|error| ApiError::internal(format!("the stored agent CA certificate is invalid: {error}")))
}
