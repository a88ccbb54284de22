//! Endpoints for leaf certificates and connection authorization.
//!
//! The agent generates the key and a server signs the public key. The agent caches a certificate for half of its
//! lifetime, or until the root changes.

use agent_http::message::authorize::{Access, Resource};
use agent_http::message::decode::{parse_first_json_value, string_field_or_empty};
use agent_http::message::response::names;
use agent_http::message::{ApiError, Request, Response};
use agent_mesh_rules::authority::SpiffeId;
use agent_mesh_rules::authorization::Connection;
use agent_tls::issue::mesh::certificate_ids;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::HeaderValue;
use serde_json::{Value, json};

use super::issuer;
use super::settings::connection_policy_for_request;
use crate::read::{Consistency, barrier, parse_wait};
use crate::routes::{Route, ServingLocation, route};
use crate::view::format_consul_time;
use crate::{Api, ServerApi};

pub(super) const ROUTES: &[Route] = &[
    route!(here GET "/v1/agent/connect/ca/leaf/" => show),
    route!(POST "/v1/agent/connect/authorize" => authorize_connection)
        .read_only()
        .with_serving_location(ServingLocation::Here),
    route!(POST "/v1/internal/connect/sign" => sign).with_serving_location(ServingLocation::Ours),
];

async fn show(api: &Api, request: &Request) -> Result<Response, ApiError> {
    let service = request.path_after_route();
    if service.is_empty() {
        return Err(ApiError::internal("URI must be either service or agent"));
    }
    request.require(Access::Write, Resource::Service(service))?;
    let (after, wait) = parse_wait(api, request)?;
    let leaf =
        issuer::query_leaf_certificate(api, &api.leaves, request.authorizer.token(), service, after, wait).await?;
    let signed = &leaf.signed;
    let marks = certificate_ids(&signed.chain).map_err(ApiError::internal)?;
    let view = json!({
        "SerialNumber": marks.serial, "CertPEM": signed.chain, "PrivateKeyPEM": leaf.key, "Service": service,
        "ServiceURI": signed.uri, "ValidAfter": format_consul_time(signed.from_ms), "ValidBefore": format_consul_time(signed.until_ms),
        "CreateIndex": leaf.index, "ModifyIndex": leaf.index,
    });
    let mut response = Response::json(request, api.limits.pretty, &view);
    response.set_static_header(&names::INDEX, leaf.index.into());
    response.set_static_header(&names::KNOWN_LEADER, HeaderValue::from_static("true"));
    response.set_static_header(&names::LAST_CONTACT, HeaderValue::from_static("0"));
    Ok(response)
}

/// Issues a leaf certificate for a service's public key.
async fn sign(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let body = parse_first_json_value(&request.body).map_err(ApiError::bad_request)?;
    let service = string_field_or_empty(&body, "Service");
    request.require(Access::Write, Resource::Service(service))?;
    let public_key = STANDARD.decode(string_field_or_empty(&body, "PublicKey")).map_err(ApiError::bad_request)?;
    let signed = api.mesh_ca().sign(service, &public_key).await?;
    Ok(Response::json(request, false, &signed))
}

/// Decides whether a service accepts a connection from the owner of a certificate.
async fn authorize_connection(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let bad = |why: &str| ApiError::bad_request(format!("Bad request: {why}"));
    let body: Value =
        parse_first_json_value(&request.body).map_err(|why| bad(&format!("Request decode failed: {why}")))?;
    let target = string_field_or_empty(&body, "Target");
    if target.is_empty() {
        return Err(bad("Target service must be specified"));
    }
    let client = SpiffeId::parse(string_field_or_empty(&body, "ClientCertURI"));
    let client = client.ok_or_else(|| bad("ClientCertURI not a valid Connect identifier"))?;
    request.require(Access::Write, Resource::Service(target))?;
    barrier(api, Consistency::Default).await?;
    let connection = Connection { target, client: &client, peer: string_field_or_empty(&body, "Peer") };
    let decision = api.store.read(|state| connection_policy_for_request(api, request).authorize(state, connection));
    let view = json!({"Authorized": decision.allowed, "Reason": decision.reason});
    Ok(Response::json(request, api.limits.pretty, &view))
}
