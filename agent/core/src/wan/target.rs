//! The destination of a request that leaves the datacenter.

use std::fmt;

/// The remote destination of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemoteTarget<'a> {
    /// Another datacenter.
    Datacenter(&'a str),
    /// A peer.
    Peer(&'a str),
}

impl fmt::Display for RemoteTarget<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RemoteTarget::Datacenter(name) => write!(f, "datacenter {name}"),
            RemoteTarget::Peer(name) => write!(f, "peer {name}"),
        }
    }
}
