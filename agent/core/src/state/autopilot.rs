//! The replicated autopilot configuration and its write rules.
//!
//! [`crate::leader::autopilot`] interprets the configuration, and the leader writes its initial value.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::command::Reply;
use super::invariants::{InvariantViolation, check_create_and_modify_indexes};
use super::tables::{Index, State};
use super::write::WriteContext;

/// The autopilot settings (`operator autopilot set-config`). There is at most one record.
///
/// Durations are in nanoseconds. Consul accepts negative durations, which autopilot treats as zero.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AutopilotConfig {
    /// Whether dead servers are removed automatically.
    pub cleanup_dead_servers: bool,
    /// The maximum time without leader contact for a healthy server.
    pub last_contact_threshold_ns: i64,
    /// The maximum number of log entries by which a healthy server may lag.
    pub max_trailing_logs: u64,
    /// The minimum number of voters. A dead voter is not removed if fewer voters would remain.
    pub min_quorum: u64,
    /// How long a server must be healthy before it is promoted to voter.
    pub server_stabilization_time_ns: i64,
    /// The redundancy zone tag, stored for API compatibility only. Redundancy zones are not supported.
    pub redundancy_zone_tag: String,
    /// Whether upgrade migration is disabled, stored for API compatibility only. Upgrade migration is not supported.
    pub disable_upgrade_migration: bool,
    /// The upgrade version tag, stored for API compatibility only.
    pub upgrade_version_tag: String,
    /// The Raft index at which the record was created.
    pub create_index: Index,
    /// The Raft index of the last write.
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

impl WriteContext<'_> {
    /// Writes the record, as a check-and-set if `cas` is given. As in Consul, a write that changes no setting still
    /// advances the modify index.
    pub(super) fn set_autopilot_config(&mut self, config: &AutopilotConfig, cas: Option<Index>) -> Reply {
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

/// Checks the invariants of the autopilot record.
pub(super) fn check_autopilot_invariants(state: &State) -> Result<(), InvariantViolation> {
    let record = state.autopilot.iter().map(|config| (config.create_index, config.modify_index));
    check_create_and_modify_indexes("autopilot", record, state.index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::test_harness::StateHarness;
    use crate::state::{Command, snapshot};

    fn set_min_quorum(trial: &mut StateHarness, min_quorum: u64, cas: Option<Index>) -> Reply {
        let config = AutopilotConfig { min_quorum, create_index: 77, modify_index: 88, ..AutopilotConfig::default() };
        trial.apply(Command::Autopilot { config: Box::new(config), cas })
    }

    /// Returns the record's minimum quorum, create index and modify index.
    fn stored_config(trial: &StateHarness) -> Option<(u64, Index, Index)> {
        trial.state.autopilot.as_ref().map(|config| (config.min_quorum, config.create_index, config.modify_index))
    }

    #[test]
    fn an_update_keeps_the_create_index() {
        let mut trial = StateHarness::new();
        assert_eq!(set_min_quorum(&mut trial, 1, None), Reply::Done);
        assert_eq!(stored_config(&trial), Some((1, 10, 10)));
        assert_eq!(set_min_quorum(&mut trial, 1, None), Reply::Done);
        assert_eq!(stored_config(&trial), Some((1, 10, 11)));
    }

    #[test]
    fn a_cas_update_succeeds_only_if_the_modify_index_matches() {
        let mut trial = StateHarness::new();
        assert_eq!(set_min_quorum(&mut trial, 1, Some(9)), Reply::Bool(false));
        assert_eq!(set_min_quorum(&mut trial, 2, Some(0)), Reply::Bool(true));
        assert_eq!(set_min_quorum(&mut trial, 3, Some(0)), Reply::Bool(false));
        assert_eq!(stored_config(&trial), Some((2, 11, 11)));
        assert_eq!(set_min_quorum(&mut trial, 4, Some(11)), Reply::Bool(true));
        assert_eq!(stored_config(&trial), Some((4, 11, 13)));
    }

    #[test]
    fn the_config_survives_a_snapshot_round_trip() {
        let mut trial = StateHarness::new();
        set_min_quorum(&mut trial, 5, None);
        assert_eq!(snapshot::decode(&snapshot::encode(&trial.state)), Ok(trial.state));
    }
}
