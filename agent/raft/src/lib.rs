//! The replicated log of the servers: openraft and its storage, behind the [`Consensus`] handle.
//!
//! openraft's types stay inside this crate, so upgrading it affects nothing else. So does its code: `start`, `handle`
//! and `write` return boxed futures, because an `async` method is compiled in the crate that awaits it, at that crate's
//! optimization level.
//!
//! ```text
//! Consensus::write -> openraft -> log (caches recent entries) -> disk: one thread, one sync per batch
//!                         |
//!                         +-> machine: agent_core::state::apply -> Store::publish -> response
//! ```
//!
//! A follower stamps a write with an ID and a time, and forwards the write to the leader. For a read, the follower
//! requests the leader's read index; concurrent reads share one request. The follower responds from its own state once
//! it has applied the log up to that index.
//!
//! # Invariants
//!
//! - A write is acknowledged only after a quorum has synced it. openraft learns the result of each append through its
//!   `IOFlushed` callback, which is always called and never just dropped.
//! - A write is retried only if it was certainly not proposed; see [`TransportError`].
//! - A decision of the leader enters the log in the term in which it was made, or never; see [`LeaderTerm`].
//! - Members are identified by node ID. The recorded address is used only if gossip has none.
//! - A server that may have lost acknowledged entries does not vote, even after a restart. A new server therefore
//!   becomes a voter only once it has the whole log.
//! - A server never serves an empty state, and after a restart it never serves an older state than before; see
//!   [`agent_core::store::StateReadiness`].
//! - No write touches the only copy of acknowledged data, and everything read from disk is verified.
//! - A [recovered](recover) server belongs to a new cluster and rejects the old members.
//! - A full, read-only, failing or hung disk suspends writes and never stops Raft. Only damage stops Raft.
//! - No transfer has a time limit. The [`Transport`] ends a call after silence, and the remaining timeouts grow with
//!   the delay of the fastest quorum. The lease of reads never grows, and is the one that the followers state.
//! - An idle server writes nothing. In a cluster of one server, Raft's timer for heartbeats and elections is off too.
//!
//! # Storage
//!
//! A redb transaction writes 32 KiB for a 100-byte value. Each batch therefore goes to one block of a preallocated
//! journal first, and redb stores up to 256 batches at once.
//!
//! redb would overwrite its file header in place. The header is therefore stored in the manifest, a small file that is
//! kept in two copies. This depends on redb's file layout, so run `just disk-faults` after upgrading redb. See
//! [`disk`].
//!
//! # Decisions that affect other crates
//!
//! - **The default Raft timing elects a leader in 2 s instead of 1 s**, which halves idle CPU use.

mod abstention;
mod admission;
mod catch_up;
mod compaction;
pub mod consensus;
mod delays;
pub mod disk;
mod election;
mod lease;
mod links;
mod locks;
mod log;
mod machine;
pub mod members;
pub mod network;
mod patience;
mod probes;
mod proposals;
mod reads;
mod recheck;
mod record;
pub mod recover;
mod replication;
mod request_batcher;
mod restore_thread;
pub mod runtime;
mod serve;
mod snapshot;
pub mod start;
mod term;
mod trace;
mod types;
mod watch;
pub mod wire;
mod writes;

pub use consensus::{Consensus, Leadership, ReadError, ReadMode, Server, Stats, WriteError};
pub use members::{Change, ChangeError, Follower};
pub use network::{ResponseFuture, Transport, TransportError};
pub use start::{Config, RaftTiming, StartError};
pub use term::LeaderTerm;
pub use wire::{Rpc, RpcRejection};
