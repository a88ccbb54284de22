//! The difference between two reports. The size of a delta depends on the change, not on the number of services.

use serde::{Deserialize, Serialize};

use super::limits::{PROBLEMS_MAX, SERVICES_MAX};
use super::{InvalidReport, Problem, RejectedRevision, Report, ServiceHealth};
use crate::fleet::desired::RevisionId;

/// A message from the site on its report stream. The hub sends only request numbers on that stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportUpdate {
    /// The number of the last hub request that the site received before building this report, or 0 if there was none.
    pub request: u64,
    /// The difference from the stream's previous report. The first delta is relative to the default report.
    pub delta: Delta,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Edit<T> {
    /// A range of the previous list.
    Copy {
        start: u16,
        count: u16,
    },
    Insert(T),
}

/// The changes that turn one report into the next report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delta {
    applied: RevisionId,
    converged: bool,
    problem_count: u32,
    service_count: u32,
    checks_critical: u32,
    rejected: Vec<Edit<RejectedRevision>>,
    services: Vec<Edit<ServiceHealth>>,
    problems: Vec<Edit<Problem>>,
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

impl Delta {
    /// The delta that turns `old` into `new`.
    pub fn between(old: &Report, new: &Report) -> Delta {
        Delta {
            applied: new.applied,
            converged: new.converged,
            problem_count: new.problem_count,
            service_count: new.service_count,
            checks_critical: new.checks_critical,
            rejected: compute_edits(old.rejected.as_slice(), new.rejected.as_slice()),
            services: compute_edits(&old.services, &new.services),
            problems: compute_edits(&old.problems, &new.problems),
        }
    }

    /// Applies the delta to `old`. Returns the new report, sanitized so that it is safe to store and to print.
    ///
    /// # Errors
    /// The result is too large, or the delta was not computed from `old`.
    pub fn apply(self, old: &Report) -> Result<Report, InvalidReport> {
        let Delta { applied, converged, problem_count, service_count, checks_critical, rejected, services, problems } =
            self;
        let rejected = apply_edits(old.rejected.as_slice(), rejected, 1)?.pop();
        let services = apply_edits(&old.services, services, SERVICES_MAX)?;
        let problems = apply_edits(&old.problems, problems, PROBLEMS_MAX)?;
        Report { applied, converged, rejected, services, problems, problem_count, service_count, checks_critical }
            .sanitized()
    }
}
