//! Building, pacing, transferring, storing and querying reports.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_core::Instant;
use agent_core::acl::rules::{RuleSyntax, parse};
use agent_core::acl::{DefaultPolicy, Permissions};
use agent_core::state::catalog::{NODE_MAINTENANCE_ID, SERF_HEALTH, SERVICE_MAINTENANCE_PREFIX};
use agent_core::state::tables::Check;
use agent_core::state::tables::Status::{self, Critical, Passing, Warning};
use agent_core::state::test_harness::{StateHarness, health_check, node, registration, service};
use agent_fleet_records::report::*;
use agent_monitor_rules::node_status::problem::{FILE_RESTORED_NOTICE, Problem, ProblemKind, RejectedRevision};
use agent_monitor_rules::node_status::{NodeApplyProgress, NodeState, NodeStatus, NodeStatusMessage, NodeStatuses};
use proptest::prelude::*;

use super::*;

mod index;

fn instant_at_seconds(seconds: u64) -> Instant {
    Instant::from_start(Duration::from_secs(seconds))
}

fn add_service_with_check(trial: &mut StateHarness, on: &str, name: &str, status: Status) {
    let result = Check { output: "x".repeat(4000), ..health_check(name, name, status) };
    trial.register_successfully(registration(node(on), Some(service(name, name)), vec![result]));
}

fn add_check(trial: &mut StateHarness, on: &str, id: &str, service: &str) {
    trial.register_successfully(registration(node(on), None, vec![health_check(id, service, Critical)]));
}

fn reported_node(revision: u64, settled: bool) -> NodeState {
    NodeState::Reported(NodeStatus { revision, settled, ..NodeStatus::default() })
}

fn silent_node(seconds: u64) -> NodeState {
    NodeState::Silent(Duration::from_secs(seconds))
}

fn build_report(trial: &StateHarness, applied: u64, nodes: &[NodeState], hub_policy: Option<&Permissions>) -> Report {
    let nodes = (1..).zip(nodes).map(|(number, node)| (format!("n{number}"), node.clone())).collect();
    build(&trial.state, &SiteFacts { applied, rejected: None, nodes: &nodes, hub_policy, open_to_bootstrap: None })
}

fn problem(name: &str, detail: &str) -> Problem {
    let node = "n1".to_owned();
    let service = name.to_owned();
    Problem { kind: ProblemKind::Check, node, service, name: name.to_owned(), detail: detail.to_owned() }
}

/// Returns the report of a converged site with 50 healthy services, and the `failing` services.
fn converged_report(applied: u64, failing: &[&str]) -> Report {
    let health = |name: String, critical| ServiceHealth { name, passing: 1 - critical, warning: 0, critical };
    let healthy = (0..50).map(|number| health(format!("service-{number:02}"), 0));
    Report {
        applied,
        converged: true,
        services: failing.iter().map(|name| health((*name).to_owned(), 1)).chain(healthy).collect(),
        service_count: 50 + failing.len() as u32,
        problems: failing.iter().map(|name| problem(name, "refused")).collect(),
        problem_count: failing.len() as u32,
        ..Report::default()
    }
}

fn encoded_size(value: &impl serde::Serialize) -> usize {
    postcard::to_vec(value).unwrap().len()
}

#[test]
fn a_site_converges_only_when_every_live_node_has_finished_applying_the_revision() {
    for (applied, other, converged, problems) in [
        (7, reported_node(7, true), true, 0),
        (7, reported_node(7, false), false, 0),
        (7, reported_node(6, true), false, 0),
        (0, reported_node(7, true), false, 0),
        (7, silent_node(0), false, 0),
        (7, silent_node(59), false, 0),
        (7, silent_node(60), false, 1),
        (0, silent_node(9), false, 0),
        (0, silent_node(600), true, 0),
        (7, NodeState::Failed, true, 1),
    ] {
        let report = build_report(&StateHarness::new(), applied, &[reported_node(applied, true), other.clone()], None);
        assert_eq!((report.converged, report.problem_count), (converged, problems), "{applied} {other:?}");
    }
}

#[test]
fn a_report_explains_how_to_create_a_token_for_a_node_that_sends_no_status() {
    let report = build_report(&StateHarness::new(), 7, &[silent_node(60)], None);
    let detail = &report.problems[0].detail;
    assert!(detail.contains("acl.tokens.agent") && detail.ends_with("-node-identity=NODE:SITE`"), "{detail}");
}

#[test]
fn a_node_status_expires_20_seconds_after_the_last_status_request_ends() {
    let message = |instance, sequence, revision| NodeStatusMessage {
        instance,
        sequence,
        status: NodeStatus { revision, settled: true, ..NodeStatus::default() },
        ..NodeStatusMessage::default()
    };
    let mut statuses = NodeStatuses::default();
    assert_eq!(statuses.node_state("n1", instant_at_seconds(5)), silent_node(0));
    statuses.record_status_request_start("n1", message(1, 2, 8), instant_at_seconds(6));
    statuses.record_status_request_start("n1", message(1, 1, 7), instant_at_seconds(6));
    statuses.record_status_request_end("n1", instant_at_seconds(7));
    assert_eq!(statuses.node_state("n1", instant_at_seconds(500)), reported_node(8, true));
    statuses.record_status_request_end("n1", instant_at_seconds(500));
    assert_eq!(
        [519, 520].map(|now| statuses.node_state("n1", instant_at_seconds(now))),
        [reported_node(8, true), silent_node(20)]
    );
    statuses.record_status_request_start("n1", message(2, 1, 3), instant_at_seconds(530));
    assert_eq!(statuses.node_state("n1", instant_at_seconds(530)), reported_node(3, true));
}

#[test]
fn a_report_ignores_checks_in_maintenance_mode_and_lists_a_failed_node_once() {
    let mut trial = StateHarness::new();
    for (on, name, status) in [("n1", "till", Critical), ("n1", "scale", Warning), ("n1", "door", Critical)] {
        add_service_with_check(&mut trial, on, name, status);
    }
    add_check(&mut trial, "n1", &format!("{SERVICE_MAINTENANCE_PREFIX}door"), "door");
    for (on, id) in [("n2", NODE_MAINTENANCE_ID), ("n3", SERF_HEALTH)] {
        add_service_with_check(&mut trial, on, "till", Critical);
        add_check(&mut trial, on, id, "");
    }

    let report = build_report(&trial, 0, &[reported_node(0, true), NodeState::Failed, NodeState::Failed], None);

    let problems: Vec<_> = report.problems.iter().map(Problem::identity).collect();
    assert_eq!(problems, [(ProblemKind::Node, "n3", "", ""), (ProblemKind::Check, "n1", "till", "till")]);
    let services: Vec<_> = report.services.iter().map(|it| (&*it.name, it.passing, it.warning, it.critical)).collect();
    assert_eq!(services, [("till", 0, 0, 2), ("scale", 0, 1, 0), ("door", 0, 0, 0)]);
    assert_eq!((report.problem_count, report.checks_critical), (2, 3));
}

#[test]
fn a_truncated_report_keeps_its_counts_and_every_failure_cause() {
    let mut trial = StateHarness::new();
    (0..60).for_each(|number| add_service_with_check(&mut trial, &format!("a{number}"), "till", Critical));
    (0..200)
        .for_each(|number| add_service_with_check(&mut trial, "n1", &format!("a-long-service-name-{number}"), Passing));
    add_service_with_check(&mut trial, "z", "scale", Critical);
    let templates = (0..40).map(|number| Problem { kind: ProblemKind::Template, ..problem("", &number.to_string()) });
    let status = NodeStatus::new("n1", NodeApplyProgress::default(), templates.collect());

    let report = build_report(&trial, 0, &[NodeState::Reported(status)], None);

    assert!(encoded_size(&report) <= REPORT_BYTES_MAX);
    assert_eq!((report.problem_count, report.service_count), (101, 202));
    let causes: Vec<String> = report.problems.iter().take(3).map(|it| ProblemCause::of(it).to_string()).collect();
    assert_eq!(causes, ["service:till", "service:scale", "template:"]);
    assert_eq!(ReportDelta::between(&Report::default(), &report).apply(&Report::default()), Ok(report));
}

#[test]
fn problems_that_the_hub_policy_hides_are_still_counted_in_the_report() {
    let mut trial = StateHarness::new();
    ["till", "secret"].into_iter().for_each(|name| add_service_with_check(&mut trial, "n1", name, Critical));
    let template = Problem { kind: ProblemKind::Template, ..problem("", "password") };
    let nodes = [NodeState::Reported(NodeStatus::new("n1", NodeApplyProgress::default(), vec![template]))];
    let rules =
        parse(r#"node "n1" { policy = "read" } service "till" { policy = "read" }"#, RuleSyntax::Current).unwrap();

    let report = build_report(&trial, 0, &nodes, Some(&Permissions::new(rules, DefaultPolicy::Deny)));

    let text = format!("{report:?}");
    assert!(text.contains("till") && !text.contains("secret") && !text.contains("password"), "{text}");
    assert_eq!((report.problems.len(), report.problem_count), (2, 3));
}

#[test]
fn the_hub_sanitizes_or_rejects_invalid_reports() {
    let empty = Report::default();
    let receive = |report: &Report| ReportDelta::between(&empty, report).apply(&empty);
    let received = receive(&Report { problems: vec![problem("a\x1b[2Jb", "c\r\n\u{9b}\u{202e}d")], ..empty.clone() });
    let expected = Report { problems: vec![problem("a [2Jb", "c    d")], problem_count: 1, ..empty.clone() };
    assert_eq!(received, Ok(expected));
    for problems in [vec![problem("a", &"x".repeat(REPORT_BYTES_MAX))], vec![problem("", ""); 33]] {
        assert_eq!(receive(&Report { problems, ..empty.clone() }), Err(InvalidReport::TooLarge));
    }
    assert_eq!(
        ReportDelta::between(&converged_report(1, &[]), &converged_report(2, &[])).apply(&empty),
        Err(InvalidReport::Mismatch)
    );
}

#[test]
fn a_report_delta_does_not_repeat_unchanged_services() {
    assert!(encoded_size(&converged_report(1, &[])) > 700);
    assert!(encoded_size(&ReportDelta::between(&converged_report(1, &[]), &converged_report(2, &[]))) < 16);
    assert!(encoded_size(&ReportDelta::between(&converged_report(2, &[]), &converged_report(2, &["till"]))) < 64);
}

proptest! {
    #[test]
    fn the_hub_reconstructs_every_report_from_its_delta(history in prop::collection::vec(prop::collection::vec("[a-f]", 0..8), 1..8)) {
        let mut at_hub = Report::default();
        for failing in history {
            let next = converged_report(1, &failing.iter().map(String::as_str).collect::<Vec<_>>());
            at_hub = ReportDelta::between(&at_hub, &next).apply(&at_hub).unwrap();
            prop_assert_eq!(&at_hub, &next);
        }
    }
}

/// Calls `ReportPacer::decide` with `current(second)` for each of the `seconds`. Returns the seconds at which a report
/// was sent.
fn simulate_send_times(
    pacer: &mut ReportPacer,
    seconds: std::ops::Range<u64>,
    current: impl Fn(u64) -> Report,
) -> Vec<u64> {
    let is_sent = |second: &u64| match pacer.decide(instant_at_seconds(*second), current(*second)) {
        PacingDecision::Wait(due) => {
            assert!(due > instant_at_seconds(*second), "the sender would spin");
            false
        }
        step => step != PacingDecision::Idle,
    };
    seconds.filter(is_sent).collect()
}

fn flapping_report(second: u64, period: u64) -> Report {
    converged_report(1, if (second / period).is_multiple_of(2) { &[] } else { &["link"] })
}

#[test]
fn output_that_keeps_changing_backs_off_to_a_day_and_delays_nothing_else() {
    let report = |second: u64, cause: &str| {
        let output = if second < 3 { String::new() } else { second.to_string() };
        let problems = vec![problem("till", &output), problem("scale", cause)];
        Report { problems, problem_count: 2, ..Report::default() }
    };
    let mut pacer = ReportPacer::default();
    let times = simulate_send_times(&mut pacer, 0..1000, |second| report(second, "refused"));
    assert_eq!(times, [0, 10, 30, 90, 210, 450, 930]);
    assert_eq!(simulate_send_times(&mut pacer, 1000..1001, |second| report(second, "denied")), [1000]);
    assert_eq!(simulate_send_times(&mut pacer, 1001..1002, |_| Report::default()), [1001]);

    let is_sent = |hour: &u64| {
        matches!(pacer.decide(instant_at_seconds(hour * 3600), report(*hour, "denied")), PacingDecision::Send(_))
    };
    assert_eq!((3..30 * 24).filter(is_sent).filter(|hour| *hour >= 10 * 24).count(), 20);
}

#[test]
fn a_recovery_between_two_reports_ends_the_backoff_of_a_text() {
    let failing =
        |second: u64| Report { problems: vec![problem("link", &second.to_string())], ..flapping_report(1, 1) };
    let flapping = |second: u64| if second.is_multiple_of(2) { failing(second) } else { converged_report(1, &[]) };
    let mut pacer = ReportPacer::default();
    simulate_send_times(&mut pacer, 0..1000, failing);
    pacer.record_sent(instant_at_seconds(1000), failing(1000));
    assert!(simulate_send_times(&mut pacer, 1001..1002, flapping).is_empty());
    assert_eq!(simulate_send_times(&mut pacer, 1002..1020, failing), [1010]);

    let times = simulate_send_times(&mut pacer, 1020..7200, flapping);
    assert!(times.iter().filter(|second| **second >= 3600).count() <= 24, "{times:?}");
}

#[test]
fn the_last_text_of_a_problem_or_warning_is_sent_without_a_further_change() {
    let failing = |text| Report { problems: vec![problem("till", text)], ..converged_report(1, &["till"]) };
    let warning = |text| {
        let details =
            SiteReportDetails { warnings: vec![problem("till", text)], warning_count: 1, ..Default::default() };
        Report { details, ..converged_report(1, &[]) }
    };
    for report in [failing, warning] {
        let mut pacer = ReportPacer::default();
        let due = instant_at_seconds(30);
        pacer.record_sent(instant_at_seconds(0), report("refused"));
        assert_eq!(pacer.decide(instant_at_seconds(1), report("denied")), PacingDecision::Wait(due));
        let delta = ReportDelta::between(&report("refused"), &report("denied"));
        assert_eq!(pacer.decide(due, report("denied")), PacingDecision::Send(delta));
        assert_eq!(pacer.decide(due, report("denied")), PacingDecision::Idle);
    }
}

#[test]
fn a_flapping_check_is_reported_with_backoff_until_it_stabilizes() {
    for period in [1, 7, 30, 120] {
        let mut pacer = ReportPacer::default();
        let times = simulate_send_times(&mut pacer, 0..7200, |second| flapping_report(second, period));
        assert!(times[1..].windows(2).all(|pair| pair[1] - pair[0] >= 10), "{times:?}");
        let late = times.iter().filter(|second| **second >= 3600).count();
        assert!((6..=12).contains(&late), "{period}: {times:?}");
        assert!(
            simulate_send_times(&mut pacer, 7200..12_000, |_| converged_report(1, &[]))
                .iter()
                .all(|second| *second <= 7500)
        );
        assert_eq!(
            simulate_send_times(&mut pacer, 12_000..12_030, |second| flapping_report(second + 15, 15)),
            [12_000, 12_015]
        );
    }
}

#[test]
fn a_new_revision_or_problem_is_reported_promptly_despite_the_report_backoff() {
    let mut pacer = ReportPacer::default();
    simulate_send_times(&mut pacer, 0..3600, |second| flapping_report(second, 1));
    let current = |second| match second {
        ..3602 => Report { converged: false, ..converged_report(2, &[]) },
        3602..3604 => converged_report(2, &[]),
        3604 => converged_report(2, &["till"]),
        3605..3620 => converged_report(2, &["till", "scale"]),
        _ => {
            Report { rejected: Some(RejectedRevision { revision: 3, error: "no".into() }), ..converged_report(2, &[]) }
        }
    };
    assert_eq!(simulate_send_times(&mut pacer, 3600..3700, current), [3600, 3602, 3604, 3614, 3620]);
}

#[test]
fn reports_stay_infrequent_during_a_crash_loop_or_with_changing_check_ids() {
    let restarting = |second: u64| Report { converged: second.is_multiple_of(2), ..converged_report(1, &[]) };
    assert!(simulate_send_times(&mut ReportPacer::default(), 0..3600, restarting).len() < 30);
    assert!(
        simulate_send_times(&mut ReportPacer::default(), 0..3600, |second| converged_report(1, &[&second.to_string()]))
            .len()
            < 30
    );
}

fn store_reports_in_order(history: &[(u64, Report)]) -> Option<StoredReport> {
    history.iter().fold(None, |previous: Option<StoredReport>, (minute, report)| {
        Some(StoredReport::new(previous.as_ref(), Arc::new(report.clone()), 1, minute * 60_000))
    })
}

fn connection_held_by(server_name: &str) -> ConnectionDetails {
    ConnectionDetails {
        holder: server_name.to_owned(),
        server: Default::default(),
        instance: 0,
        address: ([192, 0, 2, 1], 1).into(),
        is_tcp: false,
        since_ms: 0,
        clock_skew_ms: 0,
        duplicate: None,
        fault: Box::default(),
    }
}

#[test]
fn a_duplicate_site_connection_is_closed_by_the_server_whose_name_sorts_last() {
    let [first, second] = ["hub-1", "hub-2"].map(connection_held_by);
    assert_eq!(
        [
            first.must_close_in_favor_of(&second),
            second.must_close_in_favor_of(&first),
            first.must_close_in_favor_of(&first)
        ],
        [false, true, false]
    );
}

#[test]
fn problems_are_grouped_by_cause_and_attributed_to_the_revision_that_introduced_them() {
    let presence = connection_held_by("");
    let site = |is_online: bool, history: &[(u64, Report)]| SiteOverview {
        connection: is_online.then(|| Arc::new(presence.clone())),
        report: store_reports_in_order(history),
        ..SiteOverview::default()
    };
    let broken = [
        (0, converged_report(41, &["door"])),
        (5, converged_report(42, &["door"])),
        (6, converged_report(42, &["door", "till"])),
    ];
    let later = [(0, converged_report(41, &[])), (5, converged_report(42, &[])), (30, converged_report(42, &["till"]))];
    let texts = |sites: &[SiteOverview]| group_by_cause(sites).iter().map(SitesWithSameCause::text).collect::<Vec<_>>();

    let mut sites = vec![site(true, &broken), site(true, &broken), site(false, &broken)];
    assert_eq!(texts(&sites), ["door is failing at 2 sites", "till is failing at 2 sites since revision 42"]);
    sites.push(site(true, &later));
    assert_eq!(texts(&sites)[0], "till is failing at 3 sites (2 since revision 42)");
}

#[test]
fn the_failure_summary_says_whether_sites_rejected_or_reverted_a_revision() {
    let site = |has_reverted: &bool| {
        let mut report = converged_report(41, &[]);
        report.rejected = Some(RejectedRevision { revision: 42, error: String::new() });
        report.details.reverted = has_reverted.then(|| RevertedRevision { revision: 42, reason: String::new() });
        let connection = Some(Arc::new(connection_held_by("")));
        SiteOverview { connection, report: store_reports_in_order(&[(0, report)]), ..SiteOverview::default() }
    };
    let text = |reverts: &[bool]| group_by_cause(&reverts.iter().map(site).collect::<Vec<_>>())[0].text();
    assert_eq!(text(&[false]), "revision 42 is rejected at 1 site");
    assert_eq!(text(&[true]), "revision 42 was reverted at 1 site");
    assert_eq!(text(&[true, false]), "revision 42 was rejected or reverted at 2 sites");
}

#[test]
fn the_hub_promptly_saves_a_change_of_revision_or_health_unless_the_site_flaps() {
    let at_hub =
        |applied, failing: &[&str]| store_reports_in_order(&[(0, converged_report(applied, failing))]).unwrap();
    let saved = |streak| SavedReport { stored: at_hub(1, &["till"]), written_ms: 0, was_online: true, streak };
    assert_eq!(saved(0).next_status_write_ms(&at_hub(1, &["scale"]), Some(1)), None);
    let minutes =
        [0, 2, 3, 4, 99].map(|streak| saved(streak).next_status_write_ms(&at_hub(1, &[]), Some(1)).unwrap() / 60_000);
    assert_eq!(minutes, [0, 0, 4, 8, 60]);
    let next = at_hub(2, &["till"]);
    assert_eq!([2, 1].map(|desired| saved(99).next_status_write_ms(&next, Some(desired))), [Some(0), Some(3_600_000)]);
    assert_eq!([2, 1].map(|desired| saved(99).next_write_streak(&next, Some(desired), 1)), [0, 100]);
}

#[test]
fn a_check_without_a_result_is_not_reported_while_its_node_is_applying_the_revision() {
    let mut trial = StateHarness::new();
    add_service_with_check(&mut trial, "n1", "till", Critical);
    add_check(&mut trial, "n1", "new", "");
    let [starting, settled] = [false, true].map(|settled| build_report(&trial, 7, &[reported_node(7, settled)], None));
    assert_eq!((starting.problem_count, settled.problem_count), (1, 2));
    assert!(starting.problems[0].detail.ends_with("x..."));
}

#[test]
fn a_report_is_written_to_raft_at_long_intervals_and_only_when_it_has_changed() {
    let old = [(0, converged_report(1, &[]))];
    let same = [(0, converged_report(1, &[])), (9, converged_report(1, &[]))];
    let changed =
        store_reports_in_order(&[(0, converged_report(1, &[])), (1, converged_report(1, &["till"]))]).unwrap();
    let expected = BTreeMap::from([((true, true), 60), ((true, false), 0), ((false, false), 10), ((false, true), 60)]);
    for ((was_online, is_online), minutes) in expected {
        let saved = SavedReport { stored: store_reports_in_order(&old).unwrap(), written_ms: 0, was_online, streak: 0 };
        assert_eq!(saved.next_periodic_write_ms(&store_reports_in_order(&same).unwrap(), is_online, 1), None);
        assert_eq!(saved.next_periodic_write_ms(&changed, is_online, 1), Some(minutes * 60_000));
    }
    let after_clock_step =
        store_reports_in_order(&[(9, converged_report(1, &[])), (0, converged_report(2, &[]))]).unwrap();
    assert!(after_clock_step.supersedes(&store_reports_in_order(&same).unwrap()));
}

#[test]
fn the_postcard_encoding_of_a_report_omits_the_details_field() {
    let old = converged_report(1, &["till"]);
    let new = Report { details: SiteReportDetails { can_revert: true, ..SiteReportDetails::default() }, ..old.clone() };
    let encoded = postcard::to_vec(&(&new, 7_u8)).unwrap();
    assert_eq!(encoded, postcard::to_vec(&(&old, 7_u8)).unwrap());
    assert_eq!(postcard::from_bytes::<(Report, u8)>(&encoded).unwrap(), (old, 7));
    assert_eq!(serde_json::from_str::<Report>(&serde_json::to_string(&new).unwrap()).unwrap(), new);
}

#[test]
fn the_details_field_of_a_report_is_sent_only_when_it_changes() {
    let first = Report {
        details: SiteReportDetails { can_revert: true, ..SiteReportDetails::default() },
        ..converged_report(1, &[])
    };
    let second = Report { applied: 2, ..first.clone() };
    for (old, new, has_trailer) in [(&Report::default(), &first, true), (&first, &second, false)] {
        let sent = ReportUpdate { request: 0, delta: ReportDelta::between(old, new) };
        assert_eq!(!sent.json_trailer().is_empty(), has_trailer);
        let received: ReportUpdate = postcard::from_bytes(&postcard::to_vec(&sent).unwrap()).unwrap();
        assert_eq!(received.with_decoded_details(&sent.json_trailer()).unwrap().delta.apply(old).as_ref(), Ok(new));
    }
}

#[test]
fn an_informational_notice_does_not_hide_a_later_error_of_the_same_template() {
    let template = |detail| vec![Problem { kind: ProblemKind::Template, ..problem("file", detail) }];
    let report = |detail| Report { problems: template(detail), problem_count: 1, ..converged_report(1, &[]) };
    let mut pacer = ReportPacer::default();
    pacer.record_sent(instant_at_seconds(0), report(FILE_RESTORED_NOTICE));
    let PacingDecision::Send(delta) = pacer.decide(instant_at_seconds(10), report("failed")) else {
        panic!("nothing is sent")
    };
    assert_eq!(delta.apply(&report(FILE_RESTORED_NOTICE)), Ok(report("failed")));
}

#[test]
fn a_check_whose_plugin_is_loading_is_neither_a_problem_nor_passing() {
    let mut trial = StateHarness::new();
    let output = agent_node_rules::health::text::PLUGIN_LOADING_OUTPUT.into();
    let check = Check { output, ..health_check("ups", "ups", Critical) };
    trial.register_successfully(registration(node("n1"), Some(service("ups", "ups")), vec![check]));
    let report = build_report(&trial, 1, &[reported_node(1, true)], None);
    assert_eq!((report.problem_count, report.services[0].passing), (0, 0));
}

#[test]
fn a_report_update_omits_the_site_limits_if_they_are_unchanged() {
    let limits =
        Some(Arc::new(ReportedLimits { commands: Some(["command".to_owned()].into()), ..ReportedLimits::default() }));
    let old = Report { details: SiteReportDetails { limits, ..SiteReportDetails::default() }, ..Report::default() };
    let new = Report { details: SiteReportDetails { can_revert: true, ..old.details.clone() }, ..old.clone() };
    let update = ReportUpdate { request: 0, delta: ReportDelta::between(&old, &new) };
    assert!(!String::from_utf8(update.json_trailer()).unwrap().contains("command"));
    assert_eq!(update.delta.apply(&old), Ok(new));
}
