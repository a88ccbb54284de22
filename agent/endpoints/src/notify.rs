//! `/v1/notify`: the status of the notifiers, test messages, and the notifiers' metrics.

use agent_cluster::notify::Notifiers;
use agent_compat::sort::CompactSort;
use agent_core::state::State;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use agent_monitor_rules::alert::queue::{OpenAlert, Queue};
use agent_monitor_rules::alert::status::TestMessageResult;
use agent_node_rules::plugin::notification::Notification;
use agent_runtime::telemetry::exposition::Gauge;
use futures_util::future::join_all;
use hyper::StatusCode;

use super::ServerApi;
use super::routes::{Route, ServingLocation, route};

pub(super) const ROUTES: &[Route] = &[
    route!(GET "/v1/notify/status" => show_notifier_status)
        .with_permission(Access::Read, Resource::Operator)
        .with_serving_location(ServingLocation::Leader),
    route!(PUT "/v1/notify/test" => send_test_notification).with_permission(Access::Write, Resource::Operator),
];

async fn show_notifier_status(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    api.server().barrier().await?;
    let may_read = |alert: &OpenAlert| {
        let allows = |resource| request.authorizer.allows(Access::Read, resource);
        alert.labels.get("node").is_none_or(|node| allows(Resource::Node(node)))
            && alert.labels.get("service").is_none_or(|service| allows(Resource::Service(service)))
    };
    let state = api.store.snapshot();
    let mut statuses = api.notifiers.statuses(&state);
    for status in &mut statuses {
        status.alerts = Queue::new(&state, &status.name).alerts().filter(may_read).collect();
        status.alerts.compact_sort_by_key(|alert| alert.started_at_ms);
    }
    Ok(Response::json(request, api.limits.pretty, &statuses))
}

/// Sends a test notification. This runs on the server that receives the request, so that a follower can be tested
/// before it becomes the leader.
async fn send_test_notification(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let declared = api.notifiers.declarations();
    let server = &api.identity.node_name;
    let wanted = request.parameter("name").filter(|name| !name.is_empty());
    if let Some(name) = wanted.filter(|name| !declared.contains_key(*name)) {
        let message = format!("server {server} has no notify block named {name:?}: see `lictor notify status`");
        return Err(ApiError::new(StatusCode::NOT_FOUND, message));
    }
    let sample = &Notification::sample(&api.identity.datacenter, server, api.env.clock.wall_ms());
    let names = declared.keys().filter(|name| wanted.is_none_or(|wanted| wanted == name.as_str()));
    let results = join_all(names.map(|name| async move {
        let error = api.notifiers.send(name, sample).await.err().map(|error| error.to_string());
        TestMessageResult { name: name.clone(), server: server.clone(), error }
    }));
    Ok(Response::json(request, api.limits.pretty, &results.await))
}

/// The gauges of every notifier.
pub(crate) fn gauges(notifiers: &Notifiers, state: &State) -> Vec<Gauge> {
    let gauges = notifiers.statuses(state).into_iter().flat_map(|status| {
        let attempts = notifiers.attempts(&status.name);
        [
            ("notify.alerts", status.open_alerts as u64),
            ("notify.queued", status.queued),
            ("notify.dropped", status.dropped),
            ("notify.delivered", attempts.delivered),
            ("notify.failed", attempts.failed),
        ]
        .map(|(name, value)| Gauge {
            name: name.into(),
            labels: vec![("notifier".into(), status.name.clone())],
            value: value as f64,
        })
    });
    gauges.collect()
}
