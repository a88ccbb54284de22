//! Adds the site's latest revert to a report. Also adds a problem if the applied bundle blocks connections to the hub.

use super::{Details, Problem, ProblemKind, RejectedRevision, Report, RevertedRevision};
use crate::fleet::applied::confirmation::Revert;

impl Details {
    /// The revision that the site has reverted, whether or not it is still the site's target.
    pub fn latest_revert(&self) -> Option<&RevertedRevision> {
        self.reverted.as_ref().or(self.earlier_revert.as_ref())
    }
}

impl Report {
    /// Adds the site's latest revert to the report. Also adds a problem if `blocked_leader` is set. That parameter
    /// names the site's leader if the applied bundle prevents the leader from opening new connections to the hub.
    pub fn with_revert_status(mut self, revert: Option<&Revert>, blocked_leader: Option<&str>) -> Report {
        self.details.can_revert = true;
        if let Some(revert) = revert {
            let reverted = Some(RevertedRevision { revision: revert.revision, reason: revert.reason.clone() });
            match revert.is_current() && self.rejected.is_none() {
                true => (self.rejected, self.details.reverted) = (Some(as_rejection(revert)), reverted),
                false => self.details.earlier_revert = reverted,
            }
        }
        if let Some(node) = blocked_leader {
            self.problems.insert(0, blocked_connections_problem(node));
            self.problem_count = self.problem_count.saturating_add(1);
        }
        self.truncated()
    }
}

fn as_rejection(revert: &Revert) -> RejectedRevision {
    let plan = if revert.is_final() { "will not try again until the next rollout" } else { "will try again later" };
    RejectedRevision {
        revision: revert.revision,
        error: format!("reverted because {}; the site {plan}", revert.reason),
    }
}

fn blocked_connections_problem(node: &str) -> Problem {
    Problem {
        kind: ProblemKind::Check,
        node: node.to_owned(),
        service: String::new(),
        name: "lictor:uplink".to_owned(),
        detail: "the site cannot open new connections to the hub since it applied the revision".to_owned(),
    }
}
