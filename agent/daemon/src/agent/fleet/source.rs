//! Gets the applied definitions from the servers, and stores a copy so that the agent can start without a server.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use agent_api::{Call, Error};
use agent_compat::go::escape_path;
use agent_core::digest::Digest;
use agent_core::fleet::applied::{self, NodeDefinitions};
use agent_endpoints::own_api::OwnApi;
use agent_endpoints::{Api, ServerApi};
use agent_runtime::durable_file;
use agent_template::CommandReceipts;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::HubDefinitions;

/// The wait time of a client agent's blocking query.
const BLOCKING_QUERY_WAIT: Duration = Duration::from_secs(600);

/// The delay between a server's attempts to reach the leader.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

const RECEIPTS_FILE: &str = "hub-template-receipts.json";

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
        // An outdated copy must not run after a restart.
        written.inspect_err(|_| _ = durable_file::remove(&path))
    };
    if let Err(error) = spawn_blocking(write).await.map_err(io::Error::other).flatten() {
        tracing::warn!(%error, "could not store the definitions from the hub: a restart will need a server to run them");
    }
}

/// Loads the receipts of the template commands that have succeeded. Without a readable file, every template runs its
/// commands once more.
pub(super) async fn load_template_command_receipts(data_dir: Option<&Path>) -> CommandReceipts {
    let Some(path) = data_dir.map(|directory| directory.join(RECEIPTS_FILE)) else { return CommandReceipts::default() };
    let read = spawn_blocking(move || serde_json::from_slice(&std::fs::read(path).ok()?).ok()).await;
    CommandReceipts(watch::Sender::new(read.ok().flatten().unwrap_or_default()))
}

/// Stores the receipts after each change, so that a restart repeats only the commands that have not succeeded.
pub(super) async fn store_receipts(data_dir: Option<&Path>, mut receipts: watch::Receiver<BTreeMap<String, Digest>>) {
    let Some(directory) = data_dir else { return };
    while receipts.changed().await.is_ok() {
        let (path, current) = (directory.join(RECEIPTS_FILE), receipts.borrow_and_update().clone());
        let write = move || {
            let written = durable_file::replace_secret(&path, &serde_json::to_vec(&current)?);
            written.inspect_err(|_| _ = durable_file::remove(&path))
        };
        if let Err(error) = spawn_blocking(write).await.map_err(io::Error::other).flatten() {
            tracing::warn!(%error, "could not record the commands of the hub's templates: a restart will run them again");
        }
    }
}

pub(super) async fn watch_definitions(hub: &HubDefinitions) {
    match &*hub.api {
        Api::Server(server) => watch_local_store(hub, server).await,
        Api::Client(_) => watch_through_servers(hub).await,
    }
}

async fn watch_local_store(hub: &HubDefinitions, server: &ServerApi) {
    let mut changed = server.store.watch(&[applied::topic()]);
    loop {
        let has_received = hub.inputs.lock().await.received != NodeDefinitions::default();
        if has_received || server.store.read(|state| state.applied_bundle_record().is_some()) {
            // A server that is catching up must not run the old revisions that it replays.
            while server.server().barrier().await.is_err() {
                sleep(RETRY_INTERVAL).await;
            }
            hub.receive(agent_endpoints::fleet::definitions::decode(server.store.snapshot()).await).await;
        }
        (&mut changed).await;
    }
}

async fn watch_through_servers(hub: &HubDefinitions) {
    let client = OwnApi::new(Arc::clone(&hub.api)).agent_client();
    let call = Call::get(format!("/v1/internal/hub-definitions/{}", escape_path(&hub.api.identity.node_name)));
    let request = client.request(call, |raw| match raw.status {
        // Servers of 0.6 have no desired state.
        404 => Ok(None),
        _ => serde_json::from_slice(&raw.ok()?.body).map(Some).map_err(|error| Error::Decode(error.to_string())),
    });
    let mut query = request.watch().wait(BLOCKING_QUERY_WAIT).poll_interval(Duration::from_secs(60));
    let mut has_warned = false;
    loop {
        match query.next_response().await {
            Ok(response) => {
                has_warned = false;
                if let Some(definitions) = response.value {
                    hub.receive(definitions).await;
                }
            }
            Err(error) if error.status() == Some(403) && !std::mem::replace(&mut has_warned, true) => {
                tracing::warn!(%error, "the agent token lacks node:write on this node: if this datacenter is a site of a \
                    fleet, the agent receives no definitions from the hub");
            }
            Err(error) => tracing::debug!(%error, "could not get the definitions from the hub"),
        }
    }
}
