//! Replication between datacenters: turns the source's changes into local writes.
//!
//! Records that already match are not written again, so a full comparison causes no disk writes.

pub mod keys;
pub mod outage;
pub mod records;
