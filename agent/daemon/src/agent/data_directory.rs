//! Prepares the data directory at startup: takes over from Consul, and finds the node ID.

use std::io;
use std::net::TcpListener;

use agent_local::persist::RecordStore;
use agent_local::persist::adoption::ConsulDirectory;
use agent_runtime::env::Env;

use crate::config::Config;

/// What the data directory says about this agent.
pub(super) struct StoredIdentity {
    /// The configured node ID, or else the stored one, or else a new one.
    pub node_id: String,
    pub replaces_consul_server: bool,
}

/// Performs blocking I/O. An error names the file.
pub(super) fn prepare(config: &Config, env: &Env) -> io::Result<StoredIdentity> {
    let (mut replaces_consul_server, mut has_consuls_id) = (false, false);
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
        replaces_consul_server = adoption.was_server && !config.dev;
    }
    let node_id = match (&config.identity.node_id, config.data_dir.clone().map(RecordStore::new)) {
        (Some(id), _) => id.clone(),
        (None, Some(store)) if config.server.enabled && !has_consuls_id => {
            store.load_or_create_server_id(|| env.uuid())?
        }
        (None, Some(store)) => store.load_or_create_node_id(|| env.uuid())?,
        (None, None) => env.uuid(),
    };
    Ok(StoredIdentity { node_id, replaces_consul_server })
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
