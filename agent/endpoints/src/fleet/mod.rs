//! `/v1/fleet`: the desired state of a hub's sites, and its rollout.

pub(crate) mod blob;
pub mod content;
pub mod restrictions;
pub(crate) mod revision;
#[cfg(test)]
mod revision_tests;
pub(crate) mod rollout;
