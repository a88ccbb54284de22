//! The agent's replicated state machine and rules.
//!
//! This crate has no async runtime, sockets, files, clock or source of randomness. A stateful rule is a state machine:
//! it takes an input and the current time, and returns actions and usually its next deadline. Other crates drive it.
//! The same inputs always give the same result, which the simulator depends on.
//!
//! Start with [`state`] (the replicated data), then [`store`] (reads) and [`watch`] (blocking queries).
//!
//! | Area | Modules |
//! |---|---|
//! | Queries | [`filter`], [`query`], [`dns`], [`overview`], [`history`], [`subscription`] |
//! | Local agent | [`local`], [`health`], [`container`], [`discovery`], [`plugin`] |
//! | Small hosts | [`pressure`], [`disk_space`], [`shortage`], [`crash_guard`] |
//! | Cluster | [`leader`], [`client`], [`forwarding`], [`level`], [`alert`], [`auto_join`], [`doctor`], [`top`] |
//! | Security | [`acl`], [`ca`], [`origin`], [`secret`] |
//! | Mesh and remote datacenters | [`mesh`], [`peering`], [`wan`], [`replication`], [`fleet`] |
//! | Migration | [`consul_snapshot`] |
//! | Shared utilities | [`backoff`], [`digest`], [`encoding`], [`token_bucket`], [`split_mix`], [`interpolation`], [`host_address`] |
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
//! - Checks with an interval of at least 1 s are aligned to 100 ms ticks, and so run at most 50 ms off schedule. On an
//!   idle host, waking the process costs several times as much as a short check.
//! - The web UI's health summaries ([`overview`]) are computed on the servers, which have the check history. This also
//!   saves traffic: with 300 nodes, each update of the UI shrinks from 0.8 MB to 49 KB.
//! - LAN gossip has its own SWIM implementation: [`agent_gossip`] gives the reasons.

pub mod acl;
pub mod alert;
pub mod auto_join;
pub mod backoff;
pub mod ca;
pub mod client;
pub mod consul_snapshot;
pub mod container;
pub mod crash_guard;
pub mod digest;
pub mod discovery;
pub mod disk_space;
pub mod dns;
pub mod doctor;
pub mod encoding;
pub mod eviction;
pub mod filter;
pub mod fleet;
pub mod forwarding;
pub mod health;
pub mod history;
pub mod host_address;
pub mod interpolation;
pub mod last_known;
pub mod leader;
pub mod level;
pub mod local;
pub mod mesh;
pub mod migration;
pub mod origin;
pub mod overview;
pub mod peer_version;
pub mod peering;
pub mod plugin;
pub mod pressure;
pub mod query;
pub mod replication;
pub mod secret;
pub mod shortage;
pub mod split_mix;
pub mod state;
pub mod store;
pub mod subscription;
pub mod token_bucket;
pub mod top;
pub mod trace;
pub mod wan;
pub mod watch;

pub use agent_compat::fnv;
pub use agent_compat::time::Instant;

/// The Consul version whose API the agent implements. Clients and other members use it to decide which features they
/// may use.
pub const API_VERSION: &str = "1.8.7";
