//! Tests of the sources `site-warnings` and `missing-nodes`.

use agent_monitor_rules::node_status::problem::{Problem, ProblemKind};

use super::*;
use crate::report::ServiceHealth;

fn check(name: &str) -> Problem {
    Problem {
        kind: ProblemKind::Check,
        node: "box".into(),
        service: String::new(),
        name: name.into(),
        detail: "text".into(),
    }
}

fn hub_with_source(name: &str) -> NotifierHarness {
    let mut world = NotifierHarness::with_default_settings();
    world.settings.sources = AlertSources::parse(&[name.to_owned()], None).unwrap();
    world.elect_leader_with_sites(0, |_| SiteCondition::Healthy);
    world
}

fn titles_after(world: &mut NotifierHarness, count: usize, change: impl Fn(usize, &mut Report)) -> Vec<String> {
    let mut sites = site_states(count, |_| SiteCondition::Healthy);
    for (number, site) in sites.iter_mut().enumerate() {
        change(number, Arc::make_mut(&mut site.report.as_mut().unwrap().report));
    }
    world.notifier.source_mut().set_sites(sites);
    world.run_until_idle();
    world.wait(3600);
    world.take_message_titles()
}

#[test]
fn a_warning_ends_only_when_its_check_is_seen_to_pass() {
    let mut world = hub_with_source("site-warnings");
    let titles = titles_after(&mut world, 1, |_, report| report.details.warnings.push(check("ups")));
    assert_eq!(titles, ["WARNING: site s0: check ups has a warning on node box"]);
    world.set_sites_and_wait(1, |_| SiteCondition::Offline, 3600);
    for problem in [check("ups"), Problem { kind: ProblemKind::Node, ..check("") }] {
        assert_eq!(titles_after(&mut world, 1, |_, report| report.problems.push(problem.clone())), [""; 0]);
    }
    assert_eq!(titles_after(&mut world, 1, |_, _| ()), ["RESOLVED: site s0: check ups has a warning on node box"]);
}

#[test]
fn a_common_warning_shares_an_alert_and_does_not_hide_a_rare_one() {
    let mut world = hub_with_source("site-warnings");
    let titles = titles_after(&mut world, 500, |_, report| report.details.warnings.push(check("paper")));
    assert!(titles.len() == 21 && titles.concat().contains("480 sites are also affected"), "{titles:?}");
    let titles = titles_after(&mut world, 500, |number, report| {
        report.details.warnings.push(check(if number == 499 { "ups" } else { "paper" }))
    });
    assert_eq!(titles, ["WARNING: site s499: check ups has a warning on node box"]);
}

#[test]
fn warnings_and_missing_nodes_raise_alerts_only_if_selected() {
    let at_night = |_, report: &mut Report| {
        (report.details.has_absent_nodes, report.details.departed_nodes) = (true, vec!["till-1".into()]);
        (report.details.warning_count, report.details.warnings) = (1, vec![check("ups")]);
    };
    assert_eq!(titles_after(&mut NotifierHarness::for_hub_with_sites(1), 1, at_night), [""; 0]);
    assert_eq!(
        titles_after(&mut hub_with_source("missing-nodes"), 1, at_night),
        ["WARNING: site s0: nodes are missing"]
    );
}

#[test]
fn the_hub_accepts_a_report_with_many_long_warnings() {
    let mut report = Report::default();
    report.details.warnings = vec![Problem { detail: "\"".repeat(999), ..check(&"\\".repeat(999)) }; 99];
    assert!(report.with_revert_status(None, None).sanitized().unwrap().details.warnings.len() > 3);
}

#[test]
fn warnings_that_a_report_only_counts_share_an_alert() {
    let beyond_limit: fn(usize, &mut Report) = |_, report| report.details.warning_count = 1;
    let of_old_site: fn(usize, &mut Report) =
        |_, report| report.services.push(ServiceHealth { name: "till".into(), passing: 0, warning: 1, critical: 0 });
    let title = "site s0: checks that the report does not list have warnings";
    for change in [beyond_limit, of_old_site] {
        let mut world = hub_with_source("site-warnings");
        assert_eq!(titles_after(&mut world, 1, change), [format!("WARNING: {title}")]);
        assert_eq!(titles_after(&mut world, 1, |_, _| ()), [format!("RESOLVED: {title}")]);
    }
}
