//! A notice is a problem that only informs the hub of a past event. A rollout never attributes a notice to a revision.
//!
//! No field can be added to [`Problem`], so a notice is recognized by the fixed text in its `detail` field.

use super::{Problem, ProblemKind, Report};

/// The notice that a node has restored a rendered file.
pub const FILE_RESTORED_NOTICE: &str = "the file was changed or deleted on this node, and has been restored";

/// The notice that a node has left a rendered file in place, although the hub no longer assigns the file.
pub const FILE_KEPT_NOTICE: &str = "the hub no longer assigns the file, but it stays, because it was changed on this node or its \
    original is unknown";

impl Problem {
    /// Whether the problem is only a notice.
    pub fn is_notice(&self) -> bool {
        self.kind == ProblemKind::Template && [FILE_RESTORED_NOTICE, FILE_KEPT_NOTICE].contains(&self.detail.as_str())
    }

    /// Whether two problems describe the same failure. If either problem is a notice, the `detail` texts must also
    /// match, so a notice differs from an error or another notice about the same file.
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
