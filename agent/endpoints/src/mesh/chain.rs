//! `/v1/discovery-chain`: the compiled routing configuration of a service.

use agent_compat::duration;
use agent_http::message::authorize::{Access, Authorizer, Resource};
use agent_http::message::decode::{field_of, parse_first_json_value, string_field_or_empty};
use agent_http::message::{ApiError, Request, Response};
use agent_mesh_rules::chain::{Chain, ChainQueries, ChainRequest};
use serde_json::{Value, json};

use crate::ServerApi;
use crate::read::{ReadOptions, ReadResult, check_namespace};
use crate::routes::{Route, route};
use crate::shared_index::wait_for_new_entries;

pub(super) const ROUTES: &[Route] =
    &[route!(GET "/v1/discovery-chain/" => show), route!(POST "/v1/discovery-chain/" => show).read_only()];

/// Returns a duration field as a string. Clients may also send the duration as a number of nanoseconds.
fn duration_field_as_string(body: &Value, name: &str) -> String {
    match field_of(body, name) {
        Some(Value::Number(number)) => duration::format(number.as_i64().unwrap_or(0)),
        _ => string_field_or_empty(body, name).to_owned(),
    }
}

async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let service = request.path_after_route();
    if service.is_empty() {
        return Err(ApiError::bad_request("Bad request: Missing chain name"));
    }
    let undecoded = |why: String| ApiError::bad_request(format!("Bad request: Request decoding failed: {why}"));
    let body =
        if request.body.is_empty() { Value::Null } else { parse_first_json_value(&request.body).map_err(undecoded)? };
    let gateway = field_of(&body, "OverrideMeshGateway").cloned().unwrap_or_default();
    let question = ChainRequest {
        service,
        datacenter: request.parameter("compile-dc").unwrap_or_default(),
        protocol: string_field_or_empty(&body, "OverrideProtocol").to_owned(),
        connect_timeout: duration_field_as_string(&body, "OverrideConnectTimeout"),
        mesh_gateway: string_field_or_empty(&gateway, "Mode").to_owned(),
        ..ChainRequest::default()
    };
    let found = read_chain(api, &request.authorizer, &ReadOptions::parse(api, request)?, question).await?;
    Ok(found.json(api, request, &json!({"Chain": found.value})))
}

/// Authorizes and compiles a chain. Fills in the trust domain and the local datacenter.
pub(super) async fn read_chain(
    api: &ServerApi,
    token: &Authorizer,
    options: &ReadOptions,
    question: ChainRequest<'_>,
) -> Result<ReadResult<Chain>, ApiError> {
    token.require(Access::Read, Resource::Service(question.service))?;
    let trust_domain = Box::pin(api.mesh_ca().get_or_create()).await?.content.known.trust_domain;
    let here = api.identity.datacenter.as_str();
    let datacenter = if question.datacenter.is_empty() { here } else { question.datacenter };
    let question = ChainRequest { datacenter, here, trust_domain: &trust_domain, ..question };
    let found = wait_for_new_entries(api, options, |state| state.discovery_chain(&question).value).await?;
    let found = found.with_result(api.store.read(|state| state.discovery_chain(&question)));
    found.try_map(|chain| chain.map_err(ApiError::internal))
}
