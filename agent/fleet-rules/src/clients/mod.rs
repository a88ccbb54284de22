//! Admits the client agents of a site. The messages and records are in [`agent_fleet_records::clients`].
//!
//! ```text
//! admission.rs    the hub's decision
//! relay_limit.rs  how many applications a site's server relays
//! ```

pub mod admission;
pub mod relay_limit;
#[cfg(test)]
mod tests;
