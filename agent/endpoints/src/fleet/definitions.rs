//! `/v1/internal/hub-definitions`: serves a site's client agents the definitions that the hub has assigned to them.

use std::sync::Arc;

use agent_api::definition::{Defaults, decode_services};
use agent_core::acl::node_token::{DefinitionRequirements, HubGrants};
use agent_core::fleet::applied::{self, NamedDefinition, NodeDefinitions};
use agent_core::fleet::desired::ItemKind;
use agent_core::state::tables::Collection;
use agent_core::state::{QueryResult, State};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use agent_runtime::task::spawn_blocking;

use super::content::check_definition;
use crate::ServerApi;
use crate::read::{ReadOptions, read};
use crate::routes::{Route, ServingLocation, route};

pub(crate) const ROUTES: &[Route] =
    &[route!(GET "/v1/internal/hub-definitions/" => show).with_serving_location(ServingLocation::Ours)];

/// Definitions are decoded inline if there are at most this many blob documents. Decoding more documents could block a
/// runtime thread for too long.
const INLINE_DECODE_DOCUMENTS_MAX: usize = 16;

/// Decodes the definitions of the applied bundle.
pub async fn decode(state: Arc<State>) -> NodeDefinitions {
    run_on_bundle(state, State::node_definitions).await
}

/// Derives the permissions that the applied bundle gives to nodes.
pub(crate) async fn derive_grants(state: Arc<State>) -> HubGrants {
    if state.applied_bundle_record().is_none() {
        return HubGrants::default();
    }
    run_on_bundle(state, |state| HubGrants::of(state, summarize_definition_for_grants)).await
}

fn summarize_definition_for_grants(
    NamedDefinition { kind, definition, .. }: &NamedDefinition,
) -> Option<DefinitionRequirements> {
    match kind {
        ItemKind::Service => {
            let specs = decode_services(&definition.body, &Defaults::file()).ok()?;
            let services = || specs.iter().map(|spec| &spec.service);
            let names = services().flat_map(|service| [Some(service.name.clone()), service.proxy_destination()]);
            let has_proxy = services().any(|service| !service.kind.is_empty());
            Some(DefinitionRequirements::Service { names: names.flatten().collect(), has_proxy })
        }
        ItemKind::Template => {
            Some(DefinitionRequirements::Template { policies: check_definition(*kind, definition).ok()?.policies })
        }
        _ => None,
    }
}

async fn run_on_bundle<T: Send + 'static>(state: Arc<State>, work: fn(&State) -> T) -> T {
    if state.documents_with_id_prefix(Collection::Blob, "").nth(INLINE_DECODE_DOCUMENTS_MAX).is_none() {
        return work(&state);
    }
    match spawn_blocking(move || work(&state)).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => std::future::pending().await,
    }
}

/// Returns the definitions that may apply to a node. Every client agent sends this query, so the query requires
/// `node:write` only after a bundle has been applied. The response is an empty object if no bundle has been applied, or
/// if `?index-only` is set.
async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let (node, options) = (request.path_after_pattern(), ReadOptions::parse(api, request)?);
    let snapshot = |state: &State| QueryResult {
        index: state.applied_index(),
        value: state.applied_bundle_record().map(|_| state.clone()),
    };
    let mut found = read(api, &options, || vec![applied::topic()], snapshot).await?;
    let Some(state) = found.value.take() else { return Ok(found.json(api, request, &serde_json::Map::new())) };
    request.require(Access::Write, Resource::Node(node))?;
    if request.has_parameter("index-only") {
        return Ok(found.json(api, request, &serde_json::Map::new()));
    }
    let mut received = decode(Arc::new(state)).await;
    received.definitions.retain(|named| named.may_select(node));
    Ok(found.json(api, request, &received))
}
