//! The history of check status changes on this server, for the web UI's durations and timelines.
//!
//! The history is in memory and is not replicated. After a restart it covers only the entries still in the Raft log.
//! Timestamps come from the Raft proposals.

use std::sync::Arc;

use imbl::OrdMap;

use crate::state::tables::{Check, CheckId, NodeName, Status, UnixMs, fold_case};

/// The number of most recent changes retained per check.
const STATUS_CHANGES_PER_CHECK_MAX: usize = 16;

/// The maximum number of checks tracked. Exceeding this limit resets the history.
const CHECKS_MAX: usize = 10_000;

/// A status that a check entered, with the time of the change. The status is `None` if the check did not exist.
pub type TimelineEntry = (UnixMs, Option<Status>);

/// The creation, status change or deletion of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckTransition {
    /// The lowercase node name.
    pub node: NodeName,
    /// The check ID.
    pub check: CheckId,
    /// The previous status.
    pub before: Option<Status>,
    /// The new status.
    pub after: Option<Status>,
}

/// The recent status changes of checks. Cloning is O(1).
#[derive(Clone, Debug, Default)]
pub struct CheckHistory {
    since_ms: UnixMs,
    latest_ms: UnixMs,
    checks: OrdMap<(NodeName, CheckId), Arc<Vec<TimelineEntry>>>,
}

impl CheckHistory {
    /// Records the transitions that occurred at `now_ms`.
    pub fn record(&mut self, now_ms: UnixMs, turns: Vec<CheckTransition>) {
        if self.since_ms == 0 {
            self.since_ms = now_ms;
        }
        self.latest_ms = now_ms;
        for CheckTransition { node, check, before, after } in turns {
            let key = (node, check);
            if after.is_none() {
                self.checks.remove(&key);
                continue;
            }
            if self.checks.len() >= CHECKS_MAX && !self.checks.contains_key(&key) {
                *self = CheckHistory { since_ms: now_ms, latest_ms: now_ms, checks: OrdMap::new() };
            }
            let changes = Arc::make_mut(self.checks.entry(key).or_default());
            if changes.is_empty() {
                changes.push((self.since_ms, before));
            }
            // Proposers' clocks may differ, so keep the timestamps monotonic.
            let at = changes.last().map_or(now_ms, |(last, _)| now_ms.max(*last));
            changes.push((at, after));
            if changes.len() > STATUS_CHANGES_PER_CHECK_MAX {
                changes.remove(0);
            }
        }
    }

    /// Returns the start time of the history; zero if nothing has been recorded.
    #[must_use]
    pub fn start_ms(&self) -> UnixMs {
        self.since_ms
    }

    /// Returns the time of the latest update.
    #[must_use]
    pub fn last_update_ms(&self) -> UnixMs {
        self.latest_ms
    }

    /// Returns a check's status changes, oldest first. The last change has the check's current status.
    #[must_use]
    pub fn timeline_of(&self, check: &Check) -> Vec<TimelineEntry> {
        match self.changes(check) {
            Some(changes) => changes.to_vec(),
            None => vec![(self.since_ms, Some(check.status))],
        }
    }

    /// Returns the time of a check's last status change, if it is recorded.
    #[must_use]
    pub fn status_changed_ms(&self, check: &Check) -> Option<UnixMs> {
        self.changes(check)?.last().map(|(at, _)| *at)
    }

    fn changes(&self, check: &Check) -> Option<&[TimelineEntry]> {
        self.checks.get(&(fold_case(&check.node), check.id.clone())).map(|changes| &***changes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Status::{Critical, Passing};

    fn transition(check: &str, before: Option<Status>, after: Option<Status>) -> Vec<CheckTransition> {
        vec![CheckTransition { node: "n1".to_owned(), check: check.to_owned(), before, after }]
    }

    fn check(id: &str) -> Check {
        Check { node: "N1".to_owned(), id: id.to_owned(), status: Passing, ..Check::default() }
    }

    #[test]
    fn the_timeline_of_a_check_starts_when_the_server_began_recording() {
        let mut history = CheckHistory::default();
        history.record(10, Vec::new());
        history.record(20, transition("a", Some(Passing), Some(Critical)));
        history.record(30, transition("new", None, Some(Passing)));
        assert_eq!(history.timeline_of(&check("a")), [(10, Some(Passing)), (20, Some(Critical))]);
        assert_eq!(history.timeline_of(&check("new")), [(10, None), (30, Some(Passing))]);
        assert_eq!(history.timeline_of(&check("quiet")), [(10, Some(Passing))]);
        assert_eq!(["a", "quiet"].map(|id| history.status_changed_ms(&check(id))), [Some(20), None]);
    }

    #[test]
    fn only_the_latest_status_changes_of_a_check_are_kept_in_time_order() {
        let mut history = CheckHistory::default();
        for at in 0..100 {
            let (before, after) = if at % 2 == 0 { (Passing, Critical) } else { (Critical, Passing) };
            history.record(1_000 + at, transition("a", Some(before), Some(after)));
        }
        history.record(5, transition("a", Some(Passing), Some(Critical)));
        let changes = history.timeline_of(&check("a"));
        assert_eq!(changes.len(), STATUS_CHANGES_PER_CHECK_MAX);
        assert!(changes.is_sorted_by_key(|(at, _)| *at), "{changes:?}");
        assert_eq!(changes.last(), Some(&(1_099, Some(Critical))));
    }

    #[test]
    fn the_status_history_is_reset_when_it_tracks_too_many_checks() {
        let mut history = CheckHistory::default();
        for number in 0..=CHECKS_MAX {
            history.record(number as u64 + 1, transition(&number.to_string(), None, Some(Passing)));
        }
        assert_eq!(history.checks.len(), 1);
        assert_eq!(history.start_ms(), CHECKS_MAX as u64 + 1);
        history.record(20_000, transition(&CHECKS_MAX.to_string(), Some(Passing), None));
        assert_eq!(history.checks.len(), 0);
    }
}
