//! Names the extra checks of a definition that has several targets, such as both `http` and `tcp`.
//!
//! The first target gives the main check, which has the definition's ID. Each further target runs as a check of its own.

use agent_core::state::tables::CheckId;

const SEPARATOR: &str = ":also-";

/// The types that an extra check can have. An HTTP check is always the main one.
const KINDS: [&str; 7] = ["tcp", "udp", "grpc", "h2ping", "docker", "script", "plugin"];

/// Returns the ID of the extra check of the type `kind`.
pub fn id_of(main: &str, kind: &str) -> CheckId {
    format!("{main}{SEPARATOR}{kind}")
}

/// Returns every ID that an extra check of `main` can have.
pub fn possible_ids(main: &str) -> impl Iterator<Item = CheckId> {
    KINDS.into_iter().map(move |kind| id_of(main, kind))
}

/// Returns the ID of the main check, if `id` is that of an extra check.
pub fn main_check_of(id: &str) -> Option<&str> {
    id.rsplit_once(SEPARATOR).filter(|(_, kind)| KINDS.contains(kind)).map(|(main, _)| main)
}
