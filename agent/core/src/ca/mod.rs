//! Rules of the built-in certificate authority (CA): identities, invitations and enrollment.

pub mod eligibility;
pub mod enrollment;
pub mod identity;
pub mod invitation;
pub mod invitation_options;
pub mod renewal;
