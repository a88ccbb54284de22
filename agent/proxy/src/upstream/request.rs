//! Sends one HTTP request to an upstream: routes it, rewrites it, and retries it.

use std::pin::pin;

use agent_mesh_rules::routing::{ActionAfterAttempt, AttemptOutcome, RetryPolicy, RoutePolicy, RoutingDecision};
use hyper::header::{HeaderName, HeaderValue, SET_COOKIE};
use hyper::http::request::Parts;
use hyper::{Request, Response, StatusCode};
use tokio::time::{Instant, sleep};

use super::attempts::{Attempt, InstanceSelector};
use super::destinations::RoutingSnapshot;
use super::{NO_INSTANCE_MESSAGE, UpstreamClient};
use crate::NOT_DELIVERED_HEADER;
use crate::context::Settings;
use crate::http::{
    AttemptFailure, Body, Deadline, Head, OutgoingRequest, PREFIX_HEADER, STREAMS_PER_CONNECTION, apply_header_changes,
    apply_request_header_changes, apply_rewrite, normalize_or_reject, remove_header, run_until_deadline, text_response,
};
use crate::listener::Caller;

impl UpstreamClient {
    /// Sends a request. A failure becomes a response with status 502, 503 or 504.
    pub async fn send(&self, mut request: Request<Body>, caller: &Caller) -> Response<Body> {
        remove_header(request.headers_mut(), PREFIX_HEADER);
        self.send_with_policy_overrides(request, caller, &RoutePolicy::default()).await
    }

    /// Sends a gateway's request as [`UpstreamClient::send`] does, but keeps its `X-Forwarded-Prefix`. The timeouts and
    /// retries in `overrides` replace those of the discovery chain.
    pub async fn send_with_policy_overrides(
        &self,
        request: Request<Body>,
        caller: &Caller,
        overrides: &RoutePolicy,
    ) -> Response<Body> {
        let started = Instant::now();
        let (settings, routing) = match self.current_settings_and_routing().await {
            Ok(current) => current,
            Err(error) => {
                self.meter.record(started.elapsed(), true);
                return text_response(StatusCode::SERVICE_UNAVAILABLE, error);
            }
        };
        let (mut head, body) = request.into_parts();
        let logged = settings.start_access_log_entry(&head);
        let response = match normalize_or_reject(&mut head, settings.mesh.normalization) {
            Some(rejection) => rejection,
            None => self.route_and_send(&settings, &routing, (head, body), caller, overrides).await,
        };
        self.meter.record(started.elapsed(), outcome_of(&response).is_failure());
        if let Some(entry) = logged {
            entry.write(&self.context.service, &self.upstream.label(), caller, response.status());
        }
        response
    }

    async fn route_and_send(
        &self,
        settings: &Settings,
        routing: &RoutingSnapshot,
        (mut head, mut body): (Parts, Body),
        caller: &Caller,
        overrides: &RoutePolicy,
    ) -> Response<Body> {
        let settings = settings.effective_upstream_settings(&self.upstream);
        let random = &self.context.host.env.random;
        let selection = match routing.table.route_request(&Head(&head), random.u64()) {
            Ok(selection) => selection,
            Err(error) => return text_response(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
        };
        let RoutingDecision { policy, resolution, .. } = selection;
        let source = caller.address.map(|address| address.ip());
        let affinity = resolution.balancer.affinity(Some(&Head(&head)), source, random.u64());
        let Some(redirects) = apply_rewrite(&mut head, selection.rewrite) else {
            return text_response(StatusCode::BAD_REQUEST, "the rewritten path is invalid");
        };
        selection
            .request_headers
            .iter()
            .for_each(|changes| apply_request_header_changes(changes, &mut head, &mut body));

        let total = overrides.request_timeout.or(policy.request_timeout).or(resolution.request_timeout);
        let mut deadline = Deadline::new(total, overrides.idle_timeout.or(policy.idle_timeout));
        let retry = if overrides.retry.is_enabled() { &overrides.retry } else { &policy.retry };
        let protocol = settings.protocol.unwrap_or(routing.table.protocol);
        let outgoing = OutgoingRequest::new(head, body, protocol, &self.upstream.service, deadline.as_ref());
        let exchange = async {
            let streams = if outgoing.is_http2() { STREAMS_PER_CONNECTION } else { 1 };
            let slot = match self.limiter.admit_request(&settings, streams).await {
                Ok(slot) => slot,
                Err(error) => return text_response(StatusCode::SERVICE_UNAVAILABLE, error),
            };
            let in_flight = self.context.host.metrics.in_flight.try_acquire_slot(None);
            let mut attempts = InstanceSelector::new(&self.context, routing, resolution, &settings, affinity.hash);
            attempts.private = outgoing.per_client_pools();
            let result = self.send_with_retries(attempts, &outgoing, retry).await;
            let mut response =
                result.unwrap_or_else(|failure| failure.into_response(&self.upstream.service, &outgoing, &self.log));
            response.body_mut().retain_until_end((slot, in_flight));
            response
        };
        let Some(mut response) = run_until_deadline(&mut deadline, pin!(exchange)).await else {
            return text_response(StatusCode::GATEWAY_TIMEOUT, "the upstream request timed out");
        };
        response.body_mut().set_deadline(deadline);
        let headers = response.headers_mut();
        redirects.apply(headers);
        selection.response_headers.iter().for_each(|changes| apply_header_changes(changes, headers));
        for cookie in affinity.cookies.into_iter().filter_map(|cookie| HeaderValue::try_from(cookie).ok()) {
            headers.append(SET_COOKIE, cookie);
        }
        response
    }

    /// Tries instances until one responds. If an attempt fails before the instance has received the request, tries the
    /// next instance. Otherwise, resends the request only if `retry` allows it.
    async fn send_with_retries(
        &self,
        mut attempts: InstanceSelector<'_>,
        outgoing: &OutgoingRequest,
        retry: &RetryPolicy,
    ) -> Result<Response<Body>, AttemptFailure> {
        let mut last_failure = None;
        loop {
            let attempt = attempts.next().await;
            let result = match &attempt {
                Some(attempt) => tokio::select! {
                    biased;
                    result = self.send_to_instance(&attempts, attempt, outgoing) => result,
                    () = attempts.until_link_is_silent(attempt, outgoing) => {
                        attempts.exclude_destination(attempt);
                        Err(AttemptFailure::silent_link(outgoing))
                    }
                },
                None => Err(last_failure
                    .take()
                    .unwrap_or_else(|| AttemptFailure::unreachable(NO_INSTANCE_MESSAGE.to_owned()))),
            };
            let outcome = result.as_ref().map_or_else(|failure| failure.outcome, outcome_of);
            if let Some(attempt) = attempt.as_ref().filter(|_| !outgoing.is_aborted()) {
                attempts.record_passive_health_result(attempt, outcome.is_failure());
            }
            let instance = attempt.as_ref().map(Attempt::key);
            let random = self.context.host.env.random.u64();
            match outgoing.can_resend().then(|| attempts.history.record_attempt(instance, outcome, retry, random)) {
                Some(ActionAfterAttempt::OtherInstance) => last_failure = result.err(),
                Some(ActionAfterAttempt::Retry(backoff)) => {
                    drop((result, attempt));
                    sleep(backoff).await;
                }
                Some(ActionAfterAttempt::Finish) | None => {
                    let mut response = result?;
                    response.body_mut().retain_until_end(attempt.map(|attempt| attempt.active));
                    return Ok(response);
                }
            }
        }
    }

    async fn send_to_instance(
        &self,
        attempts: &InstanceSelector<'_>,
        attempt: &Attempt<'_>,
        outgoing: &OutgoingRequest,
    ) -> Result<Response<Body>, AttemptFailure> {
        if !outgoing.is_http2() {
            attempts.trim_idle_connections(attempt, self.limiter.active.count());
        }
        let pool = &attempt.active.0.pool;
        let mut response = pool.send(&attempts.dialer(attempt), attempts.pool_limits(), outgoing).await?;
        let undelivered = response.headers_mut().remove(NOT_DELIVERED_HEADER);
        match undelivered.is_some_and(|service| service.as_bytes().eq_ignore_ascii_case(attempt.service().as_bytes())) {
            true => Err(AttemptFailure::unreachable(format!(
                "the proxy of {} did not deliver the request",
                attempt.service()
            ))),
            false => Ok(response),
        }
    }
}

fn outcome_of(response: &Response<Body>) -> AttemptOutcome {
    static GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
    static RATE_LIMITED: HeaderName = HeaderName::from_static("x-envoy-ratelimited");
    let headers = response.headers();
    AttemptOutcome::Response {
        status: response.status().as_u16(),
        grpc_status: headers.get(&GRPC_STATUS).and_then(|code| code.to_str().ok()?.parse().ok()),
        rate_limited: headers.contains_key(&RATE_LIMITED),
    }
}
