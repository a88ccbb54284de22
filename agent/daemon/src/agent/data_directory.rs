//! Prepares the data directory at startup: takes over from Consul, and finds the node ID.

use std::io;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use agent_local::persist::RecordStore;
use agent_local::persist::adoption::ConsulDirectory;
use agent_runtime::env::Env;
use agent_runtime::task::spawn_blocking;
use agent_runtime::unit_sandbox::{REMEDY, obstacle_to_writing};

use crate::config::Config;

/// What the data directory says about this agent.
pub(super) struct StoredIdentity {
    /// The configured node ID, or else the stored one, or else a new one.
    pub node_id: String,
    pub expects_import: bool,
}

/// Performs blocking I/O. An error names the file.
pub(super) fn prepare(config: &Config, env: &Env) -> io::Result<StoredIdentity> {
    let mut expects_import = false;
    let mut has_consuls_id = false;
    if let Some(directory) = config.data_dir.as_deref().and_then(ConsulDirectory::around) {
        let adoption = match directory.earlier_adoption()? {
            Some(adoption) => adoption,
            None => {
                require_stopped_consul(config)?;
                tracing::info!("copying the node ID, tokens, keys, services and checks from Consul's data directory");
                has_consuls_id = true;
                directory.adopt()?
            }
        };
        expects_import =
            !config.dev && if config.server.enabled { adoption.was_server } else { adoption.expects_import };
    }
    let node_id = match (&config.identity.node_id, config.data_dir.clone().map(RecordStore::new)) {
        (Some(id), _) => id.clone(),
        (None, Some(store)) if config.server.enabled && !has_consuls_id => {
            store.load_or_create_server_id(|| env.uuid())?
        }
        (None, Some(store)) => store.load_or_create_node_id(|| env.uuid())?,
        (None, None) => env.uuid(),
    };
    Ok(StoredIdentity { node_id, expects_import })
}

/// Records that a former Consul client has found servers with data.
pub(super) async fn record_finished_import(data_dir: PathBuf) {
    let record = move || ConsulDirectory::around(&data_dir).map_or(Ok(()), |found| found.record_finished_import());
    if let Err(error) = spawn_blocking(record).await.map_err(io::Error::other).flatten() {
        tracing::warn!(%error, "could not record that the import from Consul is complete");
    }
}

/// A running Consul could still change its files. A Consul client locks none of them, so this tests the gossip port.
fn require_stopped_consul(config: &Config) -> io::Result<()> {
    let port = config.network.ports.serf_lan.unwrap_or(0);
    match TcpListener::bind((config.network.bind, port)) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            Err(io::Error::other(format!("data_dir belongs to Consul, and port {port} is in use: stop Consul first")))
        }
        _ => Ok(()),
    }
}

/// The agent needs these entries of its data directory, and the files in them.
const ESSENTIAL_ENTRIES: [&str; 7] = ["node-id", "raft", "serf", "tls", "repair", "services", "checks"];

/// Returns the remedy if the service's sandbox or another user's files lock the agent out, which must not be mistaken for
/// damage. Performs blocking I/O.
pub(super) fn explain_denied_access(data_dir: &Path) -> Option<String> {
    if let Some(obstacle) = obstacle_to_writing(data_dir) {
        return Some(format!("could not use data_dir, because {obstacle}: {REMEDY}"));
    }
    let entries = ESSENTIAL_ENTRIES.map(|name| data_dir.join(name));
    let files = entries.iter().flat_map(std::fs::read_dir).flatten().flatten().map(|entry| entry.path());
    let is_denied = |path: &PathBuf| {
        // Only Raft changes files in place.
        let is_written = path.parent().is_some_and(|parent| parent.ends_with("raft")) && path.is_file();
        let opened = std::fs::File::options().read(true).write(is_written).open(path);
        !path.ends_with("lost+found") && opened.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
    };
    let denied = entries.iter().cloned().chain(files).find(is_denied)?;
    Some(format!(
        "permission denied on {}, as happens after another user has run the agent: run `chown -R {} {}` as root",
        denied.display(),
        rustix::process::geteuid().as_raw(),
        data_dir.display()
    ))
}
