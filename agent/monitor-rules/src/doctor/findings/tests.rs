//! Tests of how findings begin and end.

use super::*;

fn problem(message: &str) -> Problem {
    let [check, message, remedy] = ["dns", message, "Repair it."].map(str::to_owned);
    Problem { check, severity: Severity::Warning, message, remedy, identity: Default::default() }
}

/// Evaluates as the agent does. Returns the second of each change, and the number of saves.
fn run(tracker: &mut FindingTracker, seconds: u64, is_present: impl Fn(u64) -> bool) -> (Vec<(u64, bool)>, usize) {
    let mut second = 0;
    let mut changes = Vec::new();
    let mut saves = 0;
    while second < seconds {
        let now = Instant::START + Duration::from_secs(second);
        let text = format!("{second} failures");
        let found = tracker.update(now, second * 1000, Vec::from_iter(is_present(second).then(|| problem(&text))));
        changes.extend(found.iter().map(|change| (second, matches!(change, FindingChange::Began(_)))));
        if tracker.is_save_due(now) {
            saves += 1;
            tracker.record_save();
        }
        second += tracker.interval().as_secs();
    }
    (changes, saves)
}

#[test]
fn a_lasting_problem_begins_once_and_ends_once() {
    let mut tracker = FindingTracker::default();
    assert_eq!(run(&mut tracker, 900, |second| (60..600).contains(&second)), (vec![(120, true), (615, false)], 2));
    let FindingList { current, ended, .. } = tracker.list();
    assert_eq!((current.len(), ended[0].since_ms, ended[0].ended_ms), (0, 60_000, Some(600_000)));
}

#[test]
fn short_problems_and_permanent_ones_cause_no_write() {
    assert_eq!(run(&mut FindingTracker::default(), 3600, |second| second % 120 < 55), (vec![], 0));
    let mut tracker = FindingTracker::default();
    assert_eq!(run(&mut tracker, 3000, |_| true), (vec![(60, true)], 0));
    assert_eq!(tracker.reported()[0].problem.message, "60 failures");
    assert!(tracker.has_unsaved_change());
}

#[test]
fn a_flapping_problem_causes_few_log_lines_and_writes() {
    for period in [300, 1_500, 9_000] {
        let mut tracker = FindingTracker::default();
        let (changes, saves) = run(&mut tracker, 86_400, |second| second % period < period / 2);
        assert!((2..=20).contains(&changes.len()) && saves <= 20, "{period}: {changes:?} {saves}");
        assert_eq!(tracker.list().current.len() + tracker.list().ended.len(), 1);
    }
}

#[test]
fn after_a_restart_a_finding_continues_or_ends() {
    let mut tracker = FindingTracker::default();
    run(&mut tracker, 300, |second| second >= 60);
    let saved = serde_json::to_vec(&tracker.saved()).unwrap();
    for is_present in [true, false] {
        let mut tracker = FindingTracker::resume(serde_json::from_slice(&saved).unwrap());
        assert!(!tracker.list().is_evaluated);
        assert_eq!(run(&mut tracker, 300, |_| is_present), (vec![(0, is_present)], usize::from(!is_present)));
        let FindingList { current, ended, .. } = tracker.list();
        assert_eq!(if is_present { current } else { ended }[0].since_ms, 60_000);
    }
}

/// Evaluates for `seconds` while `names` have failed. Returns the messages of the findings that begin (+) or end (-).
fn fail(tracker: &mut FindingTracker, seconds: std::ops::Range<u64>, names: &[&str]) -> Vec<String> {
    let listed: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut failed = problem(&format!("Failed: {}.", listed.join(", ")));
    failed.identity.kind = Some(crate::doctor::FindingKind::FailedMembers);
    failed.identity.listed = listed;
    let evaluate =
        |second| tracker.update(Instant::START + Duration::from_secs(second), second * 1000, vec![failed.clone()]);
    let describe = |change| match change {
        FindingChange::Began(problem) => format!("+{}", problem.message),
        FindingChange::Ended(problem) => format!("-{}", problem.message),
    };
    seconds.step_by(15).flat_map(evaluate).map(describe).collect()
}

#[test]
fn an_open_finding_hides_no_further_subject() {
    let mut tracker = FindingTracker::default();
    assert_eq!(fail(&mut tracker, 0..120, &["x1", "x2"]), ["+Failed: x1, x2."]);
    assert_eq!(fail(&mut tracker, 120..150, &["x1", "x2", "x3"]), [""; 0]);
    assert_eq!(fail(&mut tracker, 150..300, &["x1", "x2", "x4"]), ["+Failed: x4."]);
    assert_eq!(tracker.reported().len(), 2);
    assert_eq!(fail(&mut tracker, 300..420, &["x2"]), ["-Failed: x4."]);
    assert_eq!(tracker.list().current[0].problem.message, "Failed: x2.");
}

#[test]
fn one_list_has_few_findings_and_still_logs_each_new_subject() {
    let mut tracker = FindingTracker::default();
    let names = ["x0", "x1", "x2", "x3", "x4", "x5"];
    for count in 1..=names.len() {
        let start = 120 * count as u64;
        assert!(fail(&mut tracker, start..start + 120, &names[..count]).concat().contains(names[count - 1]));
    }
    assert_eq!(tracker.list().current.len(), FINDINGS_PER_LIST_MAX);
}

#[test]
fn a_finding_with_a_list_continues_after_a_restart() {
    let mut tracker = FindingTracker::default();
    fail(&mut tracker, 0..120, &["x2", "x1"]);
    let saved = serde_json::to_vec(&tracker.saved()).unwrap();
    let mut tracker = FindingTracker::resume(serde_json::from_slice(&saved).unwrap());
    assert_eq!(fail(&mut tracker, 120..300, &["x2"]), ["+Failed: x2."]);
    assert_eq!(tracker.list().current[0].since_ms, 0);
}
