//! Rules of the built-in certificate authority (CA): identities, invitations and enrollment.

pub mod enrollment;
pub mod identity;
pub mod invitation;
pub mod renewal;
