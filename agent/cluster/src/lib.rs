//! Gossip, RPC, leader tasks, ACL resolution, WAN federation and replication.

pub mod acl;
pub mod ca;
pub mod catalog;
pub mod client;
pub mod gossip;
pub mod leader;
pub mod load_shedding;
pub mod replication;
pub mod rpc;
pub mod wan;
