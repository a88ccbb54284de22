//! A notice is an informational entry in a report's problem list. It tells the hub about a past event, and a rollout
//! never counts it as a failure of a revision.
//!
//! A notice is recognized by the fixed text in its `detail` field. [`Problem`] cannot get a flag for this, because a
//! new field would break the postcard encoding that older versions read.

use super::{Problem, ProblemKind, Report};

/// The notice that a node has restored a rendered file.
pub const FILE_RESTORED_NOTICE: &str = "the file was changed or deleted on this node, and has been restored";

/// The notice that a node has left a rendered file in place, although the hub no longer assigns the file.
pub const FILE_LEFT_IN_PLACE_NOTICE: &str = "the hub no longer assigns the file, but it stays, because it was changed on this node or its \
    original is unknown";

impl Problem {
    /// Whether this entry is only informational, and not a failure. There are two such notices: a node has restored a
    /// rendered file that was changed or deleted locally, or a node has not removed a file that the hub no longer
    /// assigns.
    pub fn is_notice(&self) -> bool {
        self.kind == ProblemKind::Template
            && [FILE_RESTORED_NOTICE, FILE_LEFT_IN_PLACE_NOTICE].contains(&self.detail.as_str())
    }

    /// Whether two entries describe the same problem. The `detail` text is normally ignored, because an error message
    /// can change while the problem stays the same.
    ///
    /// If either entry is only informational (`Problem::is_notice`), `detail` must match too. For example, "the file
    /// was restored" and a rendering error for the same file differ in nothing but `detail`.
    pub fn is_same_as(&self, other: &Problem) -> bool {
        let has_notice = self.is_notice() || other.is_notice();
        self.identity() == other.identity() && (!has_notice || self.detail == other.detail)
    }
}

impl Report {
    /// The listed problems that are actual failures, as opposed to informational notices.
    pub fn failures(&self) -> impl Iterator<Item = &Problem> {
        self.problems.iter().filter(|problem| !problem.is_notice())
    }

    /// The number of actual failures: `problem_count` minus the informational notices in `problems`.
    pub fn failure_count(&self) -> u32 {
        self.problem_count.saturating_sub(self.problems.iter().filter(|problem| problem.is_notice()).count() as u32)
    }
}
