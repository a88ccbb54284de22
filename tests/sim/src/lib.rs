//! Deterministic simulation: whole agents in one process, on virtual time, with faults derived from a seed.
//!
//! The simulations are [`world`] (one agent), [`cluster`] (Raft servers), [`agents`] (one datacenter), [`week`] (host
//! failures at a small site), [`power_cut`] (the mesh of a site without power), [`federation`] (several datacenters),
//! [`fleet`] (a hub and its sites), [`anti_entropy`] (the catalog after outages) and [`gossip`] (large gossip pools).
//! [`certificates`] rotates CAs and revokes nodes, and [`update`] drives the rules for releases.
//! [`operating_range`] runs a datacenter on slow links and disks.
//! They share the simulated [`disk`], the HTTP [`client`], the [`invariants`] and the [`trace`]. See `README.md` for how
//! to run them.

pub mod agents;
pub mod anti_entropy;
pub mod certificates;
pub mod client;
pub mod clients;
pub mod cluster;
pub mod datacenter_loss;
pub mod disk;
pub mod environment;
pub mod federation;
pub mod first_sync;
pub mod fleet;
pub mod gossip;
pub mod invariants;
pub mod log;
pub mod network;
pub mod operating_range;
pub mod power_cut;
pub mod repair;
pub mod runtime;
pub mod seeds;
pub mod site_clients;
pub mod trace;
pub mod update;
pub mod week;
pub mod world;
