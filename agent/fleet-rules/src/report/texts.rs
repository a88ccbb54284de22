//! Decides when the hub gets the new text of a problem that it already knows.
//!
//! The text changes when an operator fixes one cause and meets the next. But the output of a check can also differ on
//! every run. Each problem therefore has its own backoff, so that such a check is cheap and delays no other text.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_core::Instant;
use agent_core::backoff::Backoff;
use agent_fleet_records::report::Report;
use agent_monitor_rules::node_status::problem::Problem;

const TEXT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_secs(24 * 3600));

/// Returns the problem with an empty `detail`, so that problems can be compared regardless of their error texts. An
/// informational notice (`Problem::is_notice`) keeps its `detail`. Without that text, a notice about a template would
/// equal an error of that template.
pub(super) fn without_detail(problem: &Problem) -> Problem {
    if problem.is_notice() { problem.clone() } else { Problem { detail: String::new(), ..problem.clone() } }
}

/// Pairs each problem and warning whose text has changed with the text in `sent`. A check's first output is no change.
fn changed_texts<'a>(report: &'a mut Report, sent: &'a Report) -> impl Iterator<Item = (&'a mut Problem, &'a String)> {
    let lists = [(&mut report.problems, &sent.problems), (&mut report.details.warnings, &sent.details.warnings)];
    lists.into_iter().flat_map(|(problems, sent)| {
        problems.iter_mut().filter_map(|problem| {
            let text = &sent.iter().find(|known| known.is_same_as(problem))?.detail;
            (!text.is_empty() && *text != problem.detail).then_some((problem, text))
        })
    })
}

pub(super) fn differs_only_in_texts(report: &Report, sent: &Report) -> bool {
    let mut report = report.clone();
    changed_texts(&mut report, sent).for_each(|(problem, text)| problem.detail.clone_from(text));
    report == *sent
}

fn problems_and_warnings(report: &Report) -> impl Iterator<Item = &Problem> {
    report.problems.iter().chain(&report.details.warnings)
}

/// When the text of each problem that the hub knows may change next.
#[derive(Debug, Default)]
pub(super) struct TextSchedule(BTreeMap<Problem, (Instant, Backoff)>);

impl TextSchedule {
    /// Replaces the texts that may not change yet with those of `sent`. Returns when the first of them may.
    pub fn hold_back(&mut self, report: &mut Report, sent: &Report, now: Instant) -> Option<Instant> {
        // A problem that returns starts afresh, even if the hub has not learned of the recovery.
        self.0.retain(|known, _| problems_and_warnings(report).any(|problem| problem.is_same_as(known)));
        let hold = |(problem, text): (&mut Problem, &String)| {
            let (due, _) = self.0.get(&without_detail(problem)).filter(|(due, _)| now < *due)?;
            problem.detail.clone_from(text);
            Some(*due)
        };
        changed_texts(report, sent).filter_map(hold).min()
    }

    /// Records that `report` has replaced `previous` at the hub.
    pub fn record_sent(&mut self, report: &Report, previous: &Report, now: Instant) {
        let schedule = |problem: &Problem| {
            let key = without_detail(problem);
            let (mut due, mut backoff) = self.0.get(&key).copied().unwrap_or((now, TEXT_BACKOFF));
            if now >= due && !problems_and_warnings(previous).any(|known| known == problem) {
                due = now + backoff.next_delay();
            }
            (key, (due, backoff))
        };
        self.0 = problems_and_warnings(report).map(schedule).collect();
    }
}
