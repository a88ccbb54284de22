//! The health of a check, instance, service or node, as shown in the web UI.

use serde::{Serialize, Serializer};

use crate::local::{NODE_MAINTENANCE_ID, SERVICE_MAINTENANCE_PREFIX};
use crate::state::tables::{Check, Status};

/// How something is, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Condition {
    /// It does not work.
    Failing,
    /// It works, with trouble ahead.
    Warning,
    /// Somebody works on it: that is no failure.
    Maintenance,
    /// All is well.
    Passing,
    /// Nobody checks it.
    Unchecked,
    /// Nobody has written down how it was.
    Unknown,
}

/// All of them, in their order.
const ALL: [(Condition, &str); 6] = [
    (Condition::Failing, "failing"),
    (Condition::Warning, "warning"),
    (Condition::Maintenance, "maintenance"),
    (Condition::Passing, "passing"),
    (Condition::Unchecked, "unchecked"),
    (Condition::Unknown, "unknown"),
];

impl Condition {
    /// That of a check with a status; none while it was not there.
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

    /// That of whatever these are checks of.
    pub(super) fn of_checks(checks: &[Condition]) -> Condition {
        match checks.contains(&Condition::Maintenance) {
            true => Condition::Maintenance,
            false => Condition::worst(checks),
        }
    }

    pub(super) fn worst(of: &[Condition]) -> Condition {
        of.iter().copied().min().unwrap_or(Condition::Unchecked)
    }

    /// Whether somebody should look at it.
    pub(super) fn is_trouble(self) -> bool {
        matches!(self, Condition::Failing | Condition::Warning)
    }
}

/// How many things are in which condition. Of two, the greater is the worse.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Counts([u32; ALL.len()]);

impl Counts {
    pub(super) fn of(conditions: &[Condition]) -> Counts {
        let mut counts = Counts::default();
        conditions.iter().for_each(|condition| counts.0[*condition as usize] += 1);
        counts
    }

    /// The condition of a service with such instances. It fails once half of them do: of three hundred sites a few always have
    /// something.
    pub(super) fn of_service(&self) -> Condition {
        let Counts([failing, ..]) = self;
        let all: u32 = self.0.iter().sum();
        let worst = ALL.iter().find(|(condition, _)| self.0[*condition as usize] > 0);
        match worst.map_or(Condition::Unchecked, |(condition, _)| *condition) {
            Condition::Failing if failing * 2 < all => Condition::Warning,
            condition => condition,
        }
    }
}

impl Serialize for Counts {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let counts = ALL.iter().map(|(condition, word)| (word, self.0[*condition as usize]));
        serializer.collect_map(counts.filter(|(_, count)| *count > 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Condition::{Failing, Maintenance, Passing, Unchecked, Warning};

    #[test]
    fn a_service_fails_once_half_of_its_instances_do() {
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
    fn counts_are_written_with_words() {
        let counts = Counts::of(&[Passing, Failing, Passing]);
        assert_eq!(serde_json::to_string(&counts).unwrap(), r#"{"failing":1,"passing":2}"#);
        assert_eq!(serde_json::to_string(&Unchecked).unwrap(), r#""unchecked""#);
    }
}
