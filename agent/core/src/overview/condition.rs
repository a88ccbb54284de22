//! The health of a check, instance, service or node, as shown in the web UI.

use serde::{Serialize, Serializer};

use crate::state::catalog::{NODE_MAINTENANCE_ID, SERVICE_MAINTENANCE_PREFIX};
use crate::state::tables::{Check, Status};

/// A health state, ordered from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Condition {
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
const CONDITION_NAMES: [(Condition, &str); 6] = [
    (Condition::Failing, "failing"),
    (Condition::Warning, "warning"),
    (Condition::Maintenance, "maintenance"),
    (Condition::Passing, "passing"),
    (Condition::Unchecked, "unchecked"),
    (Condition::Unknown, "unknown"),
];

impl Condition {
    /// Returns the condition of `check` at a time when it had `status`. `status` is `None` if the check did not exist
    /// at that time.
    pub(super) fn of_check(check: &Check, status: Option<Status>) -> Condition {
        let is_maintenance = check.id == NODE_MAINTENANCE_ID || check.id.starts_with(SERVICE_MAINTENANCE_PREFIX);
        match status {
            None => Condition::Unknown,
            Some(_) if is_maintenance => Condition::Maintenance,
            Some(Status::Critical) => Condition::Failing,
            Some(Status::Warning) => Condition::Warning,
            Some(Status::Passing) => Condition::Passing,
        }
    }

    /// Returns the combined condition of a node's or an instance's checks.
    pub(super) fn of_checks(checks: &[Condition]) -> Condition {
        match checks.contains(&Condition::Maintenance) {
            true => Condition::Maintenance,
            false => Condition::worst(checks),
        }
    }

    pub(super) fn worst(of: &[Condition]) -> Condition {
        of.iter().copied().min().unwrap_or(Condition::Unchecked)
    }

    /// Whether the condition needs an operator's attention.
    pub(super) fn needs_attention(self) -> bool {
        matches!(self, Condition::Failing | Condition::Warning)
    }
}

/// The number of items in each condition. When two `Counts` are compared, the one that represents worse health is
/// greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Counts([u32; CONDITION_NAMES.len()]);

impl Counts {
    pub(super) fn of(conditions: &[Condition]) -> Counts {
        let mut counts = Counts::default();
        conditions.iter().for_each(|condition| counts.0[*condition as usize] += 1);
        counts
    }

    /// Returns the condition of a service with these instance counts. The service is failing only if at least half of
    /// its instances are failing, because a few instances are always down in a large fleet, such as one with 300 sites.
    pub(super) fn of_service(&self) -> Condition {
        let Counts([failing, ..]) = self;
        let all: u32 = self.0.iter().sum();
        let worst = CONDITION_NAMES.iter().find(|(condition, _)| self.0[*condition as usize] > 0);
        match worst.map_or(Condition::Unchecked, |(condition, _)| *condition) {
            Condition::Failing if failing * 2 < all => Condition::Warning,
            condition => condition,
        }
    }
}

impl Serialize for Counts {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let counts = CONDITION_NAMES.iter().map(|(condition, word)| (word, self.0[*condition as usize]));
        serializer.collect_map(counts.filter(|(_, count)| *count > 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Condition::{Failing, Maintenance, Passing, Unchecked, Warning};

    #[test]
    fn a_service_is_failing_once_half_of_its_instances_are_failing() {
        for (instances, expected) in [
            (vec![Failing, Passing], Failing),
            (vec![Failing, Passing, Passing], Warning),
            (vec![Maintenance, Passing], Maintenance),
            (vec![Passing, Unchecked], Passing),
            (vec![], Unchecked),
        ] {
            assert_eq!(Counts::of(&instances).of_service(), expected, "{instances:?}");
        }
    }

    #[test]
    fn instance_counts_are_serialized_as_a_map_keyed_by_condition() {
        let counts = Counts::of(&[Passing, Failing, Passing]);
        assert_eq!(serde_json::to_string(&counts).unwrap(), r#"{"failing":1,"passing":2}"#);
        assert_eq!(serde_json::to_string(&Unchecked).unwrap(), r#""unchecked""#);
    }
}
