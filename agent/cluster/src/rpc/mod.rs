//! RPC from agents to servers: multiplexed frames over TCP on port 8300.
//!
//! ```text
//! transport.rs  Raft's messages ─┐                                                                         ┌─ Raft
//! forward.rs    HTTP and DNS    ─┴─ pool.rs   calls.rs ── link.rs ── serving.rs   server.rs ── RpcHandlers ┴─ HTTP/DNS
//!                                        wire.rs: frames   frame.rs: message heads
//! ```
//!
//! Requests have IDs, so thousands of blocking queries can share a connection. Each class of traffic has separate
//! connections (up to 4 per peer in total), so a heartbeat never waits behind a snapshot or a burst of queries. A peer
//! with another protocol version, datacenter or cluster is rejected at its first request. `address_book.rs` locates
//! Raft members, and `tunnel.rs` proxies mesh connections.

mod address_book;
mod calls;
#[cfg(test)]
mod cluster_tests;
pub mod forward;
pub mod frame;
mod link;
mod liveness;
mod pacing;
pub mod pool;
mod send_queue;
pub mod server;
mod serving;
#[cfg(test)]
mod tests;
pub mod transport;
pub mod tunnel;
pub mod wire;

use std::fmt;
use std::sync::Arc;

pub use address_book::AddressBook;
pub use frame::{CatalogRequestHead, DnsHead, DnsReply, HttpHead, RequestHead};
pub use pool::{CallError, Pool, TrafficLane, enroll};
pub use server::{RpcCounters, RpcHandlers, serve};
pub use transport::RpcTransport;

use agent_tls::AgentTls;

/// The identity that this agent presents on RPC connections.
#[derive(Clone)]
pub struct PeerIdentity {
    /// The datacenter.
    pub datacenter: String,
    /// The node name.
    pub node: String,
    /// Returns the cluster ID from [`agent_raft::Consensus::cluster_id`]; `None` for client agents and new servers.
    pub cluster: Arc<dyn Fn() -> Option<u128> + Send + Sync>,
    /// The TLS settings for authenticating this agent and verifying its peers.
    pub tls: Arc<AgentTls>,
}

impl fmt::Debug for PeerIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PeerIdentity { datacenter, node, cluster, tls: _ } = self;
        f.debug_struct("PeerIdentity")
            .field("datacenter", datacenter)
            .field("node", node)
            .field("cluster", &cluster())
            .finish()
    }
}
