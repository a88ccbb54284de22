//! The decisions of a hub and its sites, as state machines without I/O, clock or runtime. `agent-fleet` drives them.
//!
//! Stored records, and whatever `agent-api`, the WAN transport or the rest of `agent-core` needs, are in
//! [`agent_fleet_records`]. New rules go here, because an edit in this crate rebuilds neither Raft, TLS nor the sandbox.

pub mod access;
pub mod admission;
pub mod batches;
pub mod ca_rotation;
pub mod clients;
pub mod dial;
pub mod history;
pub mod rejected_devices;
pub mod release;
pub mod repair;
pub mod report;
pub mod rollout;
#[cfg(test)]
mod tests;
pub mod values;
