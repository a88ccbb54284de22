//! `/v1/peering`: manages peers, which are other clusters that may query the services exported to them.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_cluster::peering;
use agent_cluster::wan::{PORT_DISABLED_ERROR, limit_untrusted_lookup};
use agent_compat::host_port::join_host_port;
use agent_core::state::tables::Collection;
use agent_core::state::{QueryResult, State};
use agent_core::watch::Topic;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::decode::{field_of, parse_first_json_value, string_field_or_empty};
use agent_http::message::{ApiError, Request, Response};
use agent_mesh_rules::peering::{
    ClusterLocation, DisconnectReason, PEERING_PROTOCOL, PeeringRecords, StoredPeering, Token, check_peer_name,
    delete_peering_op,
};
use agent_wan_rules::target::RemoteTarget;
use hyper::{HeaderMap, Method, StatusCode};
use serde_json::{Value, json};

use crate::ServerApi;
use crate::invitation::{server_ca, wan_endpoints};
use crate::read::{ReadOptions, check_namespace, read};
use crate::routes::{Route, ServingLocation, route};

pub(super) const ROUTES: &[Route] = &[
    route!(POST "/v1/peering/token" => generate_peering_token)
        .with_permission(Access::Write, Resource::Peering)
        .with_serving_location(ServingLocation::Ours),
    route!(POST "/v1/peering/establish" => establish)
        .with_permission(Access::Write, Resource::Peering)
        .with_serving_location(ServingLocation::Ours),
    route!(GET "/v1/peering/" => show).with_permission(Access::Read, Resource::Peering),
    route!(DELETE "/v1/peering/" => remove)
        .with_permission(Access::Write, Resource::Peering)
        .with_serving_location(ServingLocation::Ours),
    route!(GET "/v1/peerings" => list).with_permission(Access::Read, Resource::Peering),
    route!(GET "/v1/internal/connect/peer" => peer_by_trust_domain)
        .allow_without_token()
        .with_serving_location(ServingLocation::Ours),
];

/// How long a peer may take to list its exported services.
const LIST_EXPORTED_SERVICES_TIMEOUT: Duration = Duration::from_secs(2);

/// Encodes a DER certificate as PEM.
fn certificate_to_pem(certificate: &[u8]) -> String {
    agent_tls::pem::encode("CERTIFICATE", certificate)
}

fn peering_error(why: impl std::fmt::Display) -> ApiError {
    ApiError::bad_request(why)
}

/// Decodes a request body and validates the peer name in it.
fn decode_peer_request(request: &Request) -> Result<(Value, String), ApiError> {
    let undecoded = |why: String| peering_error(format!("Body decoding failed: {why}"));
    let body = parse_first_json_value(&request.body).map_err(undecoded)?;
    if !matches!(string_field_or_empty(&body, "Partition"), "" | "default") {
        return Err(peering_error("Partition is not supported: remove the field or use \"default\""));
    }
    let name = string_field_or_empty(&body, "PeerName").to_owned();
    if name.is_empty() {
        return Err(peering_error("PeerName is required in the payload: choose a local name for the other cluster"));
    }
    check_peer_name(&name).map_err(peering_error)?;
    Ok((body, name))
}

/// Decodes the `Meta` field, if present.
fn decode_meta(body: &Value) -> Result<Option<BTreeMap<String, String>>, ApiError> {
    let meta = field_of(body, "Meta").map(|meta| serde_json::from_value(meta.clone()));
    meta.transpose().map_err(|_| peering_error("Meta must be an object with string values"))
}

/// Creates the mesh CA before the peering handshake, which sends the CA's trust domain to the peer.
async fn ensure_mesh_ca(api: &ServerApi) {
    // Ignore a failure, because peering also works without a mesh.
    let _ = api.mesh_ca().get_or_create().await;
}

/// Generates the token with which another cluster becomes a peer.
async fn generate_peering_token(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let (body, name) = decode_peer_request(request)?;
    if api.wan.port() == 0 {
        return Err(ApiError::new(StatusCode::CONFLICT, PORT_DISABLED_ERROR));
    }
    let external = field_of(&body, "ServerExternalAddresses").map(|list| serde_json::from_value(list.clone()));
    let external: Vec<String> = external
        .transpose()
        .map_err(|_| peering_error("ServerExternalAddresses must be a list of strings"))?
        .unwrap_or_default();
    let meta = decode_meta(&body)?;
    let authority = server_ca(api).await?;
    ensure_mesh_ca(api).await;
    let (peer_id, secret) = peering::create_secret(api.server(), &name, meta).await?;
    api.wan.ask_to_open_port();
    let servers = wan_endpoints(api);
    let own = servers.iter().map(|server| join_host_port(&server.address.to_string(), server.gossip_port)).collect();
    let token = Token {
        authorities: vec![certificate_to_pem(&authority)],
        server_addresses: if external.is_empty() { own } else { external },
        server_name: api.wan.server_name(),
        peer_id,
        establishment_secret: secret,
        remote: ClusterLocation { datacenter: api.identity.datacenter.clone() },
        protocol: PEERING_PROTOCOL.to_owned(),
    };
    Ok(Response::json(request, api.limits.pretty, &json!({"PeeringToken": token.to_base64()})))
}

/// Redeems another cluster's peering token.
async fn establish(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let (body, name) = decode_peer_request(request)?;
    let token = string_field_or_empty(&body, "PeeringToken");
    if token.is_empty() {
        return Err(peering_error(
            "PeeringToken is required in the payload: run `lictor peering generate-token` in the other cluster",
        ));
    }
    let token = Token::parse(token).map_err(peering_error)?;
    let meta = decode_meta(&body)?;
    ensure_mesh_ca(api).await;
    peering::establish(api.server(), &api.wan, &name, token, meta).await?;
    Ok(Response::json(request, api.limits.pretty, &json!({})))
}

/// Returns the state of a peering, as the name that Consul uses for that state.
fn state_of(api: &ServerApi, peer: &StoredPeering) -> &'static str {
    let links = api.wan.peer_connection_status(&peer.name);
    match &peer.content.known {
        _ if links.open > 0 => "ACTIVE",
        _ if links.failure == Some(DisconnectReason::Deleted) => "TERMINATED",
        known if known.authority.is_empty() => "PENDING",
        _ if links.failure.is_none() => "ESTABLISHING",
        _ => "FAILING",
    }
}

fn peering_view(api: &ServerApi, peer: &StoredPeering, imported: &[String]) -> Value {
    let known = &peer.content.known;
    let exported = api.store.read(|state| state.services_exported_to(&peer.name));
    let mut view = json!({
        "ID": known.id, "Name": peer.name, "State": state_of(api, peer), "Meta": known.meta, "PeerID": known.peer_id,
        "PeerServerName": known.server_name, "PeerServerAddresses": known.addresses,
        "StreamStatus": {"ImportedServices": imported, "ExportedServices": exported},
        "CreateIndex": peer.create_index, "ModifyIndex": peer.modify_index,
        "Remote": {"Partition": "", "Datacenter": known.datacenter},
    });
    let failure = api.wan.peer_connection_status(&peer.name).failure;
    if let Some(failure) = failure.filter(|_| view["State"] != "ACTIVE") {
        view["LastError"] = failure.to_string().into();
    }
    view
}

/// Returns the services that a peer exports to this cluster. The list is empty if the peer does not respond.
async fn imported_services(api: &ServerApi, name: &str) -> Vec<String> {
    let asked = async {
        let uri = hyper::Uri::from_static("/v1/catalog/services?stale");
        let request = Request::new(Method::GET, &uri, &HeaderMap::new(), Default::default(), None).ok()?;
        let response = api.wan.send_remote_http(RemoteTarget::Peer(name), &request, false).await.ok()?;
        let names: BTreeMap<String, Value> = serde_json::from_slice(response.body_bytes()).ok()?;
        Some(names.into_keys().collect())
    };
    match api.wan.peer_connection_status(name).open {
        0 => Vec::new(),
        _ => limit_untrusted_lookup(LIST_EXPORTED_SERVICES_TIMEOUT, asked).await.ok().flatten().unwrap_or_default(),
    }
}

async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let name = request.path_after_route();
    let options = ReadOptions::parse(api, request)?;
    let topics = || vec![Topic::documents(Collection::Authority)];
    let ask = |state: &State| QueryResult {
        index: state.last_document_change_index(Collection::Authority).max(1),
        value: state.peer(name),
    };
    let found = read(api, &options, topics, ask).await?;
    match &found.value {
        Some(peer) => Ok(found.json(api, request, &peering_view(api, peer, &imported_services(api, &peer.name).await))),
        None => {
            Ok(found.add_read_headers(Response::text(StatusCode::NOT_FOUND, format!("Peering not found for {name:?}"))))
        }
    }
}

async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let options = ReadOptions::parse(api, request)?;
    let topics = || vec![Topic::documents(Collection::Authority)];
    let ask = |state: &State| QueryResult {
        index: state.last_document_change_index(Collection::Authority).max(1),
        value: state.peers(),
    };
    let found = read(api, &options, topics, ask).await?;
    let mut views = Vec::new();
    for peer in &found.value {
        views.push(peering_view(api, peer, &imported_services(api, &peer.name).await));
    }
    Ok(found.json(api, request, &views))
}

/// Finds the peer that owns a trust domain. Proxies use this endpoint because they may lack `peering = "read"`.
async fn peer_by_trust_domain(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let wanted = request.parameter("trust-domain").unwrap_or_default();
    let peer = api.store.read(|state| state.peer_by_trust_domain(wanted));
    let peer = peer.ok_or_else(|| ApiError::not_found("no cluster peer has the requested trust domain"))?;
    Ok(Response::json(request, api.limits.pretty, &json!({"Peer": peer.name})))
}

async fn remove(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    api.server().write_documents(vec![delete_peering_op(&request.path_after_route().to_lowercase())]).await?;
    Ok(Response::empty(StatusCode::OK))
}
