//! WAN federation rules: membership, connections and routes between the servers of federated datacenters. Unlike a hub
//! and its sites, these datacenters are equals.
//!
//! ```text
//! member.rs          a server's identity, and the order of updates about it
//! pool.rs            membership and failure detection, using foca
//! update_flooder.rs  which updates each neighbor lacks, and how fast they are sent
//! own_links.rs       which changes of this server's connections are announced
//! message.rs         the gossip and state sync formats
//! directory.rs       routes through other servers, computed from the connections that each server announces
//! directory/relay.rs which server passes an update on
//! sharing.rs         which records and removals a datacenter accepts from another
//! topology.rs        which connections two datacenters need
//! dialing.rs         which connections this server opens
//! redial.rs          when this server dials again, and when it only knocks
//! publication.rs     which records a datacenter sends to another
//! keep_alive.rs      how often a connection must send to keep its path through a NAT
//! failover.rs        when a site uses another uplink
//! replication/       what a secondary copies from the primary
//! cache.rs           responses of remote datacenters, and when they are written to disk
//! ```
//!
//! A datacenter behind NAT is reached through a server to which that datacenter has opened a connection. Because such
//! routes are indirect, a server is marked as failed only if no route reaches it.

pub mod cache;
pub mod dialing;
pub mod directory;
pub mod failover;
pub mod handshake_limit;
pub mod keep_alive;
mod member;
mod message;
mod own_links;
pub mod pool;
pub mod publication;
mod redial;
pub mod replication;
pub mod sharing;
#[cfg(test)]
mod simulated_tests;
pub mod target;
pub mod topology;
mod update_flooder;

pub use dialing::{DialOutcome, DialReason, DialSchedule, DialStep, DialTarget};
pub use directory::{ConnectionDirectory, ConnectionList, WanRoute};
pub use member::{Server, datacenter_of};
pub use message::{PoolUpdates, Summary};
pub use pool::{Input, Output, Pool};
