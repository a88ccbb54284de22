//! Counts failed requests by cause. Only the first of a series is a warning in the log, and a lasting one is a finding.

use agent_http::message::{ApiError, Request, Sender};
use agent_monitor_rules::doctor::faults::{FaultKind, error_class};
use hyper::StatusCode;

use super::{Route, route_of};
use crate::AgentApi;

pub(super) fn record_failed_request(api: &AgentApi, request: &Request, route: &Route, error: &ApiError) {
    let method = &request.method;
    let url = request.url_for_log();
    let from = request.client_address_label();
    let message = request.error_for_log(error.to_string());
    // The pattern contains no name and no secret.
    let faults = &api.env.faults;
    let call = format_args!("{method} {}", route.pattern);
    if error.status().is_server_error() {
        let cause = format!("{call} from {}: {message}", caller(request));
        if faults.record(FaultKind::ServerError, &error_class(&message), &cause) {
            return tracing::warn!(%method, %url, %from, error = %message, "Request error");
        }
        return tracing::debug!(%method, %url, %from, error = %message, "Request error");
    }
    if error.status() == StatusCode::TOO_MANY_REQUESTS {
        faults.record(FaultKind::RateLimit, &caller(request), &call);
    } else if request.authorizer.is_token_unknown() && error.status() == StatusCode::FORBIDDEN {
        faults.record(FaultKind::UnknownToken, &caller(request), &call);
    }
    tracing::debug!(%method, %url, %from, error = %message, "Request refused");
}

/// Counts a request whose body was not read, if the cause is its size.
pub(crate) fn record_oversized_request(api: &AgentApi, request: &Request, error: &ApiError) {
    if error.status() == StatusCode::PAYLOAD_TOO_LARGE {
        let pattern = route_of(&request.method, &request.path).map_or("an unknown route", |route| route.pattern);
        let message = request.error_for_log(error.to_string());
        let cause = format_args!("{} {pattern}: {message}", request.method);
        api.env.faults.record(FaultKind::BodyLimit, &caller(request), &cause);
    }
}

fn caller(request: &Request) -> String {
    let node = request.sender.forwarding_agent().filter(|name| !name.is_empty()).map(|name| format!(" at node {name}"));
    let client = match (request.sender.client_address(), &request.sender) {
        (Some(peer), _) => peer.ip().to_string(),
        (None, Sender::Client { .. }) => "the Unix socket".to_owned(),
        (None, Sender::InProcess { .. } | Sender::Agent) => "the agent itself".to_owned(),
        (None, _) => "a forwarding agent".to_owned(),
    };
    client + node.as_deref().unwrap_or_default()
}
