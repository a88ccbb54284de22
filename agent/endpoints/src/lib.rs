//! The Consul-compatible HTTP API.
//!
//! [`routes`] is the table of endpoints, [`server`] reads requests from sockets, and [`read`] implements consistency
//! modes and blocking queries. Each endpoint family has one file or directory. [`respond_by_value`] serves a
//! request without a socket.
//!
//! # The path of a request
//!
//! 1. [`routes`] finds the endpoint, and applies blocked endpoints, source restrictions and rate limits.
//!    `routes/dispatch.rs` lists all stages.
//! 2. The route's [`routes::ServingLocation`] decides where it is served. A client agent forwards the whole HTTP
//!    request to a server, and a server forwards it to the leader, another datacenter or a peer, so each handler exists
//!    once.
//! 3. The serving agent resolves the token. A peer has no token; the services exported to it set its permissions.
//! 4. The handler decodes, authorizes, calls an operation and encodes. Rules belong in [`agent_core`], and operations
//!    in [`agent_cluster`] or [`agent_local`].
//!
//! A blocking query subscribes before it reads, and is authorized again before it returns. An event stream repeats a
//! blocking query and sends each result; streams of the same query share one blocking query.
//!
//! # Callers inside the agent
//!
//! Templates, watches and plugins can also run as CLI commands, so they use the API client. Inside the agent, that
//! client sends its requests through [`in_process_api`]. Sidecar proxies use the typed [`mesh::AgentProxySource`].
//! [`agent_requests`] serves the RPCs of other agents.
//!
//! # Paths through several crates
//!
//! **List.** The state maintains its indexes with each write (`core::state::catalog::indexes`). `endpoints::lists`
//! encodes a list once for all its waiters, and copies the batches of unchanged records from the previous body.
//! Encoding, compression and socket writes yield after each slice, so DNS, gossip and Raft keep running.
//!
//! **Diagnostics.** A node with `fleet.allow_diagnostics` keeps one request open at its leader, which answers it with a
//! hub's query (`endpoints::fleet::site::diagnostics`). `runtime::crash_log` keeps the recent log in memory, and its
//! last lines in a file of fixed size that the next process reads.
//!
//! **Audit and history.** `endpoints::audit` records a request where it enters the agent: at the HTTP listener, or at
//! the RPC handler for forwarded requests. `fleet_rules::history` applies a command to a copy of the state, describes
//! the difference, and adds those events to the same command.

pub mod acl;
mod admission;
pub mod agent;
mod agent_ca;
pub mod agent_requests;
mod api;
mod audit;
mod autopilot;
mod body_cache;
pub mod catalog;
mod coordinate;
mod enrollment;
mod event;
pub mod fleet;
mod forwarding;
pub mod gauges;
mod health;
mod imported_id;
pub mod in_process_api;
mod invitation;
mod keyring;
pub mod kv;
pub mod last_known_dns;
mod limits;
pub mod lists;
pub mod mesh;
pub mod migration;
mod notify;
mod operator;
pub mod plugin;
mod query;
pub mod read;
#[cfg(test)]
mod recorded_consul_tests;
mod response_memory;
pub mod routes;
pub mod server;
mod session;
mod shared_index;
pub mod snapshot;
mod status;
mod stream;
#[cfg(test)]
mod stream_tests;
mod subscription;
mod token_resolution;
pub mod txn;
mod ui;
mod usage;
mod view;
#[cfg(test)]
mod waiting_tests;
mod wan;
mod wan_addresses;
mod write;

use std::pin::pin;
use std::sync::Arc;

use agent_http::message::response::names;
use agent_http::message::{Request, Response};
use agent_runtime::env::BoxFuture;
use agent_runtime::telemetry::RequestId;
use hyper::header::HeaderValue;

pub use agent::doctor::monitor::{AgentFindings, run as monitor_findings};
pub use agent::process::collect_current_gauges;
pub use agent::top::LoadMeter;
pub use api::{AgentApi, AgentIdentity, Api, ClientApi, ReloadableSettings, ServerApi};
pub use audit::AuditLog;
pub use body_cache::{BodyCache, cache_key_with_token as question_of};
pub use keyring::{has_leader, key_transfer, replace_gossip_key_after_revocations};
pub use limits::{ApiLimits, MeshSettings};
pub use lists::ListCache;
pub use stream::shared::InFlightFetches;
pub use subscription::Subscriptions;
pub use ui::Ui;
pub use ui::sessions::Sessions;

/// Answers one request.
pub async fn respond_by_value(api: &Api, mut request: Request) -> Response {
    respond(api, &mut request).await
}

/// Serves a request. Borrowing the request keeps the future of a blocking query small.
pub async fn respond(api: &Api, request: &mut Request) -> Response {
    let Some(id) = RequestId::generate() else { return dispatch_and_add_headers(api, request).await };
    let mut response = id.scope(dispatch_and_add_headers(api, request)).await;
    response.set_header("x-lictor-request-id", &id.to_string());
    response
}

/// Adds this client agent's settings to a request, so that a server can answer on the agent's behalf.
pub(crate) fn attach_default_intention_policy<'a>(api: &ClientApi, request: &'a mut Request) -> &'a Request {
    mesh::settings::add_default_deny_parameter(api, request);
    request
}

async fn dispatch_and_add_headers(api: &Api, request: &mut Request) -> Response {
    let started = tokio::time::Instant::now();
    let (mut response, route) = routes::dispatch(api, request).await;
    ui::scope::hide_token_secret_from_ui_session(request, &mut response);
    let default_policy = HeaderValue::from_static(acl::default_policy(api));
    response.headers.insert(&names::DEFAULT_ACL_POLICY, default_policy);
    for (name, value) in &api.limits.response_headers {
        response.set_header(name, value);
    }
    let ms = started.elapsed().as_secs_f64() * 1000.0;
    api.metrics.record_http_request(&request.method, route, ms);
    tracing::debug!(method = %request.method, url = %request.url_for_log(), from = %request.client_address_label(), latency = %format!("{ms:.3}ms"), "Request finished");
    response
}

/// Serves a request that another agent has forwarded. That agent has already applied its own restrictions, such as rate
/// limits.
///
/// Thousands of queries may block here. To keep their futures small, each branch below returns a separate boxed future.
pub fn respond_to_forwarded_request(api: Arc<ServerApi>, mut request: Request) -> BoxFuture<'static, Response> {
    if let Err(error) = api.shedding.admit(&request) {
        return Box::pin(std::future::ready(error.response_with_connection_close()));
    }
    api.shedding.record_received_bytes(request.body.len() as u64);
    if fleet::site::pass_through::is_from_hub(&request) {
        return Box::pin(async {
            fleet::site::pass_through::serve_hub_request(api, request).await.unwrap_or_else(|error| error.response())
        });
    }
    let api = Api::Server(api);
    if api.shedding.is_sheddable(&request) {
        return Box::pin(async move {
            let response = api.shedding.run_sheddable(pin!(dispatch_within_budget(&api, &mut request))).await;
            log_forwarded_request_finished(&request);
            response
        });
    }

    Box::pin(async move {
        let response = dispatch_within_budget(&api, &mut request).await;
        log_forwarded_request_finished(&request);
        response
    })
}

async fn dispatch_within_budget(api: &Api, request: &mut Request) -> Response {
    let budget = &api.shedding.responses;
    let mut admission = response_memory::ResponseAdmission::default();
    loop {
        let response = routes::dispatch_forwarded_request(api, request).await;
        if let Some((mut response, charge)) = admission.admit(budget, request, response) {
            charge.attach_to(&mut response.body);
            return response;
        }
        if let Err(error) = admission.wait_for_memory(budget, request).await {
            return error.response();
        }
    }
}

fn log_forwarded_request_finished(request: &Request) {
    tracing::debug!(method = %request.method, url = %request.url_for_log(), from = %request.client_address_label(), agent = request.sender.forwarding_agent(), "Forwarded request finished");
}

#[cfg(test)]
mod tests;
