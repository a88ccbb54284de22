//! The agent's local state: registered services, checks and their latest results.
//!
//! [`LocalState`] schedules checks ([`crate::health`]), applies their results, and syncs the catalog
//! ([`anti_entropy`]). Readers get a [`LocalView`]. Probes, file writes and server requests are returned as [`Output`]s
//! for `agent-local` to perform.
//!
//! The rules are in `register` (definitions), `origin_authorization` (permissions by origin), `results` (check
//! results), `alias_checks` (alias checks), `due_work` (timers and syncing), `denials` (updates that ACLs deny),
//! `tag_checks` (checks that set a tag), `sidecar` (sidecar proxies) and `hub` (definitions from a hub).

mod alias_checks;
pub mod anti_entropy;
mod cadence;
pub mod damaged_checks;
mod denials;
mod due_work;
mod external_services;
mod hub;
mod input;
mod machine;
mod origin_authorization;
mod register;
mod results;
mod resume;
pub mod sidecar;
mod sync_token;
mod tag_checks;
#[cfg(test)]
mod tests;
mod timers;
mod view;
mod write_authorization;

pub use denials::AclFallbackWrite;
pub use external_services::ExternalServiceSource;
pub use hub::HubDefinitionsStatus;
pub use input::{
    Definitions, Input, LogLine, LogSeverity, Output, PersistedRecord, PersistedState, PluginSchemas, Refusal, RunId,
    SyncId, SyncResult, TtlCheckUpdate,
};
pub use machine::{LocalState, Settings};
pub use origin_authorization::ProxyAddresses;
pub use sync_token::SyncToken;
pub use view::{DefinitionSource, DeniedUpdate, LocalCheck, LocalService, LocalView};
pub use write_authorization::authorize_local_change;

/// The maximum number of services per agent.
pub const SERVICES_MAX: usize = 16_384;

/// The maximum number of checks per agent.
pub const CHECKS_MAX: usize = 65_536;
