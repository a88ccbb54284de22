//! Decides when a site sends its report to a hub. Each connection is paced separately.
//!
//! Changes are sent at most every 10 seconds. If a site keeps changing, the interval doubles step by step, so a
//! flapping check ends up causing only one report in 5 minutes.
//!
//! The pacer measures how busy a site has been with a *penalty*, which works like a countdown timer. Each report adds
//! 10 minutes to the timer. The more time is left on it, the longer the interval.
//!
//! Two kinds of report do not wait for the backoff. Progress in applying a revision is reported at once. A problem that
//! the hub has not seen recently is also reported early.

use std::collections::BTreeSet;
use std::time::Duration;

use agent_core::Instant;
use agent_core::backoff::Backoff;
use agent_core::token_bucket::{Rate, TokenBucket};
use agent_fleet_records::report::Report;
use agent_monitor_rules::node_status::problem::Problem;

use super::ReportDelta;
use super::texts::{TextSchedule, differs_only_in_texts, without_detail};

const REPORT_INTERVAL_MIN: Duration = Duration::from_secs(10);
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(300);

/// How much each report adds to `ReportPacer::penalty`, the countdown timer that determines the backoff. If a site
/// sends less than one report per 10 minutes, the timer runs down faster than it grows, and the site never backs off.
const BACKOFF_PENALTY_PER_REPORT: Duration = Duration::from_secs(600);

/// How many reports a site can send in quick succession before it backs off. Each further report doubles the interval
/// between reports.
///
/// The penalty stops growing at `PENALIZED_REPORTS_MAX` times `BACKOFF_PENALTY_PER_REPORT`, so that a site that calms
/// down recovers within a bounded time.
const REPORTS_BEFORE_BACKOFF: u32 = 2;
const PENALIZED_REPORTS_MAX: u32 = 8;

/// Limits how often reports may skip the backoff. A report may do so if it has a new problem, or shows progress in
/// applying a revision. A report about a different revision is always sent at once, and does not count toward the
/// limit.
///
/// Without the limit, a node in a crash loop would cause a constant stream of reports. So would checks with
/// ever-changing IDs.
const EARLY_REPORT_RATE: Rate = Rate { per_second: 1.0 / 1800.0, burst: 8.0 };

/// The size limit of `ReportPacer::recent`, the set of problems that were recently sent to the hub.
const RECENT_PROBLEMS_MAX: usize = 256;

/// The pacer's decision about the current report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PacingDecision {
    /// The hub already has the current report.
    Idle,
    /// Call again at this time, or when the report changes.
    Wait(Instant),
    /// Send this delta now, and call again.
    Send(ReportDelta),
}

/// The pacing state of the reports on one connection.
#[derive(Debug, Default)]
pub struct ReportPacer {
    /// The last report sent, which is the report that the hub has.
    sent: Option<Report>,
    sent_at: Instant,
    /// The penalty as of `sent_at`. The higher the penalty, the longer the interval between reports.
    ///
    /// Each report raises the penalty by `BACKOFF_PENALTY_PER_REPORT`. Between reports, it runs down like a countdown
    /// timer.
    penalty: Duration,
    exceptions: TokenBucket,
    texts: TextSchedule,
    /// The problems that the hub has recently been told about, without their error texts. They do not count as new if
    /// they reappear. The set is cleared when reports become infrequent, when the site makes progress with a revision,
    /// or when the set gets too large.
    ///
    /// `recent_count` is the highest `problem_count` that was sent since the set was last cleared.
    recent: BTreeSet<Problem>,
    recent_count: u32,
    /// Like `recent`, for warnings.
    recent_warnings: BTreeSet<Problem>,
    /// Whether the next new problem is to be reported at once, because a new revision may have caused it.
    ///
    /// A revision can cause problems at two moments: when the site applies it, and when all live nodes have started to
    /// run it (`Report::converged`). The flag is set at both. After the second, the first report with a new problem
    /// clears it.
    awaits_first_problem: bool,
}

fn has_revision_changed(report: &Report, sent: &Report) -> bool {
    let rejected = |report: &Report| report.rejected.as_ref().map(|rejected| rejected.revision);
    let reverted = |report: &Report| report.details.reverted.as_ref().map(|reverted| reverted.revision);
    report.applied != sent.applied || rejected(report) != rejected(sent) || reverted(report) != reverted(sent)
}

/// Whether `converged`, `untested` or `has_absent_nodes` has changed. A rollout reads these fields to learn whether the
/// site's nodes have run the current revision, and whether the nodes needed to test a new revision are up.
fn has_revision_coverage_changed(report: &Report, sent: &Report) -> bool {
    report.converged != sent.converged
        || report.details.untested != sent.details.untested
        || report.details.has_absent_nodes != sent.details.has_absent_nodes
}

impl ReportPacer {
    /// Whether the hub has no report from this connection yet.
    pub fn has_sent_no_report(&self) -> bool {
        self.sent.is_none()
    }

    /// Decides whether to send the current report now, later or not at all.
    pub fn decide(&mut self, now: Instant, mut report: Report) -> PacingDecision {
        let Some(sent) = &self.sent else { return PacingDecision::Send(self.record_sent(now, report)) };
        if has_revision_changed(&report, sent) {
            return PacingDecision::Send(self.record_sent(now, report));
        }
        let next_text_at = self.texts.hold_back(&mut report, sent, now);
        if report == *sent {
            return next_text_at.map_or(PacingDecision::Idle, PacingDecision::Wait);
        }
        let earliest = self.sent_at + REPORT_INTERVAL_MIN;
        let paced = self.sent_at + self.report_interval();
        if now >= paced && differs_only_in_texts(&report, sent) {
            // Texts have their own backoff, and must not delay a recovery or a new problem.
            return PacingDecision::Send(self.replace_sent(now, report));
        }
        let has_new_problem = self.has_new_problem(&report);
        let is_prompt = has_revision_coverage_changed(&report, sent) || has_new_problem && self.awaits_first_problem;
        let is_news = has_new_problem
            || report.details.warnings.iter().any(|it| !self.recent_warnings.contains(&without_detail(it)));
        let is_exception = is_prompt || is_news && now >= earliest;
        if now >= paced || is_exception && self.exceptions.try_take(EARLY_REPORT_RATE, now) {
            // Sending a report normally increases the backoff. The exception is an urgent report (`is_prompt`) that is
            // sent early: one that shows a change in which nodes run the revision, or the first problem after a new
            // revision. A rollout waits for such reports, so only `EARLY_REPORT_RATE` limits them.
            if !is_prompt || now >= paced {
                self.penalty = (self.remaining_penalty_at(now) + BACKOFF_PENALTY_PER_REPORT)
                    .min(BACKOFF_PENALTY_PER_REPORT * PENALIZED_REPORTS_MAX);
                self.sent_at = now;
            }
            return PacingDecision::Send(self.record_sent(now, report));
        }
        PacingDecision::Wait(if is_news && now < earliest { earliest } else { paced })
    }

    /// Records `report` as sent, and returns its delta.
    ///
    /// A report that the hub has requested must be sent regardless of the backoff. For such a report, call this method
    /// instead of `ReportPacer::decide`.
    pub fn record_sent(&mut self, now: Instant, report: Report) -> ReportDelta {
        let sent = self.sent.get_or_insert_default();
        let is_new_revision = has_revision_changed(&report, sent);
        if is_new_revision {
            (self.exceptions, self.texts) = Default::default();
        }
        let is_progress = is_new_revision || report.converged && !sent.converged;
        self.awaits_first_problem = is_progress && report.applied > 0
            || self.awaits_first_problem && !(report.converged && self.has_new_problem(&report));
        (self.penalty, self.sent_at) = (self.remaining_penalty_at(now), now);
        if is_progress
            || self.penalty <= BACKOFF_PENALTY_PER_REPORT
            || self.recent.len() + self.recent_warnings.len() > RECENT_PROBLEMS_MAX
        {
            (self.recent, self.recent_count, self.recent_warnings) = Default::default();
        }
        self.recent.extend(report.problems.iter().map(without_detail));
        self.recent_warnings.extend(report.details.warnings.iter().map(without_detail));
        self.recent_count = self.recent_count.max(report.problem_count);
        self.replace_sent(now, report)
    }

    fn replace_sent(&mut self, now: Instant, report: Report) -> ReportDelta {
        let sent = self.sent.take().unwrap_or_default();
        self.texts.record_sent(&report, &sent, now);
        let delta = ReportDelta::between(&sent, &report);
        self.sent = Some(report);
        delta
    }

    fn has_new_problem(&self, report: &Report) -> bool {
        report.problem_count > self.recent_count
            || report.problems.iter().any(|problem| !self.recent.contains(&without_detail(problem)))
    }

    fn remaining_penalty_at(&self, now: Instant) -> Duration {
        self.penalty.saturating_sub(now.saturating_since(self.sent_at))
    }

    fn report_interval(&self) -> Duration {
        let reports = (self.penalty.as_secs() / BACKOFF_PENALTY_PER_REPORT.as_secs()) as u32;
        Backoff::new(REPORT_INTERVAL_MIN, REPORT_INTERVAL_MAX)
            .delay_after_doublings(reports.saturating_sub(REPORTS_BEFORE_BACKOFF))
    }
}
