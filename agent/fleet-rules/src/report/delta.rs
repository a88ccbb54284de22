//! The difference between two reports. The size of a delta depends on the change, not on the number of services.

use agent_core::state::bundle::RevisionId;
use agent_core::trailer::{self, InvalidTrailer};
use agent_fleet_records::report::{InvalidReport, Report, SERVICES_MAX, ServiceHealth, SiteReportDetails};
use agent_monitor_rules::node_status::problem::{PROBLEMS_MAX, Problem, RejectedRevision};
use serde::{Deserialize, Serialize};

/// A message from the site to the hub on the report stream. On the same stream, the hub can request a fresh report by
/// sending a request ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportUpdate {
    /// The ID of the last request that the site received from the hub before it built this report. 0 if there was no
    /// request.
    pub request: u64,
    /// The difference from the stream's previous report. The first delta is relative to the default report.
    pub delta: ReportDelta,
}

impl ReportUpdate {
    /// The bytes to send after this message: the report's [`SiteReportDetails`] if they have changed, and otherwise
    /// nothing.
    pub fn json_trailer(&self) -> Vec<u8> {
        self.delta.details.as_deref().map(trailer::encode).unwrap_or_default()
    }

    /// Completes a received update with the report's `SiteReportDetails`. `bytes` is the JSON that the site sent after
    /// the update itself.
    ///
    /// # Errors
    /// [`InvalidTrailer`].
    pub fn with_decoded_details(mut self, bytes: &[u8]) -> Result<ReportUpdate, InvalidTrailer> {
        self.delta.details = trailer::decode(bytes)?.map(Box::new);
        Ok(self)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Edit<T> {
    /// Copies a range of entries from the same list in the previous report.
    Copy {
        start: u16,
        count: u16,
    },
    Insert(T),
}

/// The changes that turn one report into the next report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportDelta {
    applied: RevisionId,
    converged: bool,
    problem_count: u32,
    service_count: u32,
    checks_critical: u32,
    rejected: Vec<Edit<RejectedRevision>>,
    services: Vec<Edit<ServiceHealth>>,
    problems: Vec<Edit<Problem>>,
    /// The new report's `SiteReportDetails`, if they differ from those of the previous report.
    #[serde(skip)]
    details: Option<Box<SiteReportDetails>>,
}

fn compute_edits<T: Clone + PartialEq>(old: &[T], new: &[T]) -> Vec<Edit<T>> {
    let mut edits = Vec::new();
    for item in new {
        let position = (0..=u16::MAX).zip(old).find(|(_, known)| *known == item).map(|(position, _)| position);
        match (position, edits.last_mut()) {
            (Some(position), Some(Edit::Copy { start, count })) if *start + *count == position => *count += 1,
            (Some(start), _) => edits.push(Edit::Copy { start, count: 1 }),
            (None, _) => edits.push(Edit::Insert(item.clone())),
        }
    }
    edits
}

fn apply_edits<T: Clone>(old: &[T], edits: Vec<Edit<T>>, length_max: usize) -> Result<Vec<T>, InvalidReport> {
    let mut new = Vec::new();
    for edit in edits {
        match edit {
            Edit::Insert(item) => new.push(item),
            Edit::Copy { start, count } => {
                let range = usize::from(start)..usize::from(start) + usize::from(count);
                new.extend_from_slice(old.get(range).ok_or(InvalidReport::Mismatch)?);
            }
        }
        if new.len() > length_max {
            return Err(InvalidReport::TooLarge);
        }
    }
    new.shrink_to_fit();
    Ok(new)
}

impl ReportDelta {
    /// The delta that turns `old` into `new`.
    pub fn between(old: &Report, new: &Report) -> ReportDelta {
        ReportDelta {
            applied: new.applied,
            converged: new.converged,
            problem_count: new.problem_count,
            service_count: new.service_count,
            checks_critical: new.checks_critical,
            rejected: compute_edits(old.rejected.as_slice(), new.rejected.as_slice()),
            services: compute_edits(&old.services, &new.services),
            problems: compute_edits(&old.problems, &new.problems),
            details: (old.details != new.details).then(|| Box::new(new.details.omit_unchanged_fields(&old.details))),
        }
    }

    /// Applies the delta to `old`. Returns the new report, sanitized so that it is safe to store and to print.
    ///
    /// # Errors
    /// The result is too large, or the delta was not computed from `old`.
    pub fn apply(self, old: &Report) -> Result<Report, InvalidReport> {
        let report = Report {
            applied: self.applied,
            converged: self.converged,
            rejected: apply_edits(old.rejected.as_slice(), self.rejected, 1)?.pop(),
            services: apply_edits(&old.services, self.services, SERVICES_MAX)?,
            problems: apply_edits(&old.problems, self.problems, PROBLEMS_MAX)?,
            problem_count: self.problem_count,
            service_count: self.service_count,
            checks_critical: self.checks_critical,
            details: self
                .details
                .map_or_else(|| old.details.clone(), |details| details.fill_in_omitted_fields(&old.details)),
        };
        report.sanitized()
    }
}
