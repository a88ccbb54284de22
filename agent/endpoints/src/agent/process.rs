//! `/v1/agent`: reload, leave, maintenance, metrics, shortages and log streaming.

use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use agent_node_rules::local::Input;
use agent_runtime::task::{spawn, spawn_blocking};
use agent_runtime::telemetry::Level;
use agent_runtime::telemetry::exposition::Gauge;
use bytes::Bytes;
use hyper::StatusCode;
use tokio::sync::mpsc;

use super::service::maintenance_parameters;
use crate::read::check_namespace;
use crate::routes::{Route, route};
use crate::{Api, autopilot, gauges};

/// The number of log lines buffered per client. While the buffer is full, the logger drops new lines.
const MONITOR_BUFFERED_LINES_MAX: usize = 64;

pub(crate) const ROUTES: &[Route] = &[
    route!(here PUT "/v1/agent/maintenance" => set_node_maintenance),
    route!(here PUT "/v1/agent/reload" => reload).with_agent_permission(Access::Write),
    route!(here PUT "/v1/agent/leave" => leave).with_agent_permission(Access::Write),
    route!(here GET "/v1/agent/metrics" => metrics).with_agent_permission(Access::Read),
    route!(here GET "/v1/agent/monitor" => stream_log).with_agent_permission(Access::Read),
    route!(here GET "/v1/agent/shortages" => list_resource_shortages).with_agent_permission(Access::Read),
];

async fn set_node_maintenance(api: &Api, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let (enable, reason) = maintenance_parameters(request)?;
    request.require(Access::Write, Resource::Node(&api.identity.node_name))?;
    api.local.send(Input::NodeMaintenance { enable, reason }).await?;
    Ok(Response::empty(StatusCode::OK))
}

async fn reload(api: &Api, _: &Request) -> Result<Response, ApiError> {
    api.control.reload().await.map_err(ApiError::internal)?;
    Ok(Response::empty(StatusCode::OK))
}

async fn leave(api: &Api, _: &Request) -> Result<Response, ApiError> {
    api.control.leave().await.map_err(ApiError::internal)?;
    Ok(Response::empty(StatusCode::OK))
}

async fn metrics(api: &Api, request: &Request) -> Result<Response, ApiError> {
    if !request.wants_prometheus() {
        return Ok(Response::json(
            request,
            api.limits.pretty,
            &api.metrics.last_complete_interval(&collect_current_gauges(api).await),
        ));
    }
    let mut response =
        Response::text(StatusCode::OK, api.metrics.render_prometheus(&collect_current_gauges(api).await));
    response.set_header("content-type", "text/plain; version=0.0.4; charset=utf-8");
    Ok(response)
}

async fn list_resource_shortages(api: &Api, request: &Request) -> Result<Response, ApiError> {
    Ok(Response::json(request, api.limits.pretty, &api.shortages.all()))
}

/// Returns the current value of every gauge.
pub async fn collect_current_gauges(api: &Api) -> Vec<Gauge> {
    let mut found = vec![gauges::unlabeled_gauge("rpc.queries_blocking", api.metrics.blocking_query_count() as f64)];
    match api {
        Api::Server(server) => {
            let state = server.store.snapshot();
            let consensus = &server.consensus;
            found.extend(gauges::state_gauges(&state, &api.identity.datacenter));
            let report = consensus.leadership().is_self.then(|| autopilot::local_health_report(server));
            found.extend(gauges::server_gauges(&state, consensus.stats(), report.as_ref()));
            found.extend(gauges::wan_connection_gauges(
                &[server.wan.links(), server.fleet.describe_connections(false)].concat(),
            ));
            found.extend(gauges::fleet_gauges(&server.fleet, state.is_hub(), api.env.clock.wall_ms()));
            found.extend(crate::notify::gauges(&server.notifiers, &state));
        }
        Api::Client(client) => found.push(gauges::unlabeled_gauge("client.servers", client.servers.count() as f64)),
    }
    found.extend(api.subscriptions.gauges());
    found.extend(api.proxies.gauges());
    let stale_queries = api.last_known.as_ref().map_or(0, |store| store.stale_query_count());
    found.push(gauges::unlabeled_gauge("mesh.stale_queries", stale_queries as f64));
    found.push(gauges::version_gauge());
    found.extend(gauges::certificate_gauges(api));
    found.extend(gauges::template_gauges(api));
    found.extend(gauges::shortage_gauges(api));
    found.extend(api.findings.gauges());
    found.extend(api.backup.load().iter().flat_map(|status| status.gauges()));
    found.extend(api.audit.iter().map(|log| log.dropped_events_gauge()));
    found.extend(super::discovery::gauges(api));
    if let Some(plugins) = &api.plugins {
        let view = api.local.view();
        found.extend(gauges::plugin_gauges(plugins, |check| view.checks.contains_key(check)));
    }
    // If the gossip loop is not running, there are no pool gauges.
    if let Ok((stats, counters)) = api.gossip.inspect(|pool| (pool.stats(), *pool.counters())).await {
        found.extend(gauges::gossip_pool_gauges(&stats, &counters, api.gossip.refused_stream_count()));
    }
    // Without procfs there are no memory gauges.
    let status = spawn_blocking(|| std::fs::read_to_string("/proc/self/status")).await;
    found.extend(gauges::memory_and_task_gauges(&status.ok().and_then(Result::ok).unwrap_or_default()));
    found
}

/// Streams the log until the client disconnects.
async fn stream_log(api: &Api, request: &Request) -> Result<Response, ApiError> {
    let word = request.parameter("loglevel").filter(|word| !word.is_empty()).unwrap_or("info");
    let level =
        Level::parse(word).ok_or_else(|| ApiError::bad_request(format!("Bad request: Unknown log level: {word}")))?;
    let log = api.log.as_ref().ok_or_else(|| ApiError::internal("log streaming is not available on this agent"))?;
    let lines = log.subscribe_to_lines(level, request.has_parameter("logjson"));
    let (sender, chunks) = mpsc::channel(MONITOR_BUFFERED_LINES_MAX);
    spawn(forward_log_lines(lines, sender));
    let mut response = Response::stream(chunks);
    response.set_header("content-type", "text/plain; charset=utf-8");
    Ok(response)
}

async fn forward_log_lines(mut lines: mpsc::Receiver<String>, sender: mpsc::Sender<Bytes>) {
    loop {
        let line = tokio::select! {
            biased;
            () = sender.closed() => return,
            line = lines.recv() => line,
        };
        let Some(line) = line else { return };
        if sender.send(Bytes::from(line)).await.is_err() {
            return;
        }
    }
}
