//! `/v1/internal/hub-definitions`: serves a site's client agents the definitions that the hub has assigned to them.

use std::sync::Arc;

use agent_api::definition::{Defaults, decode_services};
use agent_core::state::tables::Collection;
use agent_core::state::{QueryResult, State};
use agent_fleet_records::applied::upcoming::{UpcomingRecords, UpcomingReleases, upcoming_releases_topic};
use agent_fleet_records::applied::{self, AppliedDefinitions, AppliedRecords, NamedDefinition, NodeDefinitions};
use agent_fleet_records::desired::ItemKind;
use agent_fleet_records::node_tokens::{HubGrants, RequiredAccess};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use agent_runtime::task::spawn_blocking;
use serde::Serialize;

use super::content::check_definition;
use crate::ServerApi;
use crate::read::{ReadOptions, read};
use crate::routes::{Route, ServingLocation, route};

pub(crate) const ROUTES: &[Route] =
    &[route!(GET "/v1/internal/hub-definitions/" => show_node_definitions)
        .with_serving_location(ServingLocation::Ours)];

/// If the state has at most this many documents in `Collection::Blob`, definitions are decoded directly on the async
/// runtime's thread. Decoding more documents could block that thread for too long.
const INLINE_DECODE_DOCUMENTS_MAX: usize = 16;

/// Decodes the definitions of the applied bundle.
pub async fn decode_applied_definitions(state: Arc<State>) -> NodeDefinitions {
    spawn_blocking_if_bundle_is_large(state, State::node_definitions).await
}

/// Derives the permissions that the applied bundle gives to nodes.
pub(crate) async fn derive_node_grants(state: Arc<State>) -> HubGrants {
    if state.applied_bundle_record().is_none() {
        return HubGrants::default();
    }
    spawn_blocking_if_bundle_is_large(state, |state| HubGrants::of(state, acl_requirements_of)).await
}

fn acl_requirements_of(NamedDefinition { kind, definition, .. }: &NamedDefinition) -> Option<RequiredAccess> {
    match kind {
        ItemKind::Service => {
            let specs = decode_services(&definition.body, &Defaults::file()).ok()?;
            let services = || specs.iter().map(|spec| &spec.service);
            let names = services().flat_map(|service| [Some(service.name.clone()), service.proxy_destination()]);
            let has_proxy = services().any(|service| !service.kind.is_empty());
            Some(RequiredAccess::Service { names: names.flatten().collect(), has_proxy })
        }
        ItemKind::Template => {
            Some(RequiredAccess::Template { policies: check_definition(*kind, definition).ok()?.policies })
        }
        _ => None,
    }
}

async fn spawn_blocking_if_bundle_is_large<T: Send + 'static>(state: Arc<State>, work: fn(&State) -> T) -> T {
    if state.documents_with_id_prefix(Collection::Blob, "").nth(INLINE_DECODE_DOCUMENTS_MAX).is_none() {
        return work(&state);
    }
    match spawn_blocking(move || work(&state)).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down and has canceled the work. There is no result, so wait until this task is
        // dropped too.
        Err(_) => std::future::pending().await,
    }
}

/// Returns the definitions that may apply to a node. The response is an empty object if no bundle has been applied, or
/// if `?index-only` is set.
///
/// Every client agent sends this query, even in a datacenter without a hub. The query therefore needs no permission
/// until a bundle is applied. After that, it needs `node:write`.
async fn show_node_definitions(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let node = request.path_after_route();
    let options = ReadOptions::parse(api, request)?;
    let wants_upcoming = request.has_parameter("upcoming");
    let upcoming = |state: &State| wants_upcoming.then(|| state.upcoming_releases()).flatten();
    let snapshot = |state: &State| QueryResult {
        index: if wants_upcoming { state.upcoming_releases_index() } else { state.applied_bundle_index() },
        value: (state.applied_bundle_record().is_some() || upcoming(state).is_some()).then(|| state.clone()),
    };
    let mut found =
        read(api, &options, || vec![applied::applied_bundle_topic(), upcoming_releases_topic()], snapshot).await?;
    let Some(state) = found.value.take() else { return Ok(found.json(api, request, &serde_json::Map::new())) };
    request.require(Access::Write, Resource::Node(node))?;
    if request.has_parameter("index-only") {
        return Ok(found.json(api, request, &serde_json::Map::new()));
    }
    let has_bundle = state.applied_bundle_record().is_some();
    let upcoming = upcoming(&state);
    let mut received = decode_applied_definitions(Arc::new(state)).await;
    received.definitions.retain(|named| named.matches_node_name(node));
    Ok(found.json(api, request, &DefinitionsResponse { applied: has_bundle.then_some(received), upcoming }))
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct DefinitionsResponse {
    #[serde(flatten)]
    applied: Option<NodeDefinitions>,
    #[serde(skip_serializing_if = "Option::is_none")]
    upcoming: Option<UpcomingReleases<String>>,
}
