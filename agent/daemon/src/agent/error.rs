//! Startup errors. Each message names what to change.

use std::{fmt, io};

use agent_cluster::gossip;
use agent_local::sync::LocalError;
use agent_raft::StartError;
use agent_raft::disk::open::OpenError;
use agent_runtime::env::ListenAddress;

/// Why an agent did not start. Nothing is left running.
#[derive(Debug)]
pub enum AgentError {
    /// A listener could not be opened.
    Listen {
        /// What for.
        what: &'static str,
        /// Where.
        address: ListenAddress,
        /// Why not.
        error: io::Error,
    },
    /// The certificates between agents can't be used, which the text says of which file.
    Tls(String),
    /// DNS could not listen. The text names the address.
    Dns(io::Error),
    /// The Raft log could not be opened. The text names the file.
    Disk(OpenError),
    /// Raft could not start.
    Raft(StartError),
    /// The pool could not be opened.
    Gossip(gossip::StartError),
    /// A definition of a configuration file was refused. The text names it, in Consul's words.
    Definitions(LocalError),
}

impl fmt::Display for AgentError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AgentError::Listen { what, address, error } if error.kind() == io::ErrorKind::AddrInUse => {
                write!(
                    f,
                    "could not listen for {what} on {address}: bind: address already in use: stop the process that \
                     uses it or choose another port"
                )
            }
            AgentError::Listen { what, address, error } => {
                write!(f, "could not listen for {what} on {address}: {error}")
            }
            AgentError::Dns(error) if error.kind() == io::ErrorKind::AddrInUse => {
                write!(f, "{error}: address already in use: stop the process that uses it or choose another port")
            }
            AgentError::Dns(error) => error.fmt(f),
            AgentError::Tls(why) => write!(f, "could not set up TLS between agents: {why}"),
            AgentError::Disk(error) => error.fmt(f),
            AgentError::Raft(error) => error.fmt(f),
            AgentError::Gossip(error) => error.fmt(f),
            AgentError::Definitions(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for AgentError {}
