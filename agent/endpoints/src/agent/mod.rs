//! `/v1/agent`: what any agent answers about itself, its services and checks, and its pool.

pub(super) mod check;
pub(super) mod health;
pub(super) mod host;
pub(super) mod identity;
pub(super) mod plugin;
pub(super) mod pool;
pub(super) mod process;
pub(super) mod service;
pub mod template;
pub mod verdict;
