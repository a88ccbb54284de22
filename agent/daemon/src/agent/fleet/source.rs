//! Gets the applied definitions from the servers, and stores a copy so that the agent can start without a server.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use agent_api::{Call, Error, Rejection};
use agent_compat::go::escape_path;
use agent_core::state::State;
use agent_core::state::tables::Index;
use agent_endpoints::in_process_api::InProcessApi;
use agent_endpoints::{Api, ServerApi};
use agent_fleet_records::applied::upcoming::{UpcomingRecords, UpcomingReleases, upcoming_releases_topic};
use agent_fleet_records::applied::{self, AppliedRecords, NodeDefinitions};
use agent_runtime::durable_file;
use agent_runtime::faults::FaultKind;
use agent_runtime::task::spawn_blocking;
use serde_json::{Map, Value};
use tokio::time::sleep;

use super::HubDefinitions;

/// The wait time of a client agent's blocking query.
const BLOCKING_QUERY_WAIT: Duration = Duration::from_secs(600);

/// The delay between a server's attempts to reach the leader.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The status of the site's applied bundle, as reported by the servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum BundleStatus {
    /// No server has responded since the agent started, so the stored definitions may be outdated.
    #[default]
    Unknown,
    /// The site has no bundle, because no hub provides a desired state.
    ///
    /// An empty bundle is not `Absent`. For example, undoing the first revision applies an empty bundle.
    Absent,
    /// The node's definitions come from the site's applied bundle, as of this Raft index.
    Applied(Index),
    /// This node has suspended the bundle's definitions, and runs the previous definitions instead. Their templates
    /// must not read the site's KV keys, because those keys now belong to the newer bundle.
    Suspended,
}

fn hub_definitions_path(data_dir: &Path) -> PathBuf {
    data_dir.join("hub-definitions.json")
}

pub(super) async fn load(data_dir: Option<&Path>) -> NodeDefinitions {
    let Some(path) = data_dir.map(hub_definitions_path) else { return NodeDefinitions::default() };
    let read = move || match std::fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(NodeDefinitions::default()),
        bytes => Ok(serde_json::from_slice(&bytes?)?),
    };
    spawn_blocking(read).await.map_err(io::Error::other).flatten().unwrap_or_else(|error: io::Error| {
        tracing::warn!(%error, "could not read the stored definitions from the hub: they start when a server responds");
        NodeDefinitions::default()
    })
}

pub(super) async fn store(data_dir: Option<&Path>, definitions: &NodeDefinitions) {
    let Some(path) = data_dir.map(hub_definitions_path) else { return };
    let definitions = definitions.clone();
    let write = move || {
        let written = durable_file::replace_secret(&path, &serde_json::to_vec(&definitions)?);
        // If the write fails, remove the old file, so that the agent does not run outdated definitions after a restart.
        written.inspect_err(|_| _ = durable_file::remove(&path))
    };
    if let Err(error) = spawn_blocking(write).await.map_err(io::Error::other).flatten() {
        tracing::warn!(%error, "could not store the definitions from the hub: a restart will need a server to run them");
    }
}

pub(super) async fn watch_definitions(hub: &HubDefinitions) {
    match &*hub.api {
        Api::Server(server) => watch_definitions_in_store(hub, server).await,
        Api::Client(_) => watch_definitions_via_servers(hub).await,
    }
}

async fn watch_definitions_in_store(hub: &HubDefinitions, server: &ServerApi) {
    let mut changed = server.store.watch(&[applied::applied_bundle_topic(), upcoming_releases_topic()]);
    loop {
        let has_received =
            hub.inputs.lock().await.received != NodeDefinitions::default() || !hub.ledger.is_empty().await;
        let is_assigned =
            |state: &State| state.applied_bundle_record().is_some() || state.upcoming_releases().is_some();
        if has_received || hub.release_assignment.borrow().is_some() || server.store.read(is_assigned) {
            // Wait until this server has caught up, so that it does not run the old revisions that it replays from the
            // Raft log.
            while server.server().barrier().await.is_err() {
                sleep(RETRY_INTERVAL).await;
            }
            let state = server.store.snapshot();
            let bundle = state.applied_bundle_record().map(|_| BundleStatus::Applied(state.applied_bundle_index()));
            let upcoming = state.upcoming_releases();
            let definitions = agent_endpoints::fleet::definitions::decode_applied_definitions(state).await;
            hub.receive_definitions(definitions, bundle.unwrap_or(BundleStatus::Absent), upcoming).await;
        }
        tokio::select! {
            biased;
            () = &mut changed => {}
            () = hub.refetch.notified() => {}
        }
    }
}

/// The request for this node's definitions.
pub(super) fn definitions_request(api: &Api) -> Call {
    Call::get(format!("/v1/internal/hub-definitions/{}", escape_path(&api.identity.node_name))).with("upcoming", "")
}

/// Decodes a response into the definitions, whether the site has an applied bundle, and the upcoming releases. A site
/// without a bundle sends no field of the definitions.
fn decode_response(body: &[u8]) -> serde_json::Result<(NodeDefinitions, bool, Option<UpcomingReleases<String>>)> {
    let mut fields: Map<String, Value> = serde_json::from_slice(body)?;
    let upcoming = fields.remove("Upcoming").map(serde_json::from_value).transpose()?;
    let has_bundle = !fields.is_empty();
    Ok((serde_json::from_value(fields.into())?, has_bundle, upcoming))
}

async fn watch_definitions_via_servers(hub: &HubDefinitions) {
    let client = InProcessApi::new(Arc::clone(&hub.api)).agent_client();
    let request = client.request(definitions_request(&hub.api), |raw| {
        decode_response(&raw.ok()?.body).map_err(|error| Error::Decode(error.to_string()))
    });
    let mut query = request.watch().wait(BLOCKING_QUERY_WAIT);
    let mut has_warned = false;
    loop {
        let response = tokio::select! {
            biased;
            response = query.next_response() => response,
            // Ignore refetch requests while the query is failing, because a failed query restarts anyway after its
            // backoff.
            () = hub.refetch.notified(), if query.failures() == 0 => {
                query.retry();
                continue;
            }
        };
        // Every agent holds this query, so it is the first to notice that the agent token is gone.
        if matches!(response, Err(Error::Status { reason: Rejection::UnknownToken, .. })) {
            hub.api.env.faults.record(FaultKind::AgentToken, &"", &"");
            continue;
        }
        hub.api.env.faults.clear(FaultKind::AgentToken, &"");
        match response {
            Ok(response) => {
                has_warned = false;
                let (definitions, has_bundle, upcoming) = response.value;
                let bundle = if has_bundle { BundleStatus::Applied(response.index) } else { BundleStatus::Absent };
                hub.receive_definitions(definitions, bundle, upcoming).await;
            }
            Err(error) if error.status() == Some(403) && !std::mem::replace(&mut has_warned, true) => {
                let node = &hub.api.identity.node_name;
                let datacenter = &hub.api.identity.datacenter;
                tracing::warn!(%error, "the agent token lacks node:write on this node: if this datacenter is a site of a \
                    fleet, the agent receives no definitions from the hub, and the site cannot finish a revision; give \
                    the node a certificate from an invitation, or \
                    set acl.tokens.agent to a token from `lictor acl token create -node-identity={node}:{datacenter}`");
            }
            Err(error) => tracing::debug!(%error, "could not get the definitions from the hub"),
        }
    }
}
