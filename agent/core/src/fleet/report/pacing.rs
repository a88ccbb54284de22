//! Decides when a site sends its report on one connection.
//!
//! Changes are sent at most every 10 seconds. The backoff is based on a *debt*: a duration that grows with every report
//! and shrinks as time passes. The interval between reports doubles as the debt grows, so a flapping check causes only
//! one report in 5 minutes. Progress in applying a revision is reported at once. A report also skips the backoff if it
//! has a problem that is new to the hub.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Delta, Problem, Report};
use crate::Instant;
use crate::backoff::Backoff;
use crate::token_bucket::{Rate, TokenBucket};

const INTERVAL_MIN: Duration = Duration::from_secs(10);
const INTERVAL_MAX: Duration = Duration::from_secs(300);

/// The debt that one report adds. The interval between reports grows only while the site averages more than one report
/// per this duration.
const DEBT_PER_REPORT: Duration = Duration::from_secs(600);

/// The debt may reach `DEBT_REPORTS_BEFORE_BACKOFF` times `DEBT_PER_REPORT` before the backoff starts. Beyond that
/// amount, each further report doubles the interval. The debt is capped at `DEBT_REPORTS_MAX` times `DEBT_PER_REPORT`.
const DEBT_REPORTS_BEFORE_BACKOFF: u32 = 2;
const DEBT_REPORTS_MAX: u32 = 8;

/// The rate limit on reports that skip the backoff. Without it, a node in a crash loop or checks with changing IDs
/// would defeat the backoff. Reports of a new revision are exempt.
const BACKOFF_BYPASS_RATE: Rate = Rate { per_second: 1.0 / 1800.0, burst: 8.0 };

/// The maximum number of problems that are remembered as recently sent.
const RECENT_PROBLEMS_MAX: usize = 256;

/// The pacer's decision about the current report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The hub already has the current report.
    Idle,
    /// Call again at this time, or when the report changes.
    Wait(Instant),
    /// Send this delta now.
    Send(Delta),
}

/// The pacing state of the reports on one connection.
#[derive(Debug, Default)]
pub struct Pacer {
    /// The last report sent, which is the report that the hub has.
    sent: Option<Report>,
    sent_at: Instant,
    /// The debt at `sent_at`.
    debt: Duration,
    exceptions: TokenBucket,
    /// The problems sent during this backoff, without their details. `recent_count` is the highest problem count sent
    /// during this backoff.
    recent: BTreeSet<Problem>,
    recent_count: u32,
    /// Whether no problem has appeared since the site converged on its revision.
    awaits_first_problem: bool,
}

/// Returns the problem with an empty `detail`. A notice is returned unchanged, because its `detail` distinguishes it
/// from an error of the same template.
fn without_detail(problem: &Problem) -> Problem {
    if problem.is_notice() { problem.clone() } else { Problem { detail: String::new(), ..problem.clone() } }
}

/// Restores the previously sent detail of each problem that the hub already knows. If the sent detail was empty, the
/// new detail is kept, so that a check's first output is reported.
fn restore_sent_problem_details(report: &mut Report, sent: &Report) {
    for problem in &mut report.problems {
        let known = sent.problems.iter().find(|known| known.is_same_as(problem));
        if let Some(known) = known.filter(|known| !known.detail.is_empty()) {
            problem.detail.clone_from(&known.detail);
        }
    }
}

fn has_revision_changed(report: &Report, sent: &Report) -> bool {
    let rejected = |report: &Report| report.rejected.as_ref().map(|rejected| rejected.revision);
    let reverted = |report: &Report| report.details.reverted.as_ref().map(|reverted| reverted.revision);
    report.applied != sent.applied || rejected(report) != rejected(sent) || reverted(report) != reverted(sent)
}

/// Whether the site has started or stopped testing its revision, or whether its ability to test the next revision has
/// changed.
fn has_evidence_changed(report: &Report, sent: &Report) -> bool {
    report.converged != sent.converged
        || report.details.untested != sent.details.untested
        || report.details.has_absent_nodes != sent.details.has_absent_nodes
}

impl Pacer {
    /// Whether the hub has no report from this connection yet.
    pub fn has_sent_no_report(&self) -> bool {
        self.sent.is_none()
    }

    /// Decides whether to send the current report now, later or not at all.
    pub fn plan(&mut self, now: Instant, mut report: Report) -> Step {
        let Some(sent) = &self.sent else { return Step::Send(self.send(now, report)) };
        restore_sent_problem_details(&mut report, sent);
        if report == *sent {
            return Step::Idle;
        }
        if has_revision_changed(&report, sent) {
            return Step::Send(self.send(now, report));
        }
        let has_new_problem = self.has_new_problem(&report);
        let is_prompt = has_evidence_changed(&report, sent) || has_new_problem && self.awaits_first_problem;
        let (earliest, paced) = (self.sent_at + INTERVAL_MIN, self.sent_at + self.interval());
        let is_exception = is_prompt || has_new_problem && now >= earliest;
        if now >= paced || is_exception && self.exceptions.try_take(BACKOFF_BYPASS_RATE, now) {
            // Two kinds of early report are limited only by `BACKOFF_BYPASS_RATE`, and do not increase the debt: a
            // report for which `has_evidence_changed` is true, and the report of the first problem after convergence.
            if !is_prompt || now >= paced {
                self.debt = (self.debt_at(now) + DEBT_PER_REPORT).min(DEBT_PER_REPORT * DEBT_REPORTS_MAX);
                self.sent_at = now;
            }
            return Step::Send(self.send(now, report));
        }
        Step::Wait(if has_new_problem && now < earliest { earliest } else { paced })
    }

    /// Records `report` as sent and returns its delta. Ignores the pacing, which is right when the hub asks for a
    /// report.
    pub fn send(&mut self, now: Instant, report: Report) -> Delta {
        let sent = self.sent.take().unwrap_or_default();
        let is_new_revision = has_revision_changed(&report, &sent);
        if is_new_revision {
            self.exceptions = TokenBucket::default();
        }
        let is_progress = is_new_revision || report.converged && !sent.converged;
        self.awaits_first_problem = is_progress && report.applied > 0
            || self.awaits_first_problem && !(report.converged && self.has_new_problem(&report));
        (self.debt, self.sent_at) = (self.debt_at(now), now);
        if is_progress || self.debt <= DEBT_PER_REPORT || self.recent.len() > RECENT_PROBLEMS_MAX {
            (self.recent, self.recent_count) = Default::default();
        }
        self.recent.extend(report.problems.iter().map(without_detail));
        self.recent_count = self.recent_count.max(report.problem_count);
        let delta = Delta::between(&sent, &report);
        self.sent = Some(report);
        delta
    }

    fn has_new_problem(&self, report: &Report) -> bool {
        report.problem_count > self.recent_count
            || report.problems.iter().any(|problem| !self.recent.contains(&without_detail(problem)))
    }

    fn debt_at(&self, now: Instant) -> Duration {
        self.debt.saturating_sub(now.saturating_since(self.sent_at))
    }

    fn interval(&self) -> Duration {
        let reports = (self.debt.as_secs() / DEBT_PER_REPORT.as_secs()) as u32;
        Backoff::new(INTERVAL_MIN, INTERVAL_MAX)
            .delay_after_doublings(reports.saturating_sub(DEBT_REPORTS_BEFORE_BACKOFF))
    }
}
