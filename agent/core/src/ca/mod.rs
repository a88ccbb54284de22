//! Rules of the built-in certificate authority (CA): identities, invitations, enrollment, rotation and revocation.

pub mod eligibility;
pub mod enrollment;
pub mod identity;
pub mod invitation;
pub mod invitation_options;
pub mod node_keys;
pub mod pinned;
pub mod renewal;
pub mod revocation;
pub mod rotation;
pub mod server_names;
#[cfg(test)]
mod tests;
