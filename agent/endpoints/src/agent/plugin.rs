//! `/v1/agent/plugins`: local plugins and their rollout status.

use agent_http::message::authorize::Access;
use agent_http::message::{ApiError, Request, Response};
use agent_local::plugin::PluginSlot;
use agent_local::plugin::settings::PluginOrigin;
use agent_wasm::RequestedGrants;
use serde::Serialize;

use crate::Api;
use crate::read::check_namespace;
use crate::routes::{Route, route};

pub(crate) const ROUTES: &[Route] = &[
    route!(here GET "/v1/agent/plugins" => list_local_plugins).with_agent_permission(Access::Read),
    route!(here PUT "/v1/agent/plugin/retry/" => retry_rejected_version).with_agent_permission(Access::Write),
];

/// The API representation of a plugin.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct PluginView {
    name: String,
    /// `file`, `digest`, `published`, `bundled` or `hub`.
    origin: &'static str,
    /// The plugin's path if `origin` is `file`, or its digest if `origin` is `digest` or `hub`. Otherwise empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    source: String,
    serving: Option<VersionView>,
    candidate: Option<CandidateVersionView>,
    refused: Option<RejectedVersionView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    source_error: Option<String>,
    swapped: u64,
    refusals: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct VersionView {
    digest: String,
    name: String,
    version: String,
    summary: String,
    /// The source of the version: `published`, `path` or `bundled`.
    source: &'static str,
    /// The kind of code that runs: `component`, `precompiled`, or a variant such as `aarch64/48.1`.
    code: String,
    /// The grants that the plugin requests.
    wants: RequestedGrantsView,
    /// The load time, in milliseconds.
    load_ms: f64,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct RequestedGrantsView {
    network: Vec<String>,
    urls: Vec<String>,
    directories: Vec<String>,
    environment: Vec<String>,
    files: Vec<String>,
    serial: Vec<String>,
    #[serde(rename = "ICMP")]
    icmp: Vec<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct CandidateVersionView {
    digest: String,
    trials_passed: u32,
    trials: u32,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct RejectedVersionView {
    digest: String,
    reason: String,
}

async fn list_local_plugins(api: &Api, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let slots = api.plugins.as_ref().map(|plugins| plugins.slots()).unwrap_or_default();
    let views: Vec<PluginView> = slots.values().map(|slot| plugin_view(slot)).collect();
    Ok(Response::json(request, api.limits.pretty, &views))
}

/// Clears the rejection of a version, so that the agent loads and tests the version again.
async fn retry_rejected_version(api: &Api, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let name = request.path_after_route();
    let slot = api.plugins.as_ref().and_then(|plugins| plugins.slots().get(name).cloned());
    let slot = slot.ok_or_else(|| ApiError::not_found(format!("plugin {name:?} is not declared on this agent")))?;
    let force = match request.parameter("force") {
        None | Some("false") => false,
        Some("" | "true") => true,
        Some(_) => return Err(ApiError::bad_request("the parameter force must be true or false")),
    };
    if slot.rollout_state().refused.is_none() {
        return Err(ApiError::bad_request(format!("plugin {name:?} has no rejected version on this agent")));
    }
    slot.retry_rejected_version(force);
    Ok(Response::json(request, api.limits.pretty, &true))
}

fn requested_grants_view(wants: &RequestedGrants) -> RequestedGrantsView {
    let RequestedGrants { network, urls, directories, environment, files, serial, icmp } = wants.clone();
    RequestedGrantsView { network, urls, directories, environment, files, serial, icmp }
}

fn plugin_view(slot: &PluginSlot) -> PluginView {
    let state = slot.rollout_state();
    let (origin, source) = match &slot.settings.origin {
        PluginOrigin::File(path) => ("file", path.display().to_string()),
        PluginOrigin::Digest(digest) => ("digest", digest.to_string()),
        PluginOrigin::Published => ("published", String::new()),
        PluginOrigin::Bundled => ("bundled", String::new()),
        PluginOrigin::Hub { digest, .. } => ("hub", digest.to_string()),
    };
    let serving = slot.active_version().map(|serving| {
        let description = serving.plugin.description();
        VersionView {
            digest: serving.digest().to_string(),
            name: description.name.clone(),
            version: description.version.clone(),
            summary: description.summary.clone(),
            source: state.source,
            code: state.code.clone(),
            wants: requested_grants_view(&description.wants),
            load_ms: (serving.plugin.load_duration().as_secs_f64() * 1e6).round() / 1e3,
        }
    });
    let trials = slot.settings.trials;
    PluginView {
        name: slot.name.clone(),
        origin,
        source,
        serving,
        candidate: state.candidate.map(|(digest, trials_passed)| CandidateVersionView {
            digest,
            trials_passed,
            trials,
        }),
        refused: state.refused.map(|(digest, reason)| RejectedVersionView { digest, reason }),
        source_error: state.source_error,
        swapped: state.swapped,
        refusals: state.refusals,
    }
}
