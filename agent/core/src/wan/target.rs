//! The destination of a request that leaves the datacenter.

use std::fmt;

/// Whom a question is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Far<'a> {
    /// Another data centre.
    Site(&'a str),
    /// A peer.
    Peer(&'a str),
}

impl fmt::Display for Far<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Far::Site(name) => write!(f, "datacenter {name}"),
            Far::Peer(name) => write!(f, "peer {name}"),
        }
    }
}
