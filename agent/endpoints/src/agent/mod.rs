//! `/v1/agent`: endpoints about the local agent, its services and checks, and its gossip pool.

pub(super) mod check;
pub(super) mod discovery;
pub(super) mod doctor;
pub(super) mod health;
pub(super) mod host;
pub(super) mod identity;
pub(super) mod measurements;
pub(super) mod plugin;
pub(super) mod pool;
pub(super) mod process;
pub(super) mod service;
pub mod template;
pub mod verdict;
