//! Resolves the token of a request before its handler runs. A blocking query is authorized again before it returns.

use agent_cluster::acl::{PERMISSION_DENIED_MESSAGE, TokenPermissions, UnknownToken};
use agent_core::acl::resolve::permission_change_topics;
use agent_core::digest::Digest;
use agent_http::message::authorize::Authorizer;
use agent_http::message::{ApiError, Request, Response};
use agent_runtime::telemetry::Timer;
use hyper::{Method, StatusCode};
use tokio::time::Instant;

use super::read::{Consistency, barrier};
use super::routes::{
    Handler, LocalHandler, Route, RoutePermission, ServerHandler, ServingLocation, check_route_access,
    remote_datacenter,
};
use super::{Api, ServerApi};

/// Part of the error for a token that cannot be resolved during an outage.
pub(super) const UNRESOLVED_TOKEN_MESSAGE: &str = "the token cannot be resolved";

/// The parameters that make a read wait for a change.
const BLOCKING_PARAMETERS: [&str; 2] = ["index", "hash"];

/// Resolves the token of a request that this agent answers itself.
pub(super) async fn resolve_token_for_local_request(
    api: &Api,
    request: &mut Request,
    route: &Route,
) -> Result<(), ApiError> {
    if !api.access.settings.enabled {
        return Ok(());
    }
    let found = match (api.access.recovery_permissions(request.authorizer.token()), api) {
        (Some(recovery), _) => Ok(Some(recovery)),
        (None, Api::Server(server)) => return resolve_token_for_member_handler(server, request, route).await,
        (None, Api::Client(client)) => Box::pin(client.permissions(request.authorizer.token())).await,
    };
    apply_token_permissions(request, route, found)
}

/// Resolves the token of a request as [`resolve_token_on_server`] does, for a handler that does not read the replicated
/// state. Such a handler works even while the state is outdated.
pub(super) async fn resolve_token_for_member_handler(
    api: &ServerApi,
    request: &mut Request,
    route: &Route,
) -> Result<(), ApiError> {
    if api.access.settings.enabled
        && api.consensus.leader_during_disk_fault().is_some()
        && let Some(found) = Box::pin(api.permissions_at_leader(request.authorizer.token())).await
    {
        return apply_token_permissions(request, route, found);
    }
    resolve_token_on_server(api, request, route).await
}

/// Resolves the token of a request on a server. Skips a request for another datacenter, because that datacenter
/// authorizes it.
pub(super) async fn resolve_token_on_server(
    api: &ServerApi,
    request: &mut Request,
    route: &Route,
) -> Result<(), ApiError> {
    if api.store.is_behind() && depends_on_replicated_state(api, request, route) {
        // Catch up first: after a power cut, the outdated state could accept a deleted token or serve an empty catalog.
        Box::pin(barrier(api, if request.has_parameter("stale") { Consistency::Stale } else { Consistency::Default }))
            .await?;
    }
    if !api.access.requires_authorization(request.authorizer.token())
        || route.reach != ServingLocation::Here && remote_datacenter(api, request).is_some()
    {
        return Ok(());
    }
    if request.path.starts_with("/v1/status/") {
        // Skip the token lookup, because health probes need no permission and must not wait for the primary datacenter.
        return apply_token_permissions(request, route, Err(UnknownToken));
    }
    let is_required = route.right != RoutePermission::Nothing;
    let found = resolve(api, request.authorizer.token(), is_required || request.method == Method::PUT).await?;
    if is_required {
        reject_unresolved_token(api, &found)?;
    }
    apply_token_permissions(request, route, found)
}

/// Resolves a token as [`resolve_token_on_server`] does, for an operation that runs in process and needs a valid token.
pub(super) async fn resolve_authorizer(api: &ServerApi, token: &str) -> Result<Authorizer, ApiError> {
    if api.store.is_behind() {
        Box::pin(barrier(api, Consistency::Default)).await?;
    }
    let mut authorizer = Authorizer::new(token.to_owned());
    if api.access.requires_authorization(token) {
        let found = resolve(api, token, true).await?;
        reject_unresolved_token(api, &found)?;
        authorizer.restrict_to_permissions(Ok(found?));
    }
    Ok(authorizer)
}

/// Resolves a token as [`resolve_token_for_local_request`] does, for an operation that runs in process and needs a
/// valid token.
pub(super) async fn local_authorizer(api: &Api, token: &str) -> Result<Authorizer, ApiError> {
    let mut local = Authorizer::new(token.to_owned());
    if api.access.settings.enabled {
        local.restrict_to_permissions(Ok(match (api.access.recovery_permissions(token), api) {
            (Some(recovery), _) => Some(recovery),
            (None, Api::Server(server)) => match Box::pin(server.permissions_at_leader(token)).await {
                Some(found) => found?,
                None => return resolve_authorizer(server, token).await,
            },
            (None, Api::Client(client)) => client.permissions(token).await?,
        }));
    }
    Ok(local)
}

/// Looks up a token. With `retry`, an unknown token is looked up again once this server has caught up.
async fn resolve(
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
        if token == api.access.settings.first_secret.0 {
            // Right after the first election, the configured bootstrap token may not exist yet, so create it now.
            Box::pin(super::acl::create_initial_management_token(api)).await?;
        }
        found = api.access.resolve_cached(&api.store, token);
    }
    Ok(found)
}

fn reject_unresolved_token(api: &ServerApi, found: &Result<TokenPermissions, UnknownToken>) -> Result<(), ApiError> {
    let is_unresolved = matches!(found, Ok(Some(token)) if token.is_unresolved());
    if is_unresolved {
        // Fail the request. Otherwise ACL filtering would empty a list, which would look as if every service were gone.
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
    let is_remote = route.reach != ServingLocation::Here && remote_datacenter(api, request).is_some();
    let reads_state = matches!(route.handler, Handler::Server(_)) && !request.path.starts_with("/v1/operator/");
    let needs_token = api.access.settings.enabled && route.right != RoutePermission::Nothing;
    !is_remote && !request.path.starts_with("/v1/status/") && (reads_state || needs_token)
}

fn apply_token_permissions(
    request: &mut Request,
    route: &Route,
    found: Result<TokenPermissions, UnknownToken>,
) -> Result<(), ApiError> {
    let is_accepted = found.is_ok() || route.right == RoutePermission::Nothing;
    request.authorizer.restrict_to_permissions(found);
    if is_accepted { Ok(()) } else { Err(request.permission_error()) }
}

/// Whether a read must be authorized again before it returns: true for a blocking read, and for a read with `since`.
/// Without the second authorization, a response could be filtered by old permissions but carry a newer index. Later
/// requests that start from that index would then miss the records that became readable.
pub(super) fn needs_reauthorization(request: &Request) -> bool {
    request.method == Method::GET
        && (request.has_parameter("since") || BLOCKING_PARAMETERS.iter().any(|name| request.has_parameter(name)))
}

/// Runs a blocking query of the replicated state. The query returns as soon as its token's permissions change.
pub(super) async fn run_blocking_on_server(
    api: &ServerApi,
    request: &mut Request,
    route: &Route,
    handler: ServerHandler,
) -> Result<Response, ApiError> {
    let mut before = permissions_fingerprint(&request.authorizer);
    let mut result = tokio::select! {
        biased;
        result = handler(api, request) => Some(result),
        () = permissions_changed(api, &request.authorizer) => None,
    };
    // Loop, because the handler must run again after a permission change. The rerun waits for this server to catch up,
    // and the permissions can change again during that wait.
    loop {
        Box::pin(resolve_token_on_server(api, request, route)).await?;
        if let Some(result) = result.filter(|_| permissions_fingerprint(&request.authorizer) == before) {
            return result;
        }
        before = permissions_fingerprint(&request.authorizer);
        remove_blocking_parameters(request);
        check_route_access(api, request, route)?;
        result = Some(handler(api, request).await);
    }
}

/// Runs a blocking query of this agent's own state.
pub(super) async fn run_blocking_locally(
    api: &Api,
    request: &mut Request,
    route: &Route,
    handler: LocalHandler,
) -> Result<Response, ApiError> {
    let before = permissions_fingerprint(&request.authorizer);
    let result = handler(api, request).await;
    Box::pin(resolve_token_for_local_request(api, request, route)).await?;
    if permissions_fingerprint(&request.authorizer) == before {
        return result;
    }
    remove_blocking_parameters(request);
    check_route_access(api, request, route)?;
    handler(api, request).await
}

/// Resolves when a token's permissions differ from those in its authorizer.
pub(super) async fn permissions_changed(api: &ServerApi, authorizer: &Authorizer) {
    let Some(before) = authorizer.resolved_permissions() else { return std::future::pending().await };
    let mut changed = api.store.watch(&permission_change_topics(Some(&before.accessor)));
    while matches!(api.access.resolve_cached(&api.store, authorizer.token()), Ok(Some(now)) if now.mark == before.mark)
    {
        (&mut changed).await;
    }
}

/// Returns a digest that identifies a token's permissions.
pub(super) fn permissions_fingerprint(authorizer: &Authorizer) -> Option<Digest> {
    authorizer.resolved_permissions().map(|token| token.mark)
}

fn remove_blocking_parameters(request: &mut Request) {
    request.query.retain(|(name, _)| !BLOCKING_PARAMETERS.contains(&name.as_str()));
}
