//! Service mesh operations: the mesh CA, leaf certificates and config entries. The rules are in [`agent_mesh_rules`].
//!
//! Each datacenter has its own mesh CA, which is created on first use. An agent generates the keys of its services and
//! sends only the public keys to a server. Signing writes nothing to Raft.

mod ca;
pub mod config_entry;
mod leaf_certificates;
mod root;
mod signing_limits;

pub use ca::{CaError, MeshCa};
pub use leaf_certificates::{LeafCertificates, LeafIssuer};
pub use signing_limits::SigningLimits;

#[cfg(test)]
mod tests;
