//! Thresholds of consecutive results that change a check's status.
//!
//! As in Consul, both passing and warning results count as successes. A check keeps its status and its output until the
//! number of consecutive results reaches a threshold.

use agent_core::state::tables::Status;

use crate::health::spec::CheckSpec;

/// Consecutive results of one check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResultStreak {
    successes: u32,
    failures: u32,
}

impl ResultStreak {
    /// Whether the latest result was a success.
    pub fn is_succeeding(&self) -> bool {
        self.successes > 0
    }

    /// Records one result and returns the check's new status, or `None` if no threshold is reached.
    pub fn record(&mut self, spec: &CheckSpec, result: Status) -> Option<Status> {
        match result {
            Status::Passing | Status::Warning => {
                self.successes = self.successes.saturating_add(1);
                self.failures = 0;
                (self.successes >= spec.success_before_passing).then_some(result)
            }
            Status::Critical => {
                self.failures = self.failures.saturating_add(1);
                self.successes = 0;
                let warns_at = match spec.failures_before_warning {
                    0 => spec.failures_before_critical,
                    given => given,
                };
                if self.failures >= spec.failures_before_critical {
                    Some(Status::Critical)
                } else if self.failures >= warns_at {
                    Some(Status::Warning)
                } else {
                    None
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::spec::CheckKind;
    use Status::{Critical, Passing, Warning};

    fn spec_with_thresholds(success: u32, warning: u32, critical: u32) -> CheckSpec {
        CheckSpec {
            success_before_passing: success,
            failures_before_warning: warning,
            failures_before_critical: critical,
            ..CheckSpec::new("c", CheckKind::Fixed)
        }
    }

    #[test]
    fn a_check_status_changes_only_after_enough_consecutive_results() {
        let cases: [(&str, CheckSpec, &[Status], &[Option<Status>]); 6] = [
            ("no thresholds", spec_with_thresholds(0, 0, 0), &[Critical, Passing], &[Some(Critical), Some(Passing)]),
            (
                "three to pass",
                spec_with_thresholds(3, 0, 0),
                &[Passing, Passing, Passing],
                &[None, None, Some(Passing)],
            ),
            (
                "a failure starts over",
                spec_with_thresholds(2, 0, 0),
                &[Passing, Critical, Passing],
                &[None, Some(Critical), None],
            ),
            ("warning counts as success", spec_with_thresholds(2, 0, 0), &[Passing, Warning], &[None, Some(Warning)]),
            (
                "three to fail",
                spec_with_thresholds(0, 0, 3),
                &[Critical, Critical, Critical],
                &[None, None, Some(Critical)],
            ),
            (
                "warns on the way",
                spec_with_thresholds(0, 2, 3),
                &[Critical, Critical, Critical],
                &[None, Some(Warning), Some(Critical)],
            ),
        ];
        for (name, spec, results, expected) in cases {
            let mut streak = ResultStreak::default();
            let judged: Vec<_> = results.iter().map(|r| streak.record(&spec, *r)).collect();
            assert_eq!(judged, expected, "{name}");
        }
    }
}
