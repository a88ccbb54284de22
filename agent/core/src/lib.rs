//! The rules of the agent.
//!
//! Everything here is pure: no runtime, no sockets, no files, no clock, no
//! randomness. Stateful rules are machines that are handed the time and return
//! what should be done; the loops in `agent-daemon` do it.
//!
//! Start with [`state`] (what is replicated), then [`store`] (how readers see
//! it) and [`watch`] (how they wait for it to change).

pub mod acl;
pub mod asking;
pub mod autopilot;
pub mod cidr;
pub mod consul_snapshot;
pub mod container;
pub mod coordinate;
pub mod der;
pub mod dns;
pub mod document_timer;
pub mod duration;
pub mod enrolment;
pub mod filter;
pub mod go;
pub mod gossip;
pub mod hcl;
pub mod health;
pub mod history;
pub mod host_address;
pub mod identity;
pub mod interpolation;
pub mod invitation;
pub mod last_seen;
pub mod level;
pub mod local;
pub mod mesh;
pub mod overview;
pub mod peering;
pub mod plugin;
pub mod pressure;
pub mod query;
pub mod reconcile;
pub mod replicate;
pub mod server_list;
pub mod session_timer;
pub mod split_mix;
pub mod state;
pub mod store;
pub mod template;
pub mod text;
pub mod time;
pub mod token_bucket;
pub mod tombstone_timer;
pub mod wan;
pub mod watch;

pub use time::Instant;

/// The Consul version whose interface the agent has: clients and other members decide by it what they may use.
pub const API_VERSION: &str = "1.8.7";
