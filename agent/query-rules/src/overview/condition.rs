//! The health of a check, instance, service or node, as shown in the web UI.

use agent_core::state::catalog::{NODE_MAINTENANCE_ID, SERVICE_MAINTENANCE_PREFIX};
use agent_core::state::tables::{Check, Status};
use serde::{Serialize, Serializer};

/// A health state, ordered from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum HealthCondition {
    /// Critical.
    Failing,
    /// Working, but with a warning.
    Warning,
    /// In maintenance mode, which is not a failure.
    Maintenance,
    /// Healthy.
    Passing,
    /// Has no checks.
    Unchecked,
    /// No status was recorded.
    Unknown,
}

/// All conditions and their names, in order.
const CONDITION_NAMES: [(HealthCondition, &str); 6] = [
    (HealthCondition::Failing, "failing"),
    (HealthCondition::Warning, "warning"),
    (HealthCondition::Maintenance, "maintenance"),
    (HealthCondition::Passing, "passing"),
    (HealthCondition::Unchecked, "unchecked"),
    (HealthCondition::Unknown, "unknown"),
];

impl HealthCondition {
    /// Converts a current or past `status` of `check` to the health that the web UI shows. `status` is `None` for a
    /// time at which the check did not exist.
    pub(super) fn of_check(check: &Check, status: Option<Status>) -> HealthCondition {
        let is_maintenance = check.id == NODE_MAINTENANCE_ID || check.id.starts_with(SERVICE_MAINTENANCE_PREFIX);
        match status {
            None => HealthCondition::Unknown,
            Some(_) if is_maintenance => HealthCondition::Maintenance,
            Some(Status::Critical) => HealthCondition::Failing,
            Some(Status::Warning) => HealthCondition::Warning,
            Some(Status::Passing) => HealthCondition::Passing,
        }
    }

    /// Returns the combined condition of a node's or an instance's checks.
    pub(super) fn of_checks(checks: &[HealthCondition]) -> HealthCondition {
        match checks.contains(&HealthCondition::Maintenance) {
            true => HealthCondition::Maintenance,
            false => HealthCondition::worst(checks),
        }
    }

    pub(super) fn worst(of: &[HealthCondition]) -> HealthCondition {
        of.iter().copied().min().unwrap_or(HealthCondition::Unchecked)
    }

    /// Whether the condition needs an operator's attention.
    pub(super) fn needs_attention(self) -> bool {
        matches!(self, HealthCondition::Failing | HealthCondition::Warning)
    }
}

/// How many instances or nodes are in each health state (`HealthCondition`). When two `HealthCounts` are compared, the
/// one that represents worse health is greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HealthCounts([u32; CONDITION_NAMES.len()]);

impl HealthCounts {
    pub(super) fn of(conditions: &[HealthCondition]) -> HealthCounts {
        let mut counts = HealthCounts::default();
        conditions.iter().for_each(|condition| counts.0[*condition as usize] += 1);
        counts
    }

    /// Returns the condition of a service with these instance counts. The service is failing only if at least half of
    /// its instances are failing, because a few instances are always down in a large fleet, such as one with 300 sites.
    pub(super) fn service_condition(&self) -> HealthCondition {
        let HealthCounts([failing, ..]) = self;
        let all: u32 = self.0.iter().sum();
        let worst = CONDITION_NAMES.iter().find(|(condition, _)| self.0[*condition as usize] > 0);
        match worst.map_or(HealthCondition::Unchecked, |(condition, _)| *condition) {
            HealthCondition::Failing if failing * 2 < all => HealthCondition::Warning,
            condition => condition,
        }
    }
}

impl Serialize for HealthCounts {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let counts = CONDITION_NAMES.iter().map(|(condition, word)| (word, self.0[*condition as usize]));
        serializer.collect_map(counts.filter(|(_, count)| *count > 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use HealthCondition::{Failing, Maintenance, Passing, Unchecked, Warning};

    #[test]
    fn a_service_is_failing_once_half_of_its_instances_are_failing() {
        for (instances, expected) in [
            (vec![Failing, Passing], Failing),
            (vec![Failing, Passing, Passing], Warning),
            (vec![Maintenance, Passing], Maintenance),
            (vec![Passing, Unchecked], Passing),
            (vec![], Unchecked),
        ] {
            assert_eq!(HealthCounts::of(&instances).service_condition(), expected, "{instances:?}");
        }
    }

    #[test]
    fn instance_counts_are_serialized_as_a_map_keyed_by_condition() {
        let counts = HealthCounts::of(&[Passing, Failing, Passing]);
        assert_eq!(serde_json::to_string(&counts).unwrap(), r#"{"failing":1,"passing":2}"#);
        assert_eq!(serde_json::to_string(&Unchecked).unwrap(), r#""unchecked""#);
    }
}
