//! Compares the report of a rollout's member with the site's health before the rollout.

use agent_core::digest::Digest;
use agent_core::state::bundle::RevisionId;
use agent_fleet_records::evidence::NotTestedReason;
use agent_fleet_records::release;
use agent_fleet_records::report::{ProblemAttribution, Report};
use agent_fleet_records::rollout::HealthBaseline;
use agent_monitor_rules::node_status::problem::{Problem, ProblemKind};

/// The maximum number of problems that a `HealthBaseline` records individually. If a site had more problems before the
/// rollout, only its problem count is compared.
const RECORDED_PROBLEMS_MAX: usize = 16;

/// The maximum length of a failure reason, which is stored with the member.
const REASON_BYTES_MAX: usize = 300;

/// A summary of all sites in a rollout. It helps to evaluate a site whose own report is inconclusive. For example, one
/// failed node is suspicious if other sites have also lost nodes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RolloutSitesSummary {
    /// Whether the revision is known to work somewhere: a site is healthy with it now, or an earlier stage with at
    /// least one site has passed.
    pub have_tested: bool,
    /// Whether any site has yet to try out the revision, but can do so later. For example, the nodes that the revision
    /// changes may be switched off for the night.
    pub may_test_later: bool,
    /// Whether one or more sites are still applying the revision.
    pub are_updating: bool,
    /// Whether nodes have failed at so many member sites that the revision is the likely cause.
    pub are_losing_nodes: bool,
    /// Whether the new revision contains a release of lictor that the stable revision lacks.
    pub has_new_release: bool,
}

impl RolloutSitesSummary {
    /// Whether any site has tested the revision, or can test it later.
    ///
    /// A site may have been broken before the rollout, so that it can run neither the stable revision nor the new one.
    /// The rollout skips such a site only if this method returns true.
    pub(super) fn can_any_site_test_revision(self) -> bool {
        self.have_tested || self.may_test_later
    }
}

/// The status of a rollout's member site with respect to the new revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MemberCondition {
    /// The site does not run the revision on all nodes yet.
    Updating,
    /// The site runs the revision and has no new problem.
    Healthy,
    /// The site runs the revision and has a new problem, which the string describes.
    Unhealthy(String),
    /// The site has not tried out the revision yet, but can do so later. For example, the nodes that the revision
    /// changes are switched off. The string gives the reason.
    Untested(String),
    /// The site cannot test the revision, and the revision is not at fault. The string gives the reason.
    Untestable(String),
    /// The site is offline or does not respond.
    Silent,
    /// The site will not apply the revision, or has reverted it.
    Rejected(String),
}

impl MemberCondition {
    /// Returns the reason that an `Untested` or `Untestable` condition contains.
    pub(super) fn reason_not_tested(&self) -> Option<&str> {
        match self {
            MemberCondition::Untested(reason) | MemberCondition::Untestable(reason) => Some(reason),
            _ => None,
        }
    }
}

/// Records the problems in a site's `report` as its baseline. `stable` is the revision that the site should be
/// running.
///
/// A report omits the problems of absent nodes. When such a node returns, its old problems must not look new, so
/// they are taken from `attribution` and recorded too. They are added only until the baseline holds
/// `RECORDED_PROBLEMS_MAX` problems.
pub(super) fn health_baseline(report: &Report, attribution: &ProblemAttribution, stable: RevisionId) -> HealthBaseline {
    let room = RECORDED_PROBLEMS_MAX.saturating_sub(report.failure_count() as usize);
    let absent: Vec<&Problem> = attribution.problems_of_absent_nodes(stable).take(room).collect();
    HealthBaseline {
        count: report.failure_count() + absent.len() as u32,
        known: report.failures().chain(absent).take(RECORDED_PROBLEMS_MAX).map(fingerprint).collect(),
        failed_nodes: report.details.failed_nodes.total,
        rejection: report.rejected.as_ref().map(|rejected| short_hash(&rejected.error)),
        was_stuck: !report.converged || report.applied != stable && report.rejected.is_none(),
    }
}

/// Compares a member's `report` with its baseline, and returns the member's condition. `revision` is the revision
/// that the member should run. `report` is `None` if the site is offline.
pub(super) fn evaluate_report(
    baseline: &HealthBaseline,
    revision: RevisionId,
    report: Option<&Report>,
    peers: RolloutSitesSummary,
) -> MemberCondition {
    let Some(report) = report else { return MemberCondition::Silent };
    if let Some(reverted) = report.details.reverted.as_ref().filter(|reverted| reverted.revision == revision) {
        return MemberCondition::Rejected(truncate_reason(format!("reverted the revision: {}", reverted.reason)));
    }
    if let Some(rejected) = report.rejected.as_ref().filter(|rejected| rejected.revision == revision) {
        return condition_of_rejecting_site(baseline, &rejected.error, peers);
    }
    // If a release has caused a problem, fail the site now, without waiting for all its nodes to update. Otherwise
    // the site's other servers would install the faulty release one after another.
    if let Some(problem) = find_problem_caused_by_release(baseline, report).filter(|_| report.applied == revision) {
        return MemberCondition::Rejected(truncate_reason(format!("on node {}, {}", problem.node, problem.detail)));
    }
    if report.applied != revision || !report.converged {
        return MemberCondition::Updating;
    }
    if let Some(reason) =
        describe_new_problem(baseline, report).or_else(|| describe_nodes_lost_to_revision(baseline, report, peers))
    {
        return MemberCondition::Unhealthy(truncate_reason(reason));
    }
    if let Some(failure) = &report.details.failing_change {
        return MemberCondition::Untested(format!(
            "{failure}, as before the update; repair that, or run `lictor rollout undo` and apply the revision with \
                other stages or without -stages"
        ));
    }
    report.details.untested.as_ref().map_or(MemberCondition::Healthy, condition_of_untested_site)
}

/// Returns the condition of a site that has rejected the new revision with `error`.
///
/// Such a site normally fails. But if it had already rejected the stable revision with the same error, the new
/// revision is not to blame. The result then depends on the other sites:
///
/// - If another site can test the revision, the rollout skips this site.
/// - If none can so far, but some are still updating, this site counts as updating too, which postpones the
///   decision.
/// - Otherwise, this site fails after all.
fn condition_of_rejecting_site(baseline: &HealthBaseline, error: &str, peers: RolloutSitesSummary) -> MemberCondition {
    let is_repeated = baseline.rejection == Some(short_hash(error));
    if is_repeated && peers.can_any_site_test_revision() {
        MemberCondition::Untestable(truncate_reason(format!("it also rejected the stable revision: {error}")))
    } else if is_repeated && peers.are_updating {
        MemberCondition::Updating
    } else {
        MemberCondition::Rejected(truncate_reason(format!("rejected the revision: {error}")))
    }
}

/// Describes a problem that the site did not have before the rollout.
///
/// A failed node is a special case, because it may just have been unplugged. If the report has counts of failed
/// nodes (`details.failed_nodes`), this function ignores failed nodes, and
/// [`describe_nodes_lost_to_revision`] checks them instead. Without those counts, a failed node is
/// treated like any other problem.
fn describe_new_problem(baseline: &HealthBaseline, report: &Report) -> Option<String> {
    let classified = report.details.failed_nodes.total;
    let is_complete = baseline.known.len() >= baseline.count as usize;
    let mut problems =
        new_problems(baseline, report).filter(|problem| classified == 0 || problem.kind != ProblemKind::Node);
    if let Some(problem) = problems.next().filter(|_| is_complete) {
        return Some(describe_problem(problem));
    }
    let before = baseline.count.saturating_sub(if classified == 0 { 0 } else { baseline.failed_nodes });
    let after = report.failure_count().saturating_sub(classified);
    (after > before).then(|| format!("the number of problems rose from {before} to {after}"))
}

fn find_problem_caused_by_release<'a>(baseline: &HealthBaseline, report: &'a Report) -> Option<&'a Problem> {
    let is_complete = baseline.known.len() >= baseline.count as usize;
    new_problems(baseline, report).find(|problem| {
        is_complete
            && problem.kind == ProblemKind::Definition
            && problem.name.starts_with(release::RELEASE_PROBLEM_NAME_PREFIX)
    })
}

fn new_problems<'a>(baseline: &HealthBaseline, report: &'a Report) -> impl Iterator<Item = &'a Problem> {
    report.failures().filter(|problem| !baseline.known.contains(&fingerprint(problem)))
}

/// Describes the failed nodes, if the revision is the likely cause.
///
/// If two or more nodes have failed, the revision is blamed. If only one has failed, it was probably unplugged, so
/// the revision is blamed only in these cases:
///
/// - Nodes have also failed at other sites.
/// - The revision changes the failed node directly, and has not been shown to work on any other node at any site.
fn describe_nodes_lost_to_revision(
    baseline: &HealthBaseline,
    report: &Report,
    peers: RolloutSitesSummary,
) -> Option<String> {
    let failed = report.details.failed_nodes;
    let circumstance = match failed.possibly_caused_by_revision() {
        0 => return None,
        1 if peers.are_losing_nodes => "nodes have also failed at other updated sites".to_owned(),
        1 if failed.affected == 1 && report.details.untested.is_some() && !peers.have_tested => {
            "no other node runs the change".to_owned()
        }
        1 => return None,
        count => format!("{count} nodes have failed since the update"),
    };
    let named = new_problems(baseline, report).find(|problem| problem.kind == ProblemKind::Node);
    let node = named.map_or_else(|| "a node".to_owned(), |problem| format!("node {}", problem.node));
    Some(format!("{node} has failed, and {circumstance}"))
}

fn condition_of_untested_site(NotTestedReason { selector, are_nodes_absent }: &NotTestedReason) -> MemberCondition {
    match (are_nodes_absent, selector.as_str()) {
        (_, "") => MemberCondition::Untested("all its nodes are absent or in maintenance mode".to_owned()),
        (true, _) => MemberCondition::Untested(format!("its nodes with {selector} are absent")),
        (false, _) => MemberCondition::Untestable(format!("it has no node with {selector}")),
    }
}

/// Returns a hash that identifies a problem across reports, even if the problem's detail changes.
fn fingerprint(problem: &Problem) -> u32 {
    short_hash(&format!("{}\0{}\0{}\0{}", problem.kind as u8, problem.node, problem.service, problem.name))
}

fn short_hash(text: &str) -> u32 {
    let [a, b, c, d, ..] = *Digest::of(text.as_bytes()).as_bytes();
    u32::from_be_bytes([a, b, c, d])
}

fn describe_problem(Problem { kind, node, name, detail, .. }: &Problem) -> String {
    let subject = match kind {
        ProblemKind::Node => format!("node {node} has failed"),
        ProblemKind::Check => format!("check {name} is critical on node {node}"),
        ProblemKind::Template => format!("template {name} fails on node {node}"),
        ProblemKind::Plugin => format!("plugin {name} fails on node {node}"),
        ProblemKind::Definition => format!("node {node} cannot use the definition {name}"),
    };
    if detail.is_empty() { subject } else { format!("{subject}: {detail}") }
}

fn truncate_reason(mut reason: String) -> String {
    reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
    reason
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use agent_monitor_rules::node_status::problem::{
        FILE_LEFT_IN_PLACE_NOTICE, FILE_RESTORED_NOTICE, RejectedRevision,
    };

    use super::*;

    #[test]
    fn a_site_that_already_had_many_problems_is_unhealthy_only_if_their_number_rises() {
        let baseline = health_baseline(&report_with_critical_checks(0..20), &ProblemAttribution::default(), 2);
        let rose = MemberCondition::Unhealthy("the number of problems rose from 20 to 21".into());
        for (checks, expected) in [(0..19, MemberCondition::Healthy), (5..25, MemberCondition::Healthy), (0..21, rose)]
        {
            assert_eq!(
                evaluate_report(
                    &baseline,
                    2,
                    Some(&report_with_critical_checks(checks.clone())),
                    RolloutSitesSummary::default()
                ),
                expected,
                "{checks:?}"
            );
        }
    }

    #[test]
    fn a_rejection_of_an_older_revision_does_not_make_a_site_unhealthy() {
        let rejected = Some(RejectedRevision { revision: 1, error: "no command".into() });
        assert_eq!(
            evaluate_report(
                &HealthBaseline::default(),
                2,
                Some(&Report { rejected, ..report_with_critical_checks(0..0) }),
                RolloutSitesSummary::default()
            ),
            MemberCondition::Healthy
        );
    }

    #[test]
    fn informational_notices_about_template_files_do_not_make_a_site_unhealthy() {
        let with_detail = |detail: &str| {
            let mut report = report_with_critical_checks(0..1);
            (report.problems[0].kind, report.problems[0].detail) = (ProblemKind::Template, detail.to_owned());
            report
        };
        for notice in [FILE_RESTORED_NOTICE, FILE_LEFT_IN_PLACE_NOTICE].map(with_detail) {
            assert_eq!(
                evaluate_report(&HealthBaseline::default(), 2, Some(&notice), RolloutSitesSummary::default()),
                MemberCondition::Healthy
            );
            let baseline = health_baseline(&notice, &ProblemAttribution::default(), 2);
            let condition =
                evaluate_report(&baseline, 2, Some(&with_detail("the command failed")), RolloutSitesSummary::default());
            assert!(matches!(condition, MemberCondition::Unhealthy(_)), "{condition:?}");
        }
    }

    #[test]
    fn a_failed_release_on_one_node_fails_the_site_at_once() {
        let with_problem = |name: &str| {
            let mut report = Report { converged: false, ..report_with_critical_checks(0..1) };
            let problem = &mut report.problems[0];
            (problem.kind, problem.name, problem.detail) = (ProblemKind::Definition, name.into(), "it hung".into());
            report
        };
        let [old, new] =
            ["1", "2"].map(|suffix| with_problem(&format!("{}{suffix}", release::RELEASE_PROBLEM_NAME_PREFIX)));
        let baseline = health_baseline(&old, &ProblemAttribution::default(), 1);
        let condition = |revision, report: &Report| {
            evaluate_report(&baseline, revision, Some(report), RolloutSitesSummary::default())
        };
        assert_eq!(condition(2, &new), MemberCondition::Rejected("on node box, it hung".into()));
        assert_eq!(condition(3, &new), MemberCondition::Updating, "the problem is about another revision");
        assert_eq!(condition(2, &old), MemberCondition::Updating, "the site had the problem before");
        assert_eq!(condition(2, &with_problem("web")), MemberCondition::Updating, "the problem is not about a release");
    }

    /// Returns the report of a site that runs revision 2, with one critical check for each number in `checks`.
    fn report_with_critical_checks(checks: Range<u32>) -> Report {
        let problem = |number| Problem {
            kind: ProblemKind::Check,
            node: "box".into(),
            service: String::new(),
            name: format!("check-{number}"),
            detail: String::new(),
        };
        let problem_count = checks.end - checks.start;
        Report {
            applied: 2,
            converged: true,
            problem_count,
            problems: checks.map(problem).collect(),
            ..Report::default()
        }
    }
}
