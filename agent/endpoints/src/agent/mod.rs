//! `/v1/agent`: endpoints about the local agent, its services and checks, and its gossip pool.

pub mod aggregated_status;
pub(super) mod check;
pub(super) mod discovery;
pub(super) mod doctor;
pub(super) mod gossip_pool;
pub(super) mod health;
pub(super) mod host;
pub(super) mod identity;
pub(super) mod measurements;
pub(super) mod plugin;
pub(super) mod process;
pub(super) mod service;
pub mod template;
pub(crate) mod top;
mod viewer;
