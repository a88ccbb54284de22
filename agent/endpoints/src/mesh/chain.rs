//! `/v1/discovery-chain`: the compiled routing configuration of a service.

use agent_compat::duration;
use agent_core::mesh::Entry;
use agent_core::mesh::chain::{Chain, Question, compile};
use agent_core::state::tables::Collection;
use agent_core::state::{Answer, State};
use agent_core::watch::Topic;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::decode::{first_value, member_of, text_of};
use agent_http::message::{ApiError, Request, Response};
use serde_json::{Value, json};

use crate::ServerApi;
use crate::read::{ReadOptions, check_namespace, read};
use crate::routes::{Route, route};

pub(super) const ROUTES: &[Route] =
    &[route!(GET "/v1/discovery-chain/" => show), route!(POST "/v1/discovery-chain/" => show)];

/// A duration, which clients also write in nanoseconds.
fn duration_of(body: &Value, name: &str) -> String {
    match member_of(body, name) {
        Some(Value::Number(number)) => duration::format(number.as_i64().unwrap_or(0)),
        _ => text_of(body, name).to_owned(),
    }
}

async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let service = request.rest();
    if service.is_empty() {
        return Err(ApiError::bad_request("Bad request: Missing chain name"));
    }
    request.require(Access::Read, Resource::Service(service))?;
    let undecoded = |why: String| ApiError::bad_request(format!("Bad request: Request decoding failed: {why}"));
    let body = if request.body.is_empty() { Value::Null } else { first_value(&request.body).map_err(undecoded)? };
    let datacenter = request.parameter("compile-dc").filter(|datacenter| !datacenter.is_empty());
    let trust_domain = api.mesh_ca().get_or_create().await?.content.known.trust_domain;
    let gateway = member_of(&body, "OverrideMeshGateway").cloned().unwrap_or_default();
    let question = Question {
        service,
        datacenter: datacenter.unwrap_or(&api.identity.datacenter),
        here: &api.identity.datacenter,
        trust_domain: &trust_domain,
        protocol: text_of(&body, "OverrideProtocol").to_owned(),
        connect_timeout: duration_of(&body, "OverrideConnectTimeout"),
        mesh_gateway: text_of(&gateway, "Mode").to_owned(),
    };
    let options = ReadOptions::parse(api, request)?;
    let topics = || vec![Topic::documents(Collection::ConfigEntry)];
    let ask = |state: &State| {
        let find = |kind: &str, name: &str| Entry::find(state, kind, name);
        let index = state.documents_changed(Collection::ConfigEntry).max(1);
        Answer { index, value: compile(&find, &question) }
    };
    let found = read(api, &options, topics, ask).await?;
    let chain: &Chain = found.value.as_ref().map_err(|why| ApiError::internal(why.clone()))?;
    Ok(found.json(api, request, &json!({"Chain": chain.view(&question)})))
}
