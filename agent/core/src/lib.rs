//! The agent's replicated state machine, and the rules on which all others build.
//!
//! This crate has no async runtime, sockets, files, clock or source of randomness. A stateful rule is a state machine:
//! it takes an input and the current time, and returns actions and usually its next deadline. Other crates drive it.
//! The same inputs always give the same result, which the simulator depends on.
//!
//! Start with [`state`] (the replicated data), then [`store`] (reads) and [`watch`] (blocking queries).
//!
//! | Area | Modules |
//! |---|---|
//! | Queries | [`filter`], [`history`] |
//! | Cluster | [`leader`], [`client`], [`forwarding`], [`level`], [`peer_version`] |
//! | Security | [`acl`], [`ca`], [`signature`] |
//! | Other datacenters that may connect | [`datacenters`], [`sites`], [`labels`] |
//! | Migration | [`consul_snapshot`], [`migration`] |
//! | Shared utilities | [`backoff`], [`digest`], [`encoding`], [`trailer`], [`token_bucket`], [`split_mix`], [`interpolation`], [`host_address`] |
//!
//! # Invariants
//!
//! - Applying a proposal reads only the state, the log index and the proposal. Wall time, IDs and random choices are
//!   part of the proposal. Lock delays are replicated this way, so a new leader honors them.
//! - The writer publishes a state before it wakes readers, and a reader subscribes before it reads. No change is
//!   missed.
//! - A query's index advances when its result may have changed. It is never zero and never decreases, even across
//!   restarts and tombstone reaping.
//! - Stored data starts with a version, and unknown versions are rejected. Fields and variants are only appended;
//!   `tests/golden` pins the bytes. Updates preserve unknown JSON fields of documents.
//! - A command enters the log only if every server can decode it ([`level`]).
//! - A write is authorized against the old and the new owner of each record that it changes ([`acl::effect`]). A token
//!   whose rules cannot be parsed grants nothing.
//!
//! # Design decisions
//!
//! - A query for a missing key reports a stable index, whereas Consul reports the newest index of the whole table.
//!   Writes to other keys therefore do not wake a blocking query for the missing key.
//! - The code that proposes a write does not wake blocking queries, and is not told which ones are affected. The
//!   store's writer wakes them when it publishes a batch of writes.
//! - LAN gossip has its own SWIM implementation: [`agent_gossip`] gives the reasons.

pub mod acl;
pub mod backoff;
pub mod ca;
pub mod client;
pub mod consul_snapshot;
pub mod datacenters;
pub mod digest;
pub mod encoding;
pub mod eviction;
pub mod filter;
pub mod forwarding;
pub mod history;
pub mod host_address;
pub mod interpolation;
pub mod labels;
pub mod last_known;
pub mod leader;
pub mod level;
pub mod migration;
pub mod peer_version;
pub mod signature;
pub mod sites;
pub mod split_mix;
pub mod state;
pub mod store;
pub mod token_bucket;
pub mod trace;
pub mod trailer;
pub mod watch;

pub use agent_compat::fnv;
pub use agent_compat::time::Instant;

/// The Consul version whose API the agent implements. Clients and other members use it to decide which features they
/// may use.
pub const API_VERSION: &str = "1.8.7";
