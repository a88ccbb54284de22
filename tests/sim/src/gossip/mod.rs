//! A discrete-event simulation of a large gossip pool.
//!
//! The simulation uses no async runtime and no tasks. A single event queue, ordered by virtual time, drives
//! `agent_gossip::Gossip`. [`weather`] models the network and slow hosts, and [`world`] delivers the messages. The same
//! seed gives the same digest.

pub mod weather;
pub mod world;

pub use weather::NetworkConditions;
pub use world::World;
