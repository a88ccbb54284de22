//! The CA that `lictor init` generates for the first server of a new cluster.
//!
//! The CA is stored in a file, whose presence lets the server bootstrap the cluster once. The file is removed as soon
//! as the CA is in the replicated state. Unlike the `bootstrap` setting, the file cannot cause a server to form a
//! second cluster after the server's disk is replaced.
//!
//! At a site, the CA is also the site's identity at the hub. It must therefore be generated before the site redeems its
//! invitation.

use std::io;
use std::path::{Path, PathBuf};

use agent_core::ca::enrollment::AgentCa;
use agent_core::state::State;
use agent_runtime::durable_file::add_file_name_to_error;
use agent_runtime::env::Env;
use agent_runtime::mirrored;
use agent_runtime::task::spawn_blocking;
use tokio::time::sleep;

use super::creation::{generate_ca, store_unless_present};
use super::server_certificate::CA_WRITE_RETRY_DELAY;
use crate::Server;

/// The CA of a cluster that has not started yet.
#[derive(Clone)]
pub struct FirstServerCa {
    /// The CA that `lictor init` generated.
    pub ca: AgentCa,
    path: PathBuf,
}

impl std::fmt::Debug for FirstServerCa {
    /// Omits the key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the CA in {}", self.path.display())
    }
}

fn ca_file_path(data_dir: &Path) -> PathBuf {
    data_dir.join("tls").join("first-server.json")
}

impl FirstServerCa {
    /// Reads the CA from a data directory. Returns `None` if there is none. Performs blocking I/O.
    ///
    /// # Errors
    /// The file cannot be read, or is invalid.
    pub fn load(data_dir: &Path) -> io::Result<Option<FirstServerCa>> {
        let path = ca_file_path(data_dir);
        match mirrored::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Ok(ca) => Ok(Some(FirstServerCa { ca, path })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(add_file_name_to_error(&path, &error)),
        }
    }

    /// Reads the CA from a data directory, or else generates and stores one. Performs blocking I/O.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub fn load_or_create(env: &Env, datacenter: &str, data_dir: &Path) -> io::Result<FirstServerCa> {
        if let Some(stored) = FirstServerCa::load(data_dir)? {
            return Ok(stored);
        }
        let ca = generate_ca(env, datacenter).map_err(io::Error::other)?;
        let path = ca_file_path(data_dir);
        mirrored::write(&path, &serde_json::to_vec(&ca)?).map_err(|error| add_file_name_to_error(&path, &error))?;
        Ok(FirstServerCa { ca, path })
    }

    /// Stores the CA in the replicated state, and then removes the CA's file from the data directory.
    ///
    /// After a restart, the Raft log may already contain a CA that has not reached the state yet. Pass true for
    /// `is_logged` in that case. The method then only removes the file.
    pub async fn move_ca_to_replicated_state(self, server: Server<'_>, is_logged: bool) {
        while !is_logged && server.read(State::agent_ca).is_none() {
            if let Err(error) = store_unless_present(server, self.ca.clone()).await {
                tracing::debug!(%error, "could not store the built-in CA; retrying");
                sleep(CA_WRITE_RETRY_DELAY).await;
            }
        }
        if let Ok(Err(error)) = spawn_blocking(move || mirrored::remove(&self.path)).await {
            tracing::warn!(%error, "could not remove the first server's copy of the built-in CA");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::tests::TestServer;

    #[tokio::test]
    async fn the_first_server_moves_its_generated_ca_from_a_file_into_the_cluster_state() {
        let test = TestServer::start().await;
        let directory = tempfile::tempdir().unwrap();
        let create = || FirstServerCa::load_or_create(test.server().env, "dc1", directory.path()).unwrap();
        let first = create();
        assert!(create().ca == first.ca, "a repeated init must keep the identity that the hub may know");
        first.clone().move_ca_to_replicated_state(test.server(), false).await;
        assert!(test.server().read(State::agent_ca) == Some(first.ca));
        assert_eq!(std::fs::read_dir(directory.path().join("tls")).unwrap().count(), 0);
    }
}
