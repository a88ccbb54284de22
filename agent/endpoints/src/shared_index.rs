//! Blocking queries whose index also advances for unrelated changes, such as that of all config entries.
//!
//! Such a query keeps waiting while the inputs of its result stay the same. At the end of its wait time, it returns the
//! same result with the newer index.

use agent_core::state::State;
use agent_core::state::tables::{Collection, Index};
use agent_core::watch::Topic;
use agent_http::message::ApiError;
use agent_mesh_rules::instances::MeshInstances;
use tokio::time::Instant;

use crate::ServerApi;
use crate::read::{ReadOptions, ReadResult, wait_for_query_index};

/// Blocks as [`wait_for_query_index`] does, until `inputs` returns a different value.
pub(crate) async fn wait_for_new_inputs<T: PartialEq>(
    api: &ServerApi,
    options: &ReadOptions,
    topics: impl Fn(&State) -> Vec<Topic>,
    index: impl Fn(&State) -> Index,
    inputs: impl Fn(&State) -> T,
) -> Result<ReadResult<Index>, ApiError> {
    let reported = |state: &State| index(state).max(options.index_min).max(1);
    // Only at the client's own index is it known which inputs the client has seen.
    let is_current = |state: &State| options.index > 0 && reported(state) == options.index;
    let Some(seen) = api.store.read(|state| is_current(state).then(|| inputs(state))) else {
        return wait_for_query_index(api, options, || api.store.read(&topics), &index).await;
    };
    let deadline = Instant::now() + options.wait;
    let mut options = options.clone();
    loop {
        let found = wait_for_query_index(api, &options, || api.store.read(&topics), &index).await?;
        options.wait = deadline.saturating_duration_since(Instant::now());
        match api.store.read(|state| (inputs(state) == seen).then(|| reported(state))) {
            Some(newer) if newer > options.index && !options.wait.is_zero() => options.index = newer,
            _ => return Ok(found),
        }
    }
}

/// Calls [`wait_for_new_inputs`] for a result that depends only on config entries.
pub(crate) async fn wait_for_new_entries<T: PartialEq>(
    api: &ServerApi,
    options: &ReadOptions,
    inputs: impl Fn(&State) -> T,
) -> Result<ReadResult<Index>, ApiError> {
    let index = |state: &State| state.last_document_change_index(Collection::ConfigEntry);
    wait_for_new_inputs(api, options, |_| vec![Topic::documents(Collection::ConfigEntry)], index, inputs).await
}

/// Calls [`wait_for_new_inputs`] for the mesh-capable instances of a service.
pub(crate) async fn wait_for_mesh_instances(
    api: &ServerApi,
    options: &ReadOptions,
    service: &str,
) -> Result<ReadResult<Index>, ApiError> {
    let inputs = |state: &State| service_versions(state, state.service_names_of_mesh_instances(service));
    wait_for_new_inputs(api, options, |state| state.mesh_topics(service), |state| state.mesh_index(service), inputs)
        .await
}

/// The inputs of a list of the instances of these services.
pub(crate) fn service_versions(state: &State, names: impl IntoIterator<Item = String>) -> Vec<(Index, String)> {
    let registered = names.into_iter().filter(|name| state.instances(name).is_some());
    registered.map(|name| (state.service_index(&name), name)).collect()
}
