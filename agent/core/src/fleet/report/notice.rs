//! Notices: problems that tell the hub about an event which is over. A rollout never blames them on a revision.
//!
//! A [`Problem`] can gain no field, so a notice is recognized by its fixed detail.

use super::{Problem, ProblemKind, Report};

/// The notice that a node has restored a rendered file.
pub const FILE_RESTORED: &str = "the file was changed or deleted on this node, and has been restored";

/// The notice that a node could not take back a rendered file.
pub const FILE_KEPT: &str = "the hub no longer assigns the file, but it stays, because it was changed on this node or its \
    original is unknown";

impl Problem {
    /// Whether the problem is only a notice.
    pub fn is_notice(&self) -> bool {
        self.kind == ProblemKind::Template && [FILE_RESTORED, FILE_KEPT].contains(&self.detail.as_str())
    }

    /// Whether two problems are about the same failure. A notice differs from an error, and from another notice, about
    /// the same file.
    pub(super) fn is_same_as(&self, other: &Problem) -> bool {
        let has_notice = self.is_notice() || other.is_notice();
        self.identity() == other.identity() && (!has_notice || self.detail == other.detail)
    }
}

impl Report {
    /// The listed problems that are not notices.
    pub(in crate::fleet) fn faults(&self) -> impl Iterator<Item = &Problem> {
        self.problems.iter().filter(|problem| !problem.is_notice())
    }

    /// The number of problems without the listed notices.
    pub(in crate::fleet) fn fault_count(&self) -> u32 {
        self.problem_count.saturating_sub(self.problems.iter().filter(|problem| problem.is_notice()).count() as u32)
    }
}
