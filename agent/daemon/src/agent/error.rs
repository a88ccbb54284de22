//! Startup errors. Each message names what to change.

use std::io;

use agent_cluster::gossip;
use agent_local::sync::LocalStateError;
use agent_raft::StartError;
use agent_raft::disk::open::OpenError;
use agent_runtime::env::ListenAddress;

/// Why an agent did not start. Nothing is left running.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// A listener could not be opened.
    #[error("could not listen for {what} on {address}: {}", describe_listen_error(.error))]
    Listen {
        /// The protocol of the listener, such as `HTTP`.
        what: &'static str,
        /// The listen address.
        address: ListenAddress,
        /// The cause.
        error: io::Error,
    },
    /// The certificates for TLS between agents are unusable. The message names the file.
    #[error("could not set up TLS between agents: {0}")]
    Tls(String),
    /// DNS could not listen. The message names the address.
    #[error("{0}{remedy}", remedy = if is_address_in_use(.0) { ADDRESS_IN_USE_HINT } else { "" })]
    Dns(io::Error),
    /// The Raft log could not be opened. The message names the file.
    #[error(transparent)]
    Disk(OpenError),
    /// A sink of the audit log could not be opened. The message names the file.
    #[error("could not open the audit log: {0}: set audit.sink.path to a file in a directory that the agent may write")]
    Audit(io::Error),
    /// Raft could not start.
    #[error(transparent)]
    Raft(StartError),
    /// Gossip could not start.
    #[error(transparent)]
    Gossip(gossip::StartError),
    /// A service or check in a configuration file was rejected.
    #[error(transparent)]
    Definitions(LocalStateError),
}

const ADDRESS_IN_USE_HINT: &str = ": address already in use: stop the process that uses it or choose another port";

fn is_address_in_use(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrInUse
}

fn describe_listen_error(error: &io::Error) -> String {
    if is_address_in_use(error) { format!("bind{ADDRESS_IN_USE_HINT}") } else { error.to_string() }
}
