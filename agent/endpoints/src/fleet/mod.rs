//! Fleet management: a hub's sites, their desired state and its rollout.

mod access;
pub(crate) mod blob;
pub mod content;
pub mod definitions;
pub(crate) mod history;
pub(crate) mod hold;
pub mod release;
pub mod restrictions;
pub(crate) mod revision;
#[cfg(test)]
mod revision_tests;
pub(crate) mod rollout;
pub(crate) mod site;
pub(crate) mod window;
