//! `/v1/operator/keyring`: lists and changes the gossip keys of all members.
//!
//! Only the LAN pool has a keyring; Consul also reports one for the WAN.

use std::collections::BTreeMap;

use agent_cluster::ca::gossip_key::KeyRotation;
use agent_cluster::gossip::key_recovery::gossips_with_quorum;
use agent_cluster::gossip::key_transfer::{KeyRequest, KeyResponse, KeyTransfer};
use agent_cluster::gossip::{decode_key, encode_key};
use agent_compat::go;
use agent_gossip::{Key, KeyOperation, KeyOperationReport};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::decode::parse_first_json_value;
use agent_http::message::response::Content;
use agent_http::message::{ApiError, Request, Response};
use bytes::Bytes;
use hyper::{Method, StatusCode};
use serde::Serialize;

use super::routes::{Route, route};
use super::{Api, ServerApi};
use crate::in_process_api::build_request;
use agent_core::encoding::EncodeError;

pub(super) const ROUTES: &[Route] = &[
    route!(here GET "/v1/operator/keyring" => list),
    route!(here POST "/v1/operator/keyring" => install),
    route!(here PUT "/v1/operator/keyring" => use_key),
    route!(here DELETE "/v1/operator/keyring" => remove),
];

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct KeyringView<'a> {
    #[serde(rename = "WAN")]
    wan: bool,
    datacenter: &'a str,
    segment: &'static str,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    messages: BTreeMap<String, String>,
    keys: BTreeMap<String, usize>,
    primary_keys: BTreeMap<String, usize>,
    num_nodes: usize,
}

/// Checks the keyring permission. As in Consul, a denial here is 500 instead of the usual 403.
fn authorize(request: &Request, access: Access, refusal: &str) -> Result<(), ApiError> {
    request.require(access, Resource::Keyring).map_err(|_| {
        let permission = if access == Access::Read { "keyring:read" } else { "keyring:write" };
        ApiError::internal(format!("{refusal}: the token lacks permission '{permission}'"))
    })
}

async fn list(api: &Api, request: &Request) -> Result<Response, ApiError> {
    authorize(request, Access::Read, "Reading keyring denied by ACLs")?;
    parse_local_only_and_relay_factor(request)?;
    let report = key_transfer(api).list_keys().await?;
    require_all_members_succeeded(api, &report)?;
    let view = KeyringView {
        wan: false,
        datacenter: &api.identity.datacenter,
        segment: "",
        messages: report.errors.clone(),
        keys: encode_key_counts(&report.keys),
        primary_keys: encode_key_counts(&report.primary_keys),
        num_nodes: report.members,
    };
    Ok(Response::json(request, api.limits.pretty, &[view]))
}

fn encode_key_counts(keys: &BTreeMap<Key, usize>) -> BTreeMap<String, usize> {
    keys.iter().map(|(key, count)| (encode_key(key), *count)).collect()
}

async fn install(api: &Api, request: &Request) -> Result<Response, ApiError> {
    change_keyring(api, request, KeyOperation::Install).await
}

async fn use_key(api: &Api, request: &Request) -> Result<Response, ApiError> {
    change_keyring(api, request, KeyOperation::Use).await
}

async fn remove(api: &Api, request: &Request) -> Result<Response, ApiError> {
    change_keyring(api, request, KeyOperation::Remove).await
}

async fn change_keyring(
    api: &Api,
    request: &Request,
    operation: impl FnOnce(Key) -> KeyOperation,
) -> Result<Response, ApiError> {
    authorize(request, Access::Write, "Modifying keyring denied due to ACLs")?;
    if let Some(other) = crate::routes::remote_datacenter(api, request) {
        return Err(ApiError::bad_request(format!(
            "Bad request: each datacenter has its own keyring: send this request to an agent of {other:?}"
        )));
    }
    let body = parse_first_json_value(&request.body)
        .map_err(|reason| ApiError::bad_request(format!("Bad request: Request decode failed: {reason}")))?;
    if parse_local_only_and_relay_factor(request)? {
        let text = "Bad request: Invalid use of local-only: local-only can only be set for list requests";
        return Err(ApiError::bad_request(text));
    }
    let key = body.as_object().and_then(|body| {
        body.iter().find(|(name, _)| name.eq_ignore_ascii_case("key")).and_then(|(_, key)| key.as_str())
    });
    let key = decode_key(key.unwrap_or_default())
        .map_err(|error| error_from_reasons(&[format!("{} (LAN) error: {error}", api.identity.datacenter)]))?;
    let report = key_transfer(api).change_keyring(operation(key)).await?;
    require_all_members_succeeded(api, &report)?;
    Ok(Response::empty(StatusCode::OK))
}

/// Validates `relay-factor` and `local-only`, and returns whether `local-only` is set. Neither parameter has an effect:
/// members respond without relaying through other members, and only the LAN pool has a keyring.
fn parse_local_only_and_relay_factor(request: &Request) -> Result<bool, ApiError> {
    if let Some(text) = request.parameter("relay-factor").filter(|text| !text.is_empty()) {
        let invalid = |reason: String| ApiError::bad_request(format!("Bad request: {reason}"));
        let factor = go::atoi(text).map_err(|error| invalid(format!("Error parsing relay factor: {error}")))?;
        if !(0..=5).contains(&factor) {
            return Err(invalid("Invalid relay-factor: Relay factor must be in range: [0, 5]".to_owned()));
        }
    }
    match request.parameter("local-only").filter(|text| !text.is_empty()) {
        None => Ok(false),
        Some(text) => go::parse_bool(text).ok_or_else(|| {
            let error = go::strconv_error("ParseBool", text, go::StrconvError::Syntax);
            ApiError::bad_request(format!("Bad request: Error parsing local-only: {error}"))
        }),
    }
}

/// Fails with Consul's error list if any member reported an error or did not respond.
fn require_all_members_succeeded(api: &Api, report: &KeyOperationReport) -> Result<(), ApiError> {
    let KeyOperationReport { members, answered, errors, silent, keys: _, primary_keys: _ } = report;
    let datacenter = &api.identity.datacenter;
    let mut reasons = Vec::new();
    if !errors.is_empty() {
        reasons.push(format!("{datacenter} (LAN) error: {}/{members} nodes reported failure", errors.len()));
    } else if answered < members {
        reasons.push(format!("{datacenter} (LAN) error: {answered}/{members} nodes reported success"));
    }
    reasons.extend(errors.iter().map(|(name, reason)| format!("{name}: {reason}")));
    reasons.extend(silent.iter().map(|name| format!("{name}: timed out")));
    if reasons.is_empty() { Ok(()) } else { Err(error_from_reasons(&reasons)) }
}

fn error_from_reasons(reasons: &[String]) -> ApiError {
    ApiError::internal(go::error_list(reasons))
}

/// This agent's side of the transfer of gossip keys.
pub fn key_transfer(api: &Api) -> KeyTransfer<'_> {
    let pool = match api {
        Api::Server(server) => &server.servers,
        Api::Client(client) => &client.servers.pool,
    };
    KeyTransfer { gossip: &api.gossip, pool, datacenter: &api.identity.datacenter }
}

/// On the leader, replaces the gossip key after each revocation. Returns at once on a client agent.
pub async fn replace_gossip_key_after_revocations(api: &Api) {
    let Api::Server(api) = api else { return };
    let rotation = |leader| KeyRotation {
        server: api.server(),
        leader,
        gossip: &api.gossip,
        offered_keys: &api.offered_keys,
        node_name: &api.identity.node_name,
    };
    api.leader_scope().run(|leader| rotation(leader).run()).await;
}

/// Whether this agent is a server that knows a leader, or reaches such a server.
pub async fn has_leader(api: &Api) -> bool {
    let client = match api {
        Api::Server(server) => return server.consensus.has_leader(),
        Api::Client(client) => client,
    };
    let Ok(request) = build_request(Method::GET, "/v1/status/leader", "", Bytes::new()) else { return false };
    let Ok(Response { body: Content::Whole(text), .. }) = client.forward_to_server(&request).await else {
        return false;
    };
    serde_json::from_slice::<String>(&text).is_ok_and(|address| !address.is_empty())
}

/// Responds to an agent that offers or fetches a new gossip key.
pub(crate) async fn handle_key_request(
    api: &ServerApi,
    is_from_server: bool,
    request: KeyRequest,
) -> Result<Vec<u8>, EncodeError> {
    // Without `verify_incoming`, a revoked node could fetch the key too.
    if !api.agent_tls.settings().verify_incoming {
        return postcard::to_vec(&KeyResponse::Nothing);
    }
    let is_keyring_request = is_from_server
        && matches!(request, KeyRequest::Keyring)
        && gossips_with_quorum(&api.gossip, &api.consensus, &api.identity.datacenter);
    let is_current = (is_keyring_request || matches!(request, KeyRequest::Revocations))
        && api.consensus.has_leader()
        && api.server().barrier().await.is_ok();
    if is_keyring_request && is_current {
        let keys = api.gossip.inspect(|machine| machine.keys().keys().cloned().collect()).await;
        return postcard::to_vec(&keys.map_or(KeyResponse::Unknown, KeyResponse::Keyring));
    }
    postcard::to_vec(&api.store.read(|state| api.offered_keys.respond(state, is_current, request)))
}
