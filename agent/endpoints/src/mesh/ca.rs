//! `/v1/connect/ca`: the roots and configuration of the mesh CA, which is created on first use.

use agent_cluster::ServerError;
use agent_core::state::tables::Collection;
use agent_core::state::{QueryResult, State};
use agent_core::watch::Topic;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::decode::{field_of, parse_first_json_value, string_field_or_empty};
use agent_http::message::{ApiError, Request, Response};
use agent_mesh_rules::authority::{MeshCaRecords, Root, StoredCa};
use agent_mesh_rules::ca_config;
use agent_mesh_rules::rotation::timestamp;
use agent_tls::issue::mesh::certificate_ids;
use hyper::StatusCode;
use serde_json::{Map, Value, json};

use crate::ServerApi;
use crate::imported_id::requested_import_id;
use crate::read::{ReadOptions, ReadResult, read};
use crate::routes::{Route, ServingLocation, route};

pub(super) const ROUTES: &[Route] = &[
    route!(GET "/v1/connect/ca/roots" => list_ca_roots)
        .allow_without_token()
        .with_serving_location(ServingLocation::Peers),
    route!(GET "/v1/agent/connect/ca/roots" => list_ca_roots)
        .allow_without_token()
        .with_serving_location(ServingLocation::Here),
    route!(GET "/v1/connect/ca/configuration" => get_ca_configuration)
        .with_permission(Access::Write, Resource::Operator),
    route!(PUT "/v1/connect/ca/configuration" => set_ca_configuration)
        .with_permission(Access::Write, Resource::Operator),
];

/// A setting in the CA configuration that exists for compatibility with Consul. Its value is echoed in the `State`
/// field of the response to `GET /v1/connect/ca/configuration`.
const TEST_STATE_SETTING: &str = "test_state";

/// Returns a CA root in Consul's JSON format.
fn root_view(root: &Root, stored: &StoredCa) -> Value {
    let marks = certificate_ids(&root.certificate).ok();
    let of = |part: fn(&agent_tls::issue::mesh::CertificateIds) -> &String| {
        marks.as_ref().map_or("", |marks| part(marks).as_str())
    };
    let cross_signed = if root.cross_signed.is_empty() { Value::Null } else { json!([root.cross_signed]) };
    let (key_type, key_bits) = agent_tls::issue::mesh::key_type_and_bits(&root.certificate).unwrap_or_default();
    json!({
        "ID": of(|marks| &marks.id), "Name": "Consul CA Root Cert", "SerialNumber": root.serial,
        "SigningKeyID": of(|marks| &marks.key_id),
        "ExternalTrustDomain": stored.content.known.trust_domain.trim_end_matches(".consul"),
        "NotBefore": timestamp(root.from_ms), "NotAfter": timestamp(root.until_ms), "RootCert": root.pem(),
        "IntermediateCerts": cross_signed, "Active": root.trusted_until_ms == 0,
        "PrivateKeyType": key_type, "PrivateKeyBits": key_bits,
        "CreateIndex": stored.create_index, "ModifyIndex": stored.modify_index,
    })
}

/// Reads the CA, creating it if necessary. The result contains the root's private key.
pub(super) async fn read_ca(api: &ServerApi, options: &ReadOptions) -> Result<ReadResult<StoredCa>, ApiError> {
    Box::pin(api.mesh_ca().get_or_create()).await?;
    let topics = || vec![Topic::documents(Collection::MeshAuthority)];
    let query = |state: &State| QueryResult {
        index: state.last_document_change_index(Collection::MeshAuthority).max(1),
        value: state.stored_mesh_ca(),
    };
    read(api, options, topics, query).await?.try_map(|stored| stored.ok_or_else(|| ServerError::Conflict.into()))
}

async fn list_ca_roots(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let found = read_ca(api, &ReadOptions::parse(api, request)?).await?;
    let stored = &found.value;
    let known = &stored.content.known;
    let now_ms = api.env.clock.wall_ms();
    if request.parameter("pem").is_some_and(|wanted| wanted != "false") {
        let all: String = known.trusted_roots(now_ms).map(Root::pem).collect();
        let mut response = found.add_read_headers(Response::text(StatusCode::OK, all));
        response.set_header("content-type", "application/pem-certificate-chain");
        return Ok(response);
    }
    let views: Vec<Value> = known.trusted_roots(now_ms).map(|root| root_view(root, stored)).collect();
    let active = views.first().map_or(Value::Null, |root| root["ID"].clone());
    let view = json!({"ActiveRootID": active, "TrustDomain": known.trust_domain, "Roots": views});
    Ok(found.json(api, request, &view))
}

async fn get_ca_configuration(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let found = read_ca(api, &ReadOptions::parse(api, request)?).await?;
    let stored = &found.value;
    let config = stored.content.known.shown_config();
    let state = config.get(TEST_STATE_SETTING).cloned();
    let view = json!({
        "Provider": "consul", "Config": config, "State": state, "ForceWithoutCrossSigning": false,
        "CreateIndex": stored.create_index, "ModifyIndex": stored.modify_index,
    });
    Ok(Response::json(request, api.limits.pretty, &view))
}

/// Replaces the CA configuration. A new private key, with or without its certificate, rotates the root.
async fn set_ca_configuration(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let undecoded = |why: String| ApiError::bad_request(format!("Bad request: Request decode failed: {why}"));
    let body = parse_first_json_value(&request.body).map_err(undecoded)?;
    let provider = string_field_or_empty(&body, "Provider");
    if !matches!(provider, "" | "consul") {
        return Err(ApiError::internal(format!("could not initialize provider: unknown CA provider {provider:?}")));
    }
    let config = match field_of(&body, "Config") {
        None => Map::new(),
        Some(Value::Object(config)) => {
            let canonical = |name: &str| ca_config::canonical_name(name).unwrap_or(name).to_owned();
            config.iter().map(|(name, value)| (canonical(name), value.clone())).collect()
        }
        Some(_) => return Err(undecoded("Config must be an object".to_owned())),
    };
    api.mesh_ca().configure(config, requested_import_id(request)?).await?;
    Ok(Response::empty(StatusCode::OK))
}
