//! `/v1/internal/hub-definitions`: a site's client agents get the definitions that the hub has assigned to them.

use std::sync::Arc;

use agent_core::fleet::applied::{self, NodeDefinitions};
use agent_core::state::tables::Collection;
use agent_core::state::{QueryResult, State};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};

use crate::ServerApi;
use crate::read::{ReadOptions, read};
use crate::routes::{Route, ServingLocation, route};

pub(crate) const ROUTES: &[Route] =
    &[route!(GET "/v1/internal/hub-definitions/" => show).with_serving_location(ServingLocation::Ours)];

/// The maximum number of blob documents for which definitions are decoded inline. Decoding more documents may take too
/// long for a runtime thread.
const INLINE_DECODE_DOCUMENTS_MAX: usize = 16;

/// Decodes the definitions of the applied bundle.
pub async fn decode(state: Arc<State>) -> NodeDefinitions {
    if state.documents_with_id_prefix(Collection::Blob, "").nth(INLINE_DECODE_DOCUMENTS_MAX).is_none() {
        return state.node_definitions();
    }
    match tokio::task::spawn_blocking(move || state.node_definitions()).await {
        Ok(definitions) => definitions,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => std::future::pending().await,
    }
}

/// Returns the definitions that may apply to a node. Every client agent sends this query, so it requires a permission
/// only once a bundle has been applied. Until then, and with `?index-only`, the response is an empty object.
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
