//! The limits on the size of a report and on the text that it may contain. The site truncates its report to fit the
//! limits. The hub checks them again, because it does not trust the site.

use agent_core::trailer;
use agent_monitor_rules::node_status::problem::{
    NAME_BYTES_MAX, PROBLEM_DETAIL_BYTES_MAX, PROBLEMS_MAX, Problem, is_unsafe_to_print, truncate_and_sanitize,
};

use super::details::DETAILS_BYTES_MAX;
use super::{Report, ServiceHealth};

/// The maximum size of an encoded report.
pub const REPORT_BYTES_MAX: usize = 4 << 10;

/// The maximum number of services that a report lists.
pub const SERVICES_MAX: usize = 256;

const WARNINGS_MAX: usize = 8;

const REJECTION_ERROR_BYTES_MAX: usize = 400;

/// The maximum number of bytes in a report that problems may use. Services use the rest.
const PROBLEMS_BYTES_MAX: usize = 2560;

/// The bytes that a report needs for counters and length prefixes, in addition to its text. Each problem needs a
/// further `PROBLEM_OVERHEAD_BYTES`.
const REPORT_OVERHEAD_BYTES: usize = 48;
const PROBLEM_OVERHEAD_BYTES: usize = 9;

/// Why a hub rejects a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidReport {
    /// The report exceeds a size limit.
    #[error("the site's report is too large")]
    TooLarge,
    /// The delta does not match the previous report.
    #[error("the site's report refers to entries that its previous report did not have")]
    Mismatch,
}

/// Returns the bytes reserved for the problem in a report. Counts the `detail` text at its maximum length, so that
/// a change of check output never changes which problems are listed.
fn reserved_size_in_report(problem: &Problem) -> usize {
    problem.node.len() + problem.service.len() + problem.name.len() + PROBLEM_DETAIL_BYTES_MAX + PROBLEM_OVERHEAD_BYTES
}

fn encoded_size(value: &impl serde::Serialize) -> usize {
    postcard::serialized_size(value).unwrap_or(usize::MAX)
}

/// Keeps the first items that are within `count_max` and `bytes_max`, and returns their total size.
fn truncate_to_limits<T>(items: &mut Vec<T>, count_max: usize, bytes_max: usize, size: impl Fn(&T) -> usize) -> usize {
    let totals = items.iter().take(count_max).scan(0, |total, item| {
        *total += size(item);
        Some(*total)
    });
    let (count, bytes) = (1..).zip(totals).take_while(|(_, total)| *total <= bytes_max).last().unwrap_or((0, 0));
    items.truncate(count);
    bytes
}

impl Report {
    fn sanitize_text(&mut self) {
        self.details.warnings.truncate(WARNINGS_MAX);
        self.details.findings.truncate(WARNINGS_MAX);
        let others = self.details.warnings.iter_mut().chain(&mut self.details.findings);
        self.problems.iter_mut().chain(others).for_each(Problem::sanitize_text);
        self.details.departed_nodes.iter_mut().for_each(|node| truncate_and_sanitize(node, NAME_BYTES_MAX));
        self.services.iter_mut().for_each(|service| truncate_and_sanitize(&mut service.name, NAME_BYTES_MAX));
        self.rejected
            .iter_mut()
            .for_each(|rejected| truncate_and_sanitize(&mut rejected.error, REJECTION_ERROR_BYTES_MAX));
        let reverts = self.details.reverted.iter_mut().chain(&mut self.details.earlier_revert);
        reverts.for_each(|reverted| truncate_and_sanitize(&mut reverted.reason, PROBLEM_DETAIL_BYTES_MAX));
        self.details
            .untested
            .iter_mut()
            .for_each(|untested| truncate_and_sanitize(&mut untested.selector, NAME_BYTES_MAX));
        self.details.failing_change.iter_mut().for_each(|failure| truncate_and_sanitize(failure, NAME_BYTES_MAX));
        let is_printable = |text: &str| text.len() <= NAME_BYTES_MAX && !text.contains(is_unsafe_to_print);
        self.details
            .idle_selectors
            .retain(|all| all.iter().all(|(key, value)| is_printable(key) && is_printable(value)));
    }

    /// Drops entries from the end of the problem list and the service list until the report is within its size limit.
    /// `problem_count` and `service_count` are unchanged.
    pub(super) fn truncated(mut self) -> Report {
        self.problems.truncate(PROBLEMS_MAX);
        self.sanitize_text();
        let problems =
            truncate_to_limits(&mut self.problems, PROBLEMS_MAX, PROBLEMS_BYTES_MAX, reserved_size_in_report);
        let rejection = self.rejected.as_ref().map_or(0, |rejected| rejected.error.len());
        let remaining = REPORT_BYTES_MAX - REPORT_OVERHEAD_BYTES - problems - rejection;
        truncate_to_limits(&mut self.services, SERVICES_MAX, remaining, |service: &ServiceHealth| {
            encoded_size(service)
        });
        let warnings = std::mem::take(&mut self.details.warnings);
        let findings = std::mem::take(&mut self.details.findings);
        self.details.warnings = self.fit_into_details(warnings);
        self.details.findings = self.fit_into_details(findings);
        self
    }

    /// Gives a list the space that the other details leave. As for problems, its texts count at full length.
    fn fit_into_details(&self, mut list: Vec<Problem>) -> Vec<Problem> {
        if list.is_empty() {
            return list;
        }
        for Problem { detail, .. } in &mut list {
            while detail.len() + detail.matches(['"', '\\']).count() > PROBLEM_DETAIL_BYTES_MAX {
                detail.pop();
            }
        }
        let room = DETAILS_BYTES_MAX.saturating_sub(trailer::encode(&self.details).len() + r#","Warnings":[]"#.len());
        let size = |item: &Problem| {
            trailer::encode(&Problem { detail: String::new(), ..item.clone() }).len() + PROBLEM_DETAIL_BYTES_MAX + 1
        };
        truncate_to_limits(&mut list, WARNINGS_MAX, room, size);
        list
    }

    /// Makes a received report safe to store and to print. Services and problems keep their positions in their lists,
    /// because the next delta refers to them by position.
    pub fn sanitized(mut self) -> Result<Report, InvalidReport> {
        if encoded_size(&self) > REPORT_BYTES_MAX || trailer::encode(&self.details).len() > DETAILS_BYTES_MAX {
            return Err(InvalidReport::TooLarge);
        }
        self.sanitize_text();
        self.problem_count = self.problem_count.max(self.problems.len() as u32);
        self.details.warning_count = self.details.warning_count.max(self.details.warnings.len() as u32);
        self.details.finding_count = self.details.finding_count.max(self.details.findings.len() as u32);
        self.service_count = self.service_count.max(self.services.len() as u32);
        Ok(self)
    }
}
