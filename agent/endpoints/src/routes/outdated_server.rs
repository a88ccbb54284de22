//! What a server does while its state is too old for a request: it catches up, or lets the leader stand in for it.

use agent_cluster::acl::is_delegated_token;
use agent_http::message::{ApiError, Request, Response};
use hyper::Method;
use tokio::time::Instant;

use super::dispatch::{serve, shorten_wait};
use super::{Route, RouteKind, remote_datacenter};
use crate::{Api, ServerApi, migration, token_resolution};

/// Waits until the state is new enough to resolve the request's token. Returns the response if the leader has served
/// the request instead, or if the wait has failed.
pub(super) async fn prepare_state(
    api: &ServerApi,
    request: &mut Request,
    route: &Route,
) -> Option<Result<Response, ApiError>> {
    if migration::needs_import(api, request, route)
        && let Err(error) = Box::pin(migration::require_finished_import(api)).await
    {
        return Some(Err(error));
    }
    if let Some(answered) = forward_if_lagging(api, request, route).await {
        return Some(answered);
    }
    if token_resolution::must_catch_up_first(api, request, route) {
        catch_up_or_forward(api, request, route).await
    } else {
        None
    }
}

/// Waits until this server has the current state. Returns the response if the leader is quicker to serve the request.
async fn catch_up_or_forward(
    api: &ServerApi,
    request: &mut Request,
    route: &Route,
) -> Option<Result<Response, ApiError>> {
    let may_forward = can_leader_serve(api, request, route);
    if route.kind == RouteKind::KvWrite
        && may_forward
        && api.consensus.remote_leader().is_some()
        && let Some(answered) = Box::pin(api.forward_kv_write(request)).await
    {
        return Some(answered);
    }
    let server = api.server();
    let caught_up = tokio::select! {
        biased;
        caught_up = server.barrier() => caught_up,
        () = api.consensus.wait_until_lagging(), if may_forward => match Box::pin(api.forward_to_leader(request)).await {
            None => Box::pin(server.barrier()).await,
            answered => return answered,
        }
    };
    let error = caught_up.err()?;
    let cannot_catch_up = api.consensus.has_left_cluster()
        || api.consensus.is_lagging()
        || api.consensus.leader_if_local_disk_is_faulty().is_some();
    // The leader must not mistake a request from another datacenter for a local one.
    let forwarded = if cannot_catch_up && !request.sender.is_remote() {
        Box::pin(api.forward_to_leader(request)).await
    } else {
        None
    };
    forwarded.or(Some(Err(error.into())))
}

/// Lets the leader serve a request that needs the current state, while a slow link keeps this server behind.
pub(super) async fn forward_if_lagging(
    api: &ServerApi,
    request: &Request,
    route: &Route,
) -> Option<Result<Response, ApiError>> {
    let needs_leader = api.consensus.is_lagging() && can_leader_serve(api, request, route);
    if needs_leader { Box::pin(api.forward_to_leader(request)).await } else { None }
}

fn can_leader_serve(api: &ServerApi, request: &Request, route: &Route) -> bool {
    !request.sender.is_remote()
        && !is_delegated_token(request.authorizer.token())
        && !request.has_parameter("stale")
        && route.kind != RouteKind::Status
        && remote_datacenter(api, request).is_none()
}

/// Serves a request, or forwards it to the leader while this server cannot write to its disk. The disk can also fail
/// during a read, such as a blocking query, which then continues at the leader.
pub(super) async fn serve_unless_disk_is_faulty(
    api: &Api,
    server: &ServerApi,
    request: &mut Request,
    route: &Route,
) -> Result<Response, ApiError> {
    let started = Instant::now();
    let is_faulty = || server.consensus.leader_if_local_disk_is_faulty().is_some();
    if !is_faulty() || is_answerable_without_leader(server, request) {
        let answered = serve(api, request, route).await;
        if answered.is_ok() || request.method != Method::GET || !is_faulty() {
            return answered;
        }
        shorten_wait(request, started);
    }
    let forwarded = Instant::now();
    // A `stale` query returns once this server has recovered. It would miss changes if that leader lost power later.
    let at_leader = Box::pin(async {
        tokio::select! {
            biased;
            answered = server.forward_to_leader(request) => answered,
            () = server.store.wait_until_ready_for_stale_reads(), if is_stale_read(request) => None,
        }
    });
    match at_leader.await {
        // The old data may have become usable, because the leader is gone.
        Some(Err(_)) if is_answerable_without_leader(server, request) => {}
        Some(answered) => return answered,
        None => {}
    }
    shorten_wait(request, forwarded);
    Box::pin(serve(api, request, route)).await
}

/// Whether the request is a `stale` read, and this server has everything that the leader is known to have committed.
/// A leader that has restarted and lacks a quorum could not answer such a read.
fn is_answerable_without_leader(api: &ServerApi, request: &Request) -> bool {
    is_stale_read(request) && api.store.is_ready_for_stale_reads()
}

fn is_stale_read(request: &Request) -> bool {
    request.method == Method::GET && request.has_parameter("stale")
}
