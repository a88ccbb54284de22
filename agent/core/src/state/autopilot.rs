//! The replicated autopilot configuration and its write rules.
//!
//! [`crate::leader::autopilot`] interprets it, and the leader writes the initial value.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::command::Reply;
use super::invariants::indexes_in_order;
use super::tables::{Index, State};
use super::write::Write;

/// How the leader cares for the servers (`operator autopilot set-config`). There is one such record or none.
///
/// Durations are in nanoseconds and may be negative, as Consul takes them; the rules count those as zero.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AutopilotConfig {
    /// Whether dead servers are removed without being asked.
    pub cleanup_dead_servers: bool,
    /// The longest silence of a healthy server.
    pub last_contact_threshold_ns: i64,
    /// How many entries a healthy server may be behind.
    pub max_trailing_logs: u64,
    /// No dead server is removed when fewer voters than this would remain.
    pub min_quorum: u64,
    /// How long a server must have been healthy before it gets a vote.
    pub server_stabilization_time_ns: i64,
    /// Kept for those who read it back; there are no redundancy zones.
    pub redundancy_zone_tag: String,
    /// Kept for those who read it back; servers are not replaced by version.
    pub disable_upgrade_migration: bool,
    /// Kept for those who read it back.
    pub upgrade_version_tag: String,
    /// When the record appeared.
    pub create_index: Index,
    /// When it was last written.
    pub modify_index: Index,
}

impl Default for AutopilotConfig {
    /// Consul's defaults.
    fn default() -> Self {
        AutopilotConfig {
            cleanup_dead_servers: true,
            last_contact_threshold_ns: 200_000_000,
            max_trailing_logs: 250,
            min_quorum: 0,
            server_stabilization_time_ns: 10_000_000_000,
            redundancy_zone_tag: String::new(),
            disable_upgrade_migration: false,
            upgrade_version_tag: String::new(),
            create_index: 0,
            modify_index: 0,
        }
    }
}

impl Write<'_> {
    /// Writes the record, always or only over the one that a client saw. A write that changes no setting still counts as
    /// one, as in Consul.
    pub(super) fn autopilot(&mut self, config: &AutopilotConfig, cas: Option<Index>) -> Reply {
        let before = self.state.autopilot.as_ref();
        let seen = before.map_or(0, |config| config.modify_index);
        if cas.is_some_and(|index| index != seen) {
            return Reply::Bool(false);
        }
        let create_index = before.map_or(self.index, |config| config.create_index);
        let written = AutopilotConfig { create_index, modify_index: self.index, ..config.clone() };
        self.state.autopilot = Some(Arc::new(written));
        match cas {
            Some(_) => Reply::Bool(true),
            None => Reply::Done,
        }
    }
}

/// What must hold of the record in every state.
pub(super) fn invariants(state: &State) -> Result<(), String> {
    let record = state.autopilot.iter().map(|config| (config.create_index, config.modify_index));
    indexes_in_order("autopilot", record, state.index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::trial::Trial;
    use crate::state::{Command, snapshot};

    fn put(trial: &mut Trial, min_quorum: u64, cas: Option<Index>) -> Reply {
        let config = AutopilotConfig { min_quorum, create_index: 77, modify_index: 88, ..AutopilotConfig::default() };
        trial.apply(Command::Autopilot { config: Box::new(config), cas })
    }

    /// Minimum quorum, creation and last write of the record.
    fn stored(trial: &Trial) -> Option<(u64, Index, Index)> {
        trial.state.autopilot.as_ref().map(|config| (config.min_quorum, config.create_index, config.modify_index))
    }

    #[test]
    fn a_record_keeps_when_it_was_made() {
        let mut trial = Trial::new();
        assert_eq!(put(&mut trial, 1, None), Reply::Done);
        assert_eq!(stored(&trial), Some((1, 10, 10)));
        assert_eq!(put(&mut trial, 1, None), Reply::Done);
        assert_eq!(stored(&trial), Some((1, 10, 11)));
    }

    #[test]
    fn a_condition_is_about_what_the_client_saw() {
        let mut trial = Trial::new();
        assert_eq!(put(&mut trial, 1, Some(9)), Reply::Bool(false));
        assert_eq!(put(&mut trial, 2, Some(0)), Reply::Bool(true));
        assert_eq!(put(&mut trial, 3, Some(0)), Reply::Bool(false));
        assert_eq!(stored(&trial), Some((2, 11, 11)));
        assert_eq!(put(&mut trial, 4, Some(11)), Reply::Bool(true));
        assert_eq!(stored(&trial), Some((4, 11, 13)));
    }

    #[test]
    fn a_snapshot_holds_it() {
        let mut trial = Trial::new();
        put(&mut trial, 5, None);
        assert_eq!(snapshot::decode(&snapshot::encode(&trial.state)), Ok(trial.state));
    }
}
