//! The agent's local state: registered services, checks and their latest results.
//!
//! [`Local`] schedules checks ([`crate::health`]), applies their results, and syncs the catalog ([`anti_entropy`]).
//! Readers get a [`LocalView`]. Probes, file writes and server requests are returned as [`Output`]s for `agent-local`
//! to perform.
//!
//! The rules are in `register` (definitions), `permits` (permissions by origin), `results` (check results), `mirror`
//! (alias checks), `settle` (timers and syncing), `denials` (updates that ACLs deny), `sidecar` (sidecar proxies) and
//! `hub` (definitions from a hub).

pub mod anti_entropy;
mod cadence;
mod denials;
mod external;
mod hub;
mod input;
mod machine;
mod mirror;
mod permits;
mod promotion;
mod register;
mod results;
mod resume;
mod settle;
pub mod sidecar;
#[cfg(test)]
mod tests;
mod timers;
mod view;

pub use denials::FallbackWrite;
pub use external::ExternalSource;
pub use hub::HubStatus;
pub use input::{
    Definitions, Input, LogLine, LogSeverity, Output, PersistedState, Plugins, Record, Refusal, RunId, SyncId,
    SyncResult, TtlState,
};
pub use machine::{Local, Settings};
pub use permits::ProxyAddresses;
pub use view::{DeniedUpdate, LocalCheck, LocalService, LocalView, Source};

/// The maximum number of services per agent.
pub const SERVICES_MAX: usize = 16_384;

/// The maximum number of checks per agent.
pub const CHECKS_MAX: usize = 65_536;
