//! A new bundle can cut a site off from its hub, in which case the site reverts it. This module adds two things to the
//! site's report:
//!
//! - The revision that the site most recently reverted.
//! - A problem, for as long as the applied bundle prevents new connections to the hub.

use agent_monitor_rules::node_status::problem::{Problem, ProblemKind, RejectedRevision};

use super::{Report, RevertedRevision, SiteReportDetails};
use crate::applied::confirmation::RevertRecord;

impl SiteReportDetails {
    /// The revision that the site reverted most recently, whether or not the hub still assigns that revision to the
    /// site.
    pub fn latest_revert(&self) -> Option<&RevertedRevision> {
        self.reverted.as_ref().or(self.earlier_revert.as_ref())
    }
}

impl Report {
    /// Adds the site's latest revert to the report.
    ///
    /// If the applied bundle prevents the site's leader from opening new connections to the hub, pass the leader's name
    /// as `blocked_leader`. The report then also gets a problem that says so.
    pub fn with_revert_status(mut self, revert: Option<&RevertRecord>, blocked_leader: Option<&str>) -> Report {
        self.details.can_revert = true;
        if let Some(revert) = revert {
            let reverted = Some(RevertedRevision { revision: revert.revision, reason: revert.reason.clone() });
            match revert.is_offered_bundle_blocked() && self.rejected.is_none() {
                true => (self.rejected, self.details.reverted) = (Some(rejection_for_revert(revert)), reverted),
                false => self.details.earlier_revert = reverted,
            }
        }
        if let Some(node) = blocked_leader {
            self.problems.insert(0, blocked_uplink_problem(node));
            self.problem_count = self.problem_count.saturating_add(1);
        }
        self.truncated()
    }
}

fn rejection_for_revert(revert: &RevertRecord) -> RejectedRevision {
    let plan =
        if revert.is_bundle_abandoned() { "will not try again until the next rollout" } else { "will try again later" };
    RejectedRevision {
        revision: revert.revision,
        error: format!("reverted because {}; the site {plan}", revert.reason),
    }
}

fn blocked_uplink_problem(node: &str) -> Problem {
    Problem {
        kind: ProblemKind::Check,
        node: node.to_owned(),
        service: String::new(),
        name: "lictor:uplink".to_owned(),
        detail: "the site cannot open new connections to the hub since it applied the revision".to_owned(),
    }
}
