//! The desired state of a fleet: what the hub wants each site to have.
//!
//! A [`Revision`] is an immutable, numbered list of assignments. It yields one [`Bundle`] for each site, from the
//! site's name and labels. Items refer to their content by digest (see [`agent_core::state::blob`]), so a site receives only what
//! changed. [`super::rollout`] decides which revision each site gets.

mod bundle;
pub mod check;
mod comparison;
mod expansion;
#[cfg(test)]
mod expansion_tests;
pub mod limits;
pub mod placeholder;
pub mod plan;
pub mod plugin_scope;
mod revision;
pub mod store;
#[cfg(test)]
mod tests;

pub use bundle::{Bundle, Definition, Item, ItemKind, Items, PolicyItem};
pub use comparison::RevisionComparison;
pub use expansion::{ExpandedContents, ExpandedItem, ExpansionError, ExpansionErrorKind};
pub use limits::{BundleError, ItemError, check_bundle, check_item};
pub use revision::{Assignment, AssignmentTier, Revision, RevisionHeader, RevisionRecords};
