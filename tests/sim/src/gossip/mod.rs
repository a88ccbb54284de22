//! A discrete-event simulation of a large gossip pool.
//!
//! The simulation uses no async runtime and no tasks. A single event queue, ordered by virtual time, drives
//! `agent_gossip::Gossip`. [`network_conditions`] models the network and slow hosts, and [`world`] delivers the
//! messages. The same seed gives the same digest.

pub mod network_conditions;
pub mod world;

pub use network_conditions::NetworkConditions;
pub use world::World;
