//! Plugin updates: finds new versions, tests them alongside the active version, and activates them.

mod follow;
mod source;
mod trial;

pub use follow::{Deps, follow};
