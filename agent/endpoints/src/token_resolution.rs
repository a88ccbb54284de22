//! Resolves the token of a request before its handler runs. A blocking query is authorized again before it returns.
//!
//! A token must be as new as the state that the request uses. A server therefore catches up before it resolves the
//! token of a write. For a read, the handler decides how new the state must be, and the token is checked again afterward.

use std::sync::Arc;

use agent_cluster::acl::{PERMISSION_DENIED_MESSAGE, TokenPermissions, UnknownToken};
use agent_core::acl::resolve::permission_change_topics;
use agent_core::digest::Digest;
use agent_core::forwarding::Urgency;
use agent_core::state::tables::Index;
use agent_http::message::authorize::Authorizer;
use agent_http::message::{ApiError, Request};
use agent_runtime::telemetry::Timer;
use hyper::{Method, StatusCode};
use tokio::time::Instant;

use super::read::{Consistency, barrier};
use super::routes::{Handler, Route, RouteKind, RoutePermission, named_peer, remote_datacenter};
use super::{Api, ServerApi};

/// The text that appears in the error message when a token cannot be resolved during an outage. Callers recognize that
/// error by this text.
pub(super) const UNRESOLVED_TOKEN_MESSAGE: &str = "the token cannot be resolved";

/// The parameters that make a read wait for a change.
const BLOCKING_PARAMETERS: [&str; 2] = ["index", "hash"];

/// Whether this server must catch up with the leader before it resolves the request's token.
pub(super) fn must_catch_up_first(api: &ServerApi, request: &Request, route: &Route) -> bool {
    if !api.access.requires_authorization(request.authorizer.token()) || remote_datacenter(api, request).is_some() {
        return false;
    }
    // The handlers of the first two cases call `require_unchanged_permissions`.
    match route.kind {
        _ if route.needs.urgency == Urgency::Renewal => false,
        RouteKind::Transaction => !request.has_parameter("stale"),
        // A peer gets no token, so no later check would see newer state.
        _ if route.is_read => {
            named_peer(request).is_some() && !request.has_parameter("stale") && !request.has_parameter("cached")
        }
        _ => true,
    }
}

/// Rejects a request whose token has been deleted or changed since it was resolved.
pub(super) fn require_unchanged_permissions(api: &ServerApi, request: &Request) -> Result<(), ApiError> {
    let Some(before) = permissions_fingerprint(&request.authorizer) else { return Ok(()) };
    match api.access.resolve_cached(&api.store, request.authorizer.token())? {
        Some(now) if now.mark != before => {
            Err(ApiError::internal("the token's permissions changed during the request: try again"))
        }
        _ => Ok(()),
    }
}

/// Returns a function that tells whether the request's token still has the permissions with which it was resolved.
pub(super) fn permissions_check(api: &ServerApi, request: &Request) -> Option<impl Fn() -> bool + Send + use<>> {
    let before = permissions_fingerprint(&request.authorizer)?;
    let access = api.access.clone();
    let store = api.store.clone();
    let token = request.authorizer.token().to_owned();
    Some(move || access.resolve_cached(&store, &token).is_ok_and(|now| now.is_none_or(|now| now.mark == before)))
}

/// Whether the request's token has changed after a read that began at the Raft index `index`.
pub(super) async fn has_token_changed_since(
    api: &ServerApi,
    request: &Request,
    index: Index,
    was_denied: bool,
) -> bool {
    if request.authorizer.resolved_token().is_none() {
        return false;
    }
    if was_denied && !request.has_parameter("stale") && api.consensus.has_leader() {
        // The permission may be newer than this server's state. The denial stands if the server cannot catch up.
        let _ = Box::pin(barrier(api, Consistency::Default)).await;
    }
    api.store.read(|state| state.index) != index && require_unchanged_permissions(api, request).is_err()
}

/// Resolves the token of a request that this datacenter authorizes.
pub(super) async fn resolve_token(api: &Api, request: &mut Request, route: &Route) -> Result<(), ApiError> {
    match (route.handler, api) {
        (Handler::Server(_), Api::Server(server)) => resolve_token_on_server(server, request, route).await,
        _ => resolve_token_on_any_agent(api, request, route).await,
    }
}

/// Resolves a token for work that needs no replicated state. That also succeeds with the recovery token, on a client
/// agent, and while this server's disk keeps its state outdated.
pub(super) async fn resolve_token_on_any_agent(
    api: &Api,
    request: &mut Request,
    route: &Route,
) -> Result<(), ApiError> {
    let token = request.authorizer.token();
    let found = match api {
        _ if !api.access.settings.enabled => None,
        _ if let Some(recovery) = api.access.resolve_recovery_token(token) => Some(Ok(Some(recovery))),
        Api::Client(client) => Some(Box::pin(client.permissions(token)).await),
        Api::Server(server) if server.consensus.leader_if_local_disk_is_faulty().is_some() => {
            Box::pin(server.fetch_permissions_from_leader(token)).await
        }
        Api::Server(_) => None,
    };
    match (found, api) {
        (Some(found), _) => apply_token_permissions(request, route, found),
        (None, Api::Server(server)) => resolve_token_on_server(server, request, route).await,
        (None, Api::Client(_)) => Ok(()),
    }
}

/// Resolves a token with this server's state.
pub(super) async fn resolve_token_on_server(
    api: &ServerApi,
    request: &mut Request,
    route: &Route,
) -> Result<(), ApiError> {
    if api.store.is_behind_leader() && depends_on_replicated_state(api, request, route) {
        // Catch up first: after a power cut, the outdated state could accept a deleted token or serve an empty catalog.
        Box::pin(barrier(api, if request.has_parameter("stale") { Consistency::Stale } else { Consistency::Default }))
            .await?;
    }
    if !api.access.requires_authorization(request.authorizer.token()) {
        return Ok(());
    }
    if route.kind == RouteKind::Status {
        // Health probes call the status endpoints, which need no permission and must not wait for the primary
        // datacenter. So skip the token lookup, and treat the token as unknown.
        return apply_token_permissions(request, route, Err(UnknownToken));
    }
    let is_required = route.right != RoutePermission::Nothing;
    let found = look_up_token(api, request.authorizer.token(), is_required || request.method == Method::PUT).await?;
    if is_required {
        reject_unresolved_token(api, &found)?;
    }
    apply_token_permissions(request, route, found)
}

/// Resolves a token as [`resolve_token_on_server`] does, for an operation that runs in process and needs a valid token.
pub(super) async fn resolve_authorizer(api: &ServerApi, token: &str) -> Result<Authorizer, ApiError> {
    if api.store.is_behind_leader() {
        Box::pin(barrier(api, Consistency::Default)).await?;
    }
    if api.store.is_import_pending() {
        Box::pin(crate::migration::require_finished_import(api)).await?;
    }
    let mut authorizer = Authorizer::new(token.to_owned());
    if api.access.requires_authorization(token) {
        let found = look_up_token(api, token, true).await?;
        reject_unresolved_token(api, &found)?;
        authorizer.restrict_to_permissions(Ok(found?));
    }
    Ok(authorizer)
}

/// Returns the authorizer for `token`, on a server or a client agent. The lookup is the same as in
/// [`resolve_token_on_any_agent`], but needs no HTTP request. Fails if the token is unknown.
pub(super) async fn resolve_authorizer_on_any_agent(api: &Api, token: &str) -> Result<Authorizer, ApiError> {
    let mut local = Authorizer::new(token.to_owned());
    if api.access.settings.enabled {
        local.restrict_to_permissions(Ok(match (api.access.resolve_recovery_token(token), api) {
            (Some(recovery), _) => Some(recovery),
            (None, Api::Server(server)) => match Box::pin(server.fetch_permissions_from_leader(token)).await {
                Some(found) => found?,
                None => return resolve_authorizer(server, token).await,
            },
            (None, Api::Client(client)) => client.permissions(token).await?,
        }));
    }
    Ok(local)
}

/// Looks up a token. With `retry`, an unknown token is looked up again once this server has caught up.
async fn look_up_token(
    api: &ServerApi,
    token: &str,
    retry: bool,
) -> Result<Result<TokenPermissions, UnknownToken>, ApiError> {
    let started = Instant::now();
    let mut found = api.access.resolve(&api.store, token).await;
    api.metrics.record_duration(Timer::ResolveToken, started.elapsed().as_secs_f64() * 1000.0);
    if found.is_err() && retry {
        // Catch up and look again, because the token may be newer than this server's state.
        Box::pin(barrier(api, Consistency::Default)).await?;
        if Digest::of(token.as_bytes()) == Digest::of(api.access.settings.first_secret.0.as_bytes()) {
            // Right after the first election, the configured bootstrap token may not exist yet, so create it now.
            Box::pin(super::acl::create_initial_management_token(api)).await?;
        }
        found = api.access.resolve_cached(&api.store, token);
    }
    Ok(found)
}

fn reject_unresolved_token(api: &ServerApi, found: &Result<TokenPermissions, UnknownToken>) -> Result<(), ApiError> {
    let is_unresolved = matches!(found, Ok(Some(token)) if token.is_denied_by_down_policy());
    if is_unresolved {
        // Return an error instead of a filtered result. An unresolved token would get an empty list, which would look
        // as if every service were gone.
        let primary = &api.access.settings.primary;
        let why = format!(
            "{PERMISSION_DENIED_MESSAGE}: {UNRESOLVED_TOKEN_MESSAGE} while primary datacenter {primary} is unreachable"
        );
        return Err(ApiError::new(StatusCode::FORBIDDEN, why));
    }
    Ok(())
}

/// Whether the response or its authorization depends on this server's replicated state.
fn depends_on_replicated_state(api: &ServerApi, request: &Request, route: &Route) -> bool {
    let reads_state = matches!(route.handler, Handler::Server(_)) && !request.path.starts_with("/v1/operator/");
    let needs_token = api.access.settings.enabled && route.right != RoutePermission::Nothing;
    route.kind != RouteKind::Status && (reads_state || needs_token)
}

fn apply_token_permissions(
    request: &mut Request,
    route: &Route,
    found: Result<TokenPermissions, UnknownToken>,
) -> Result<(), ApiError> {
    let is_accepted = found.is_ok() || route.right == RoutePermission::Nothing;
    request.authorizer.restrict_to_permissions(found);
    if is_accepted { Ok(()) } else { Err(UnknownToken.into()) }
}

/// Whether a read must be authorized again before it returns. This is true for a blocking query, and for a read of the
/// changes after an index (`?since=`).
///
/// The token's permissions may change while such a read runs. The response would then be filtered by the old
/// permissions but carry the new index. A client that continues from that index would miss the records that became
/// readable.
pub(super) fn needs_reauthorization(request: &Request) -> bool {
    is_blocking_query(request) || request.method == Method::GET && request.has_parameter("since")
}

/// Whether a read waits for a change.
pub(super) fn is_blocking_query(request: &Request) -> bool {
    request.method == Method::GET && BLOCKING_PARAMETERS.iter().any(|name| request.has_parameter(name))
}

/// Resolves when a token's permissions differ from those in its authorizer.
pub(super) fn wait_for_permission_change<'a>(
    api: &'a ServerApi,
    authorizer: &Authorizer,
) -> impl Future<Output = ()> + use<'a> {
    let resolved = authorizer.resolved_token().map(|before| (authorizer.token().to_owned(), Arc::clone(before)));
    async move {
        let Some((token, before)) = resolved else { return std::future::pending().await };
        let mut changed = api.store.watch(&permission_change_topics(Some(&before.accessor)));
        while matches!(api.access.resolve_cached(&api.store, &token), Ok(Some(now)) if now.mark == before.mark) {
            (&mut changed).await;
        }
    }
}

/// Returns a digest that identifies a token's permissions.
pub(super) fn permissions_fingerprint(authorizer: &Authorizer) -> Option<Digest> {
    authorizer.resolved_token().map(|token| token.mark)
}

/// Makes a blocking query return at once when it is repeated.
pub(super) fn remove_blocking_parameters(request: &mut Request) {
    request.query.retain(|(name, _)| !BLOCKING_PARAMETERS.contains(&name.as_str()));
}
