//! `/v1/agent/discovery`: the status and metrics of this agent's `discover` blocks.

use std::sync::Arc;

use agent_http::message::authorize::Access;
use agent_http::message::{ApiError, Request, Response};
use agent_local::discovery::{Discoverers, Status};
use agent_monitor_rules::doctor;
use agent_node_rules::discovery::services_of_discoverer;
use agent_runtime::telemetry::exposition::Gauge;
use serde::Serialize;

use crate::Api;
use crate::read::check_namespace;
use crate::routes::{Route, route};

pub(crate) const ROUTES: &[Route] =
    &[route!(here GET "/v1/agent/discovery" => list).with_agent_permission(Access::Read)];

/// The status of one `discover` block. It omits the block's config and token, which may be secret.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct DiscovererView {
    name: String,
    plugin: String,
    services: usize,
    missing: usize,
    blocked: usize,
    last_success_ms: Option<u64>,
    failures: u64,
    error: Option<String>,
    rejected: usize,
    rejections: Vec<RejectedServiceView>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct RejectedServiceView {
    #[serde(rename = "ID")]
    id: String,
    reason: String,
}

async fn list(api: &Api, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    Ok(Response::json(request, api.limits.pretty, &discoverer_views(api)))
}

fn discoverers(api: &Api) -> Arc<Discoverers> {
    api.plugins.as_ref().map(|plugins| plugins.discoverers.load_full()).unwrap_or_default()
}

fn discoverer_views(api: &Api) -> Vec<DiscovererView> {
    let discoverers = discoverers(api);
    let local = api.local.view();
    let views = discoverers.iter().map(|(name, discoverer)| {
        let Status { last_success_ms, error, failures, missing, rejected, rejections } = discoverer.status();
        DiscovererView {
            name: name.clone(),
            plugin: discoverer.settings.plugin.clone(),
            services: services_of_discoverer(&local, name).count(),
            missing,
            blocked: services_of_discoverer(&local, name)
                .filter(|found| local.blocked.contains(&found.service.id))
                .count(),
            last_success_ms,
            failures,
            error,
            rejected,
            rejections: rejections.into_iter().map(|(id, reason)| RejectedServiceView { id, reason }).collect(),
        }
    });
    views.collect()
}

pub(super) fn gauges(api: &Api) -> Vec<Gauge> {
    let gauges = discoverer_views(api).into_iter().flat_map(|view| {
        let values = [
            ("discovery.services", view.services as f64),
            ("discovery.missing", view.missing as f64),
            ("discovery.blocked", view.blocked as f64),
            ("discovery.rejected", view.rejected as f64),
            ("discovery.failures", view.failures as f64),
        ];
        let labels = || vec![("discoverer".into(), view.name.clone())];
        values.map(|(name, value)| Gauge { name: name.into(), labels: labels(), value })
    });
    gauges.collect()
}

/// Returns the facts that `lictor doctor` needs to check the `discover` blocks.
pub(super) fn collect_discoverer_facts(api: &Api) -> Vec<doctor::DiscovererFacts> {
    let facts = discoverer_views(api).into_iter().map(
        |DiscovererView { name, error, blocked, rejected, rejections, .. }| {
            let first = rejections.into_iter().next();
            let first_rejection =
                first.map(|RejectedServiceView { id, reason }| doctor::ComponentFailure { subject: id, cause: reason });
            doctor::DiscovererFacts { name, error, blocked, rejected, first_rejection }
        },
    );
    facts.collect()
}
