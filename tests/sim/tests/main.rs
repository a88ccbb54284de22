//! The simulations. They share one binary, because linking whole agents is slow.

mod agent;
mod agents;
mod anti_entropy;
mod certificates;
mod cluster;
mod datacenter_loss;
mod dialing;
mod federation;
mod fleet;
mod gossip;
mod operating_range;
mod power_cut;
mod raft;
mod repair;
mod rollout;
mod site_clients;
mod slow_wan;
mod stranding;
mod update;
mod week;
