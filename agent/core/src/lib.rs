//! The rules of the agent.
//!
//! Everything here is pure: no runtime, no sockets, no files, no clock, no
//! randomness. Stateful rules are machines that are handed the time and return
//! what should be done; the loops in `agent-daemon` do it.
//!
//! Start with [`state`] (what is replicated), then [`store`] (how readers see
//! it) and [`watch`] (how they wait for it to change).

pub mod acl;
pub mod ca;
pub mod client;
pub mod consul_snapshot;
pub mod container;
pub mod coordinate;
pub mod dns;
pub mod filter;
pub mod gossip;
pub mod health;
pub mod history;
pub mod host_address;
pub mod interpolation;
pub mod leader;
pub mod level;
pub mod local;
pub mod mesh;
pub mod overview;
pub mod peering;
pub mod plugin;
pub mod pressure;
pub mod query;
pub mod replication;
pub mod split_mix;
pub mod state;
pub mod store;
pub mod token_bucket;
pub mod wan;
pub mod watch;

pub use agent_compat::time::Instant;

/// The Consul version whose interface the agent has: clients and other members decide by it what they may use.
pub const API_VERSION: &str = "1.8.7";
