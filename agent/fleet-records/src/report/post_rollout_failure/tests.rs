//! Tests which sequences of site reports count as a failure after a rollout. In these tests, a rollout of revision 2
//! was completed at minute 100, and each report is paired with the minute at which it arrives.

use std::sync::Arc;

use agent_core::digest::Digest;
use agent_monitor_rules::node_status::problem::{Problem, ProblemKind, RejectedRevision};

use super::*;
use crate::evidence::NotTestedReason;
use crate::registry::Site;
use crate::report::{Report, RevertedRevision, ServiceHealth};
use crate::rollout::{CountOrPercent, Counts, Stage, StageScope};

const MINUTE_MS: u64 = 60_000;
const PRINTER_FAILURE: &str = "printer is failing on node till: no paper";

fn failed_node_problem() -> Problem {
    Problem { kind: ProblemKind::Node, service: String::new(), name: String::new(), ..broken_printer() }
}

fn broken_printer() -> Problem {
    let [node, service, name, detail] = ["till", "printer", "paper", "no paper"].map(str::to_owned);
    Problem { kind: ProblemKind::Check, node, service, name, detail }
}

fn report(applied: RevisionId, problems: &[Problem]) -> Report {
    let (problems, problem_count) = (problems.to_vec(), problems.len() as u32);
    Report { applied, converged: true, problems, problem_count, ..Report::default() }
}

fn site_with_reports(reports: &[(u64, Report)]) -> SiteOverview {
    let report = reports.iter().fold(None, |previous: Option<StoredReport>, (minute, report)| {
        Some(StoredReport::new(previous.as_ref(), Arc::new(report.clone()), 1, minute * MINUTE_MS))
    });
    SiteOverview { report, ..SiteOverview::default() }
}

fn failure_reason_of_site(site: SiteOverview) -> Option<String> {
    let stages =
        vec![Stage { scope: StageScope::Total(CountOrPercent::Count(1)), expected: 1, counts: Counts::default() }];
    let rollout = Rollout { to: 2, stages, changed_ms: 100 * MINUTE_MS, ..Rollout::default() };
    let suspects = Some(&site).filter(|site| may_have_failed_after_rollout(site));
    failures_after_rollout(&rollout, suspects).pop().map(|failure| failure.reason)
}

fn failure_reason_from_reports(reports: &[(u64, Report)]) -> Option<String> {
    failure_reason_of_site(site_with_reports(reports))
}

#[test]
fn a_revision_is_blamed_only_for_problems_that_start_soon_after_the_site_updates() {
    for (applied, failed, is_late_failure) in [(200, 205, true), (200, 215, false), (90, 95, false)] {
        let reports = [(0, report(1, &[])), (applied, report(2, &[])), (failed, report(2, &[broken_printer()]))];
        assert_eq!(
            failure_reason_from_reports(&reports).as_deref(),
            is_late_failure.then_some(PRINTER_FAILURE),
            "minute {failed}"
        );
    }
}

#[test]
fn a_preexisting_problem_is_not_blamed_on_the_new_revision() {
    assert_eq!(
        failure_reason_from_reports(&[(0, report(1, &[broken_printer()])), (200, report(2, &[broken_printer()]))]),
        None
    );
}

#[test]
fn a_revision_is_blamed_for_a_new_problem_even_if_the_site_is_slow_to_apply_it() {
    let starting = Report { converged: false, ..report(2, &[]) };
    let reports = [(0, report(1, &[])), (200, starting), (230, report(2, &[broken_printer()]))];
    assert_eq!(failure_reason_from_reports(&reports).as_deref(), Some(PRINTER_FAILURE));
}

#[test]
fn a_revision_is_blamed_for_new_problems_when_a_failed_node_returns() {
    let night =
        [(0, report(1, &[failed_node_problem()])), (90, report(2, &[failed_node_problem()])), (700, report(2, &[]))];
    let morning = [&night[..], &[(701, report(2, &[broken_printer()]))]].concat();
    assert_eq!(failure_reason_from_reports(&morning).as_deref(), Some(PRINTER_FAILURE));
    let evening = [&morning[..], &[(1400, report(2, &[failed_node_problem()]))]].concat();
    assert_eq!(
        failure_reason_from_reports(&evening).as_deref(),
        Some(PRINTER_FAILURE),
        "switching the node off repairs nothing"
    );
    assert_eq!(failure_reason_from_reports(&[&evening[..], &[(2100, report(2, &[]))]].concat()), None);

    let next_day = [(1400, report(2, &[failed_node_problem()])), (2100, report(2, &[broken_printer()]))];
    assert_eq!(
        failure_reason_from_reports(&[&night[..], &next_day].concat()),
        None,
        "the node has already run the revision"
    );
}

#[test]
fn a_revision_is_blamed_for_new_problems_when_a_stopped_node_returns() {
    let mut untested = report(2, &[]);
    untested.details.untested = Some(NotTestedReason::default());
    let morning = [(700, report(2, &[])), (701, report(2, &[broken_printer()]))];
    let first_night = [(0, report(1, &[])), (90, untested.clone())];
    assert_eq!(failure_reason_from_reports(&[&first_night[..], &morning].concat()).as_deref(), Some(PRINTER_FAILURE));
    let later_night = [(0, report(1, &[])), (90, report(2, &[])), (300, untested)];
    assert_eq!(failure_reason_from_reports(&[&later_night[..], &morning].concat()), None);
}

#[test]
fn a_revision_is_not_blamed_for_the_old_problems_of_a_returning_node() {
    let with_printer =
        |report| Report { services: vec![ServiceHealth { critical: 1, ..ServiceHealth::default() }], ..report };
    for night in [&[failed_node_problem()][..], &[]] {
        let reports = [
            (0, with_printer(report(1, &[broken_printer()]))),
            (50, report(1, night)),
            (200, report(2, night)),
            (205, with_printer(report(2, &[broken_printer()]))),
        ];
        assert_eq!(failure_reason_from_reports(&reports), None);
    }
}

#[test]
fn a_node_shutdown_is_not_blamed_on_the_revision() {
    assert_eq!(failure_reason_from_reports(&[(0, report(1, &[])), (200, report(2, &[failed_node_problem()]))]), None);
}

#[test]
fn a_problem_is_not_blamed_on_a_revision_that_changed_nothing_at_the_site() {
    let mut reports = [(0, report(1, &[])), (200, report(2, &[broken_printer()]))];
    reports.iter_mut().for_each(|(_, report)| report.details.bundle = "same".to_owned());
    assert_eq!(failure_reason_from_reports(&reports), None);
}

#[test]
fn a_site_that_rejects_or_reverts_a_revision_after_the_rollout_is_listed_as_failed() {
    let mut refused = report(1, &[]);
    refused.rejected = Some(RejectedRevision { revision: 2, error: "no command".into() });
    assert_eq!(failure_reason_from_reports(&[(90, refused.clone())]), None);
    assert_eq!(
        failure_reason_from_reports(&[(200, refused.clone())]).as_deref(),
        Some("rejected the revision: no command")
    );
    refused.details.reverted = Some(RevertedRevision { revision: 2, reason: "no uplink".into() });
    assert_eq!(failure_reason_from_reports(&[(200, refused)]).as_deref(), Some("reverted the revision: no uplink"));
}

#[test]
fn going_offline_after_an_update_is_no_failure() {
    let record = Arc::new(Site { offline_since_ms: Some(202 * MINUTE_MS), ..Site::default() });
    let site = SiteOverview { record, ..site_with_reports(&[(0, report(1, &[])), (200, report(2, &[]))]) };
    assert_eq!(failure_reason_of_site(site), None);
}

#[test]
fn a_stored_report_survives_encoding_and_decoding_between_hub_servers() {
    let mut failing = report(2, &[broken_printer()]);
    failing.details.can_revert = true;
    let mut stored = site_with_reports(&[(0, report(1, &[])), (200, failing)]).report.unwrap();
    stored.labels = Some(Arc::new([("a".into(), "b".into())].into()));
    let received: StoredReport = postcard::from_bytes(&postcard::to_vec(&stored).unwrap()).unwrap();
    assert_ne!(received, stored);
    assert_eq!(received.with_decoded_json_fields(&stored.encode_json_fields()).unwrap(), stored);
}

#[test]
fn the_hub_remembers_which_site_labels_produced_the_applied_bundle() {
    let [old, new] =
        ["old", "new"].map(|value| agent_core::labels::Labels::from([("ring".to_owned(), value.to_owned())]));
    let [old_items, new_items] = [b"old", b"new"].map(|items| Digest::of(items));
    let a = &*old_items.hex();
    let b = &*new_items.hex();
    for (digests, expected) in [([a, a], Some(&old)), ([a, b], Some(&new)), ([b, a], None)] {
        let [first, second] = digests.map(|digest| {
            let mut report = report(2, &[]);
            report.details.bundle = digest.to_owned();
            Arc::new(report)
        });
        let first = StoredReport::new(None, first, 1, 0).with_applied_bundle_labels(&old, Some(old_items));
        let second = StoredReport::new(Some(&first), second, 1, 0).with_applied_bundle_labels(&new, Some(new_items));
        assert_eq!(second.labels.as_deref(), expected, "{digests:?}");
    }
}
