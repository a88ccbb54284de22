//! Endpoints that list and rotate the built-in agent CA, and revoke nodes.

use std::time::Duration;

use agent_api::ca::{CaList, CaView, RevocationDetails, RevocationView};
use agent_api::site::timestamp;
use agent_cluster::ca::rotation::CaOperations;
use agent_cluster::gossip::key_transfer::KeyTransfer;
use agent_core::acl::node_token::DNS_TOKEN_ACCESSOR_ID;
use agent_core::ca::revocation::{Enforcement, KeyRotations, RevocationError, is_known_agent};
use agent_core::ca::rotation::{CaDependents, FormerCa};
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::response::Content;
use agent_http::message::{ApiError, Request, Response};
use bytes::Bytes;
use hyper::{Method, StatusCode};
use tokio::time::timeout;

use super::ServerApi;
use super::routes::{Route, ServingLocation, route};
use crate::enrollment::denies_by_default;
use crate::in_process_api::build_request;

/// How long a revocation waits for the new gossip key. The rotation continues afterward.
const KEY_ROTATION_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) const ROUTES: &[Route] = &[
    route!(GET "/v1/operator/ca" => list)
        .with_permission(Access::Read, Resource::Operator)
        .with_serving_location(ServingLocation::Ours),
    route!(POST "/v1/operator/ca/rotate" => rotate)
        .with_permission(Access::Write, Resource::Operator)
        .with_serving_location(ServingLocation::Ours),
    route!(DELETE "/v1/operator/ca/former/" => remove_former_ca)
        .with_permission(Access::Write, Resource::Operator)
        .with_serving_location(ServingLocation::Ours),
    route!(PUT "/v1/operator/revocation/" => revoke_node)
        .with_permission(Access::Write, Resource::Operator)
        .with_serving_location(ServingLocation::Ours),
    route!(POST "/v1/operator/dns-token/rotate" => rotate_dns_token).with_permission(Access::Write, Resource::Operator),
];

/// Waits until the local state is up to date, and then returns a [`CaOperations`]. The wait is needed because all CA
/// operations base their decisions on the local state.
async fn prepare_ca_operations(api: &ServerApi) -> Result<CaOperations<'_>, ApiError> {
    api.server().barrier().await?;
    Ok(CaOperations {
        server: api.server(),
        tls: &api.agent_tls,
        gossip: &api.gossip,
        node_name: &api.identity.node_name,
        is_secondary: !api.access.settings.primary.is_empty(),
    })
}

async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    api.server().barrier().await?;
    Ok(Response::json(request, api.limits.pretty, &ca_list(api)))
}

async fn rotate(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    request.require(Access::Write, Resource::Acl)?;
    // Use one certificate lifetime as the grace period, because every certificate of the former CA expires within that
    // time.
    let grace = (!request.has_parameter("compromised")).then_some(api.limits.certificate_lifetime);
    prepare_ca_operations(api).await?.rotate(grace).await?;
    if grace.is_none() {
        replace_dns_token_at_primary(api, request)
            .await
            .map_err(|error| ApiError::internal(format!("replaced the CA, but {error}")))?;
    }
    Ok(Response::json(request, api.limits.pretty, &ca_list(api)))
}

async fn remove_former_ca(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    request.require(Access::Write, Resource::Acl)?;
    let dependents =
        |state: &State, former: &FormerCa| api.fleet.dependents_of_former_ca(state, former, api.env.clock.wall_ms());
    prepare_ca_operations(api).await?.remove_former_ca(request.path_after_route(), &dependents).await?;
    Ok(Response::json(request, api.limits.pretty, &true))
}

async fn revoke_node(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let node = request.path_after_route();
    if node.is_empty() {
        return Err(ApiError::bad_request("Bad request: missing node name"));
    }
    let operations = prepare_ca_operations(api).await?;
    let is_server = operations.has_ca_key(node);
    if is_server {
        request.require(Access::Write, Resource::Acl)?;
    }
    if !is_server && !request.has_parameter("force") && !is_known(api, node) {
        return Err(ApiError::not_found(RevocationError::UnknownNode(node.to_owned()).to_string()));
    }
    let enforcement = enforcement(api, node).await;
    let checked = api.store.read(|state| enforcement.check(state, node));
    checked.map_err(|error| ApiError::new(StatusCode::CONFLICT, error.to_string()))?;
    if is_server {
        operations.revoke_server(node).await?;
    } else {
        operations.revoke_client(node).await?;
    }
    tracing::info!(node, server = is_server, "revoked a node");
    let (token, key) = tokio::join!(replace_dns_token_at_primary(api, request), wait_for_new_gossip_key(api));
    token.and(key).map_err(|error| ApiError::internal(format!("revoked {node}, but {error}")))?;
    if !request.has_parameter("details") {
        return Ok(Response::json(request, api.limits.pretty, &true));
    }
    let details = RevocationDetails {
        view: RevocationView { rotation: is_server.then(|| ca_list(api)) },
        replaced_gossip_key: api.gossip.inspect(|machine| !machine.keys().is_empty()).await?,
        replaced_dns_token: has_dns_token(api),
    };
    Ok(Response::json(request, api.limits.pretty, &details))
}

fn is_known(api: &ServerApi, node: &str) -> bool {
    api.store.read(|state| is_known_agent(state, node))
        || api.gossip.roster().members.iter().any(|member| member.profile.name.eq_ignore_ascii_case(node))
}

async fn enforcement(api: &ServerApi, node: &str) -> Enforcement {
    let tls = api.agent_tls.settings();
    let transfer = KeyTransfer { gossip: &api.gossip, pool: &api.servers, datacenter: &api.identity.datacenter };
    let mut servers_without_verification = transfer.servers_without_verification().await;
    servers_without_verification.retain(|name| !name.eq_ignore_ascii_case(node));
    if !tls.verify_incoming && servers_without_verification.is_empty() {
        servers_without_verification.push(api.identity.node_name.clone());
    }
    Enforcement {
        servers_without_verification,
        uses_certificate_files: tls.uses_tls_files(),
        allows_auto_encrypt: tls.gives_certificates,
        denies_by_default: denies_by_default(api),
    }
}

/// Waits until the leader has served all requests for a new gossip key.
async fn wait_for_new_gossip_key(api: &ServerApi) -> Result<(), String> {
    let mut changed = api.store.watch(&[KeyRotations::topic()]);
    let requested = api.store.read(KeyRotations::of).requested;
    let completion = async {
        while api.store.read(KeyRotations::of).completed < requested {
            (&mut changed).await;
        }
    };
    timeout(KEY_ROTATION_TIMEOUT, completion).await.map_err(|_| {
        "the gossip key is not replaced yet: the leader keeps trying, so check its log, and upgrade it if it runs 0.11"
            .to_owned()
    })
}

fn has_dns_token(api: &ServerApi) -> bool {
    api.store.read(|state| state.document(Collection::AclToken, DNS_TOKEN_ACCESSOR_ID).value.is_some())
}

/// Replaces the secret of the shared DNS token if a node was ever revoked, because the backup may be older than that.
pub(crate) async fn replace_dns_secret_after_restore(api: &ServerApi) -> Result<(), ApiError> {
    let operations = prepare_ca_operations(api).await?;
    if api.store.read(KeyRotations::of).requested > 0 {
        operations.replace_dns_secret().await?;
    }
    Ok(())
}

async fn rotate_dns_token(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let operations = prepare_ca_operations(api).await?;
    if operations.is_secondary {
        let primary = &api.access.settings.primary;
        let why = format!("the DNS token belongs to the primary datacenter: send this request with ?dc={primary}");
        return Err(ApiError::bad_request(why));
    }
    operations.replace_dns_secret().await?;
    Ok(Response::json(request, api.limits.pretty, &true))
}

/// In a secondary datacenter, has the primary replace the secret of the shared DNS token, with the caller's token.
async fn replace_dns_token_at_primary(api: &ServerApi, request: &Request) -> Result<(), String> {
    let primary = &api.access.settings.primary;
    if primary.is_empty() || !has_dns_token(api) {
        return Ok(());
    }
    let sent = async {
        let path = "/v1/operator/dns-token/rotate";
        api.forward_to_datacenter(
            primary,
            &build_request(Method::POST, path, request.authorizer.token(), Bytes::new())?,
        )
        .await
    };
    let cause = match sent.await {
        Ok(response) if response.status == StatusCode::OK => return Ok(()),
        Ok(Response { status, body: Content::Whole(text), .. }) => {
            format!("{status}: {}", String::from_utf8_lossy(&text))
        }
        Ok(response) => response.status.to_string(),
        Err(error) => error.to_string(),
    };
    Err(format!(
        "the primary datacenter {primary} did not replace the DNS token ({cause}): repeat the command with a global \
         token, once {primary} is reachable and upgraded"
    ))
}

fn ca_list(api: &ServerApi) -> CaList {
    let state = api.store.snapshot();
    let now_ms = api.env.clock.wall_ms();
    let Some(ca) = state.agent_ca() else { return CaList::default() };
    let fingerprint = ca.fingerprint();
    let nodes = state.nodes_with_certificate_from(&ca);
    let current = CaView { fingerprint, status: "current".to_owned(), nodes, ..CaView::default() };
    let view = |former: FormerCa| {
        let CaDependents { nodes, sites, invitations } = api.fleet.dependents_of_former_ca(&state, &former, now_ms);
        let is_trusted = former.is_trusted(now_ms);
        CaView {
            fingerprint: former.ca().fingerprint(),
            status: if is_trusted { "trusted" } else { "withdrawn" }.to_owned(),
            trusted_until: former.trusted_until_ms.filter(|_| is_trusted).map(timestamp).unwrap_or_default(),
            nodes,
            sites,
            invitations,
        }
    };
    let cas = [current].into_iter().chain(state.former_ca_records().into_iter().map(view)).collect();
    CaList { cas, unrecorded_nodes: state.agents_without_recorded_key() }
}
