//! The commands that manage a hub's sites and rollouts. The `lictor fleet` command is implemented in the daemon
//! instead, because that command needs wasmtime.

mod confirmation;
pub(crate) mod history;
pub mod hold;
pub mod rollout;
pub(crate) mod site;
mod site_clients;
pub(crate) mod site_diagnostics;
pub(crate) mod site_forward;
mod site_rejected;
pub(crate) mod site_repair;
pub(crate) mod site_status;
mod site_traffic;
pub(crate) mod window;
