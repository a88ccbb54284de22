//! Communication between agents, and the tasks that keep a cluster running.
//!
//! The rules are state machines in `agent_core`. This crate feeds them events and performs their outputs.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`gossip`] | LAN membership, failure detection, user events and the keyring |
//! | [`rpc`] | Raft messages and forwarded requests on port 8300 |
//! | [`client`] | Server selection, retries and cached responses on a client agent |
//! | [`leader`] | Bootstrap, autopilot, feature levels, catalog reconciliation and expiry |
//! | [`acl`] | Token resolution and the agent's own tokens |
//! | [`ca`] | Agent certificates from the built-in CA |
//! | [`wan`], [`replication`] | Connections to other datacenters, and the data replicated from them |
//! | [`notify`] | Alerts and their delivery |
//! | [`views`] | Subscriptions to services at the servers or in other datacenters |
//! | [`last_known`] | The data that proxies and DNS need after a restart without servers |
//! | [`load_shedding`] | Memory and rate limits |
//!
//! # Forwarding
//!
//! A client agent forwards whole HTTP requests and DNS packets to a server, which runs the same handler as for a local
//! request. Responses are cached, within a bound, for stale reads while no server is reachable. A request that may have
//! been executed is retried only if it is a read.
//!
//! RPC uses its own frames instead of HTTP/2, so that many messages share one write. This framing reduces the CPU time
//! of a read through a client agent from 61 µs to 20 µs. Certificates are checked at a connection's first request and
//! not in the handshake, because an agent that redeems an invitation has no certificate yet.
//!
//! # Servers
//!
//! Gossip tags announce each server and its cluster. If no cluster exists yet, `bootstrap_expect` servers form one.
//! Otherwise the leader adds a new server as a non-voter. The leader promotes that server once it has the whole log and
//! has been healthy for the stabilization time. A server that is absent from both gossip and Raft for 2 minutes counts
//! as failed.
//!
//! No command enters the log unless every server can read it. Each command declares the feature level that it needs,
//! and gossip tags report the level that each agent supports. The datacenter's level is replicated and never decreases.
//!
//! # Paths through several crates
//!
//! **Node tokens.** Each agent keeps one request open, which a server authorizes by the node name in the caller's
//! certificate. `core::acl::node_token` derives the node's tokens from the applied revision, and stores them as local
//! ACL tokens. Only the node's request creates a token. The leader narrows and deletes tokens, also those of absent
//! nodes.
//!
//! **Login.** `cluster::login` verifies a bearer token with an issuer's keys or a Kubernetes API server.
//! `core::acl::key_cache` decides when keys are fetched, and `core::acl::login` applies the binding rules.
//!
//! **Alert.** On the leader, `core::alert` compares successive states of the catalog, and writes each alert together
//! with its message to a replicated queue. `cluster::notify` delivers the oldest message through a plugin, and then
//! deletes it. While the queue is empty, it repeats the open alerts for plugins that ask for it, on a schedule in the
//! leader's memory.
//!
//! **CA rotation and revocation.** Every former CA cross-signs the current one (`core::ca::rotation`), and each holder
//! of a pinned CA replaces it with the successor that it sees. Servers record the key of each node, and accept a
//! withdrawn CA only for those keys (`core::ca::node_keys`). `cluster::ca::policy` applies this rule after each
//! handshake and to open connections.
//!
//! **Restart without servers.** The agent's `ProxySource` saves each result in `cluster::last_known`, and returns the
//! saved one if no server answers the first request. `dns::last_known` answers from saved instances and the agent's own
//! services.
//!
//! # Decisions that affect other crates
//!
//! - **WAN pool updates travel only between connected servers**, and a server fails when no route reaches it. foca
//!   therefore probes only once an hour. Two datacenters keep two connections, whatever their size. Both save metered
//!   traffic.
//! - **Certificates are checked after the TLS handshake**, because an invited agent or datacenter has no certificate
//!   yet.
//! - **The agent CA is created on first use**, so a cluster that does not use the CA stores no CA key. The mesh has a
//!   separate CA in each datacenter, so the mesh root is independent of the agent CA.
//! - **A peer's services are not copied into the catalog.** Queries are forwarded, so an idle peering sends no catalog
//!   data and a withdrawn export disappears at once.

pub mod acl;
pub mod ca;
mod cache_refresh;
pub mod catalog;
pub mod client;
pub mod gossip;
pub mod last_known;
pub mod leader;
pub mod load_shedding;
pub mod login;
pub mod mesh;
pub mod notify;
pub mod peering;
pub mod replication;
pub mod rpc;
mod server;
pub mod views;
pub mod wan;

pub use server::{Server, ServerError};
