//! Tests the log buffer, the crash file and the size limit of a node's diagnostics.

use std::time::Duration;

use agent_core::Instant;

use super::crashes::{BYTES_PER_CRASH_RECORD, CRASH_FILE_BYTES, CrashFileEntry, CrashHistory, HostTimestamp};
use super::recent_log::{BUFFER_BYTES_MAX, LineOrigin, RecentLog};
use super::*;

fn at(seconds: u64) -> Instant {
    Instant::from_start(Duration::from_secs(seconds))
}

fn timestamp_at_uptime(boot: &str, uptime_seconds: u64) -> HostTimestamp {
    HostTimestamp { boot: boot.to_owned(), uptime_ms: uptime_seconds * 1000, wall_ms: 0 }
}

/// Simulates a crash of a process, and returns the resulting crash file. The host's boot ID is `a`.
fn file_after_crash(history: &CrashHistory, failure: &str, lines: Vec<String>) -> Vec<u8> {
    [
        CrashFileEntry::for_running_process(timestamp_at_uptime("a", 0), "1.2.3", failure, lines).encode(),
        history.encode(),
    ]
    .concat()
}

fn reasons(history: &CrashHistory) -> Vec<(String, u32)> {
    let crashes = history.crashes_no_older_than(u64::MAX, &HostTimestamp::default());
    crashes.into_iter().map(|crash| (crash.reason, crash.omitted)).collect()
}

#[test]
fn recent_log_lines_are_truncated_and_stripped_of_control_characters() {
    let mut log = RecentLog::default();
    log.push(LineOrigin::Statement(1), "old\n", at(0));
    log.push(LineOrigin::Statement(1), "a\x1b[2J\nb\n", at(50));
    log.push(LineOrigin::Verbose, &"€".repeat(5000), at(60));
    assert_eq!(log.lines_no_older_than(10_000, at(60)), (vec!["a [2J b".to_owned(), "€".repeat(341)], false));
    assert_eq!(log.last_lines(5), ["old", "a [2J b"]);
}

#[test]
fn a_flood_from_one_log_statement_does_not_evict_the_lines_of_others() {
    for (flood, saves_max) in [(LineOrigin::Statement(2), 110), (LineOrigin::Verbose, 0)] {
        let mut log = RecentLog::default();
        log.push(LineOrigin::Statement(1), "rare", at(0));
        let saves = (0..17_280_u64).filter(|turn| log.push(flood, &format!("warning {turn}"), at(turn * 5))).count();
        assert!(saves <= saves_max, "{saves} writes in a day");
        assert!(log.push(LineOrigin::Statement(1), "rare again", at(86_400)));
        let (lines, is_truncated) = log.lines_no_older_than(u64::MAX, at(86_400));
        assert!(is_truncated && lines.concat().len() < BUFFER_BYTES_MAX);
        assert_eq!([&lines[0], &lines[lines.len() - 2]], ["rare", "warning 17279"]);
        assert!(!log.lines_no_older_than(60_000, at(86_400)).1);
    }
}

#[test]
fn the_newest_log_lines_of_a_killed_process_are_recovered() {
    let lines: Vec<String> = (0..2000).map(|number| format!("line {number}")).collect();
    let file = file_after_crash(&CrashHistory::default(), "", lines.clone());
    assert_eq!(file.len(), CRASH_FILE_BYTES);
    let history = CrashHistory::recover(&file, &timestamp_at_uptime("a", 100));
    let [crash] = &history.crashes_no_older_than(60_000, &timestamp_at_uptime("a", 160))[..] else {
        panic!("{history:?}")
    };
    assert_eq!((crash.age_ms, crash.version.as_str()), (60_000, "1.2.3"));
    assert!(crash.reason.contains("was killed") && crash.lines.len() > 500 && lines.ends_with(&crash.lines));
    assert_eq!(history.crashes_no_older_than(60_000, &timestamp_at_uptime("a", 161)), []);
    assert_eq!(
        history.crashes_no_older_than(60_000, &timestamp_at_uptime("b", 61)),
        [],
        "the clock of a later boot is in 1970"
    );
}

#[test]
fn a_power_cut_is_detected_even_if_the_crash_file_is_damaged() {
    let mut file = file_after_crash(&CrashHistory::default(), "", vec!["first".to_owned(), "last".to_owned()]);
    for damaged_bytes in [0, 20] {
        file[..damaged_bytes].fill(0);
        let now = timestamp_at_uptime("b", 1);
        let crashes = CrashHistory::recover(&file[..BYTES_PER_CRASH_RECORD - 7], &now).crashes_no_older_than(0, &now);
        assert!(crashes[0].reason.contains("did not stop in an orderly way"), "{crashes:?}");
        assert_eq!(crashes[0].lines, ["first", "last"]);
    }
    assert_eq!(CrashHistory::recover(&[0; CRASH_FILE_BYTES], &timestamp_at_uptime("a", 1)), CrashHistory::default());
}

#[test]
fn the_first_crash_reason_is_retained_during_a_crash_loop() {
    let mut history = CrashHistory::default();
    let mut crash = |failure: &str, seconds| {
        history =
            CrashHistory::recover(&file_after_crash(&history, failure, Vec::new()), &timestamp_at_uptime("a", seconds));
        reasons(&history)
    };
    for seconds in 0..5 {
        crash("old", seconds);
    }
    crash("first", 10_000);
    for seconds in 10_001..10_100 {
        crash("later", seconds);
    }
    let expected = [("old", 2), ("first", 0), ("latest", 99)].map(|(reason, omitted)| (reason.to_owned(), omitted));
    assert_eq!(crash("latest", 10_100), expected);
}

#[test]
fn a_supervisor_explains_how_the_previous_process_ended() {
    let now = timestamp_at_uptime("a", 1);
    let killed = |failure| file_after_crash(&CrashHistory::default(), failure, Vec::new());
    for (file, expected) in [
        (Vec::new(), "the agent was killed by signal 6"),
        (killed(""), "the agent was killed by signal 6"),
        (killed("the agent panicked"), "the agent panicked; the process was killed by signal 6"),
    ] {
        let mut history = CrashHistory::recover(&file, &now);
        history.record_previous_exit("was killed by signal 6", &now);
        assert_eq!(reasons(&history), [(expected.to_owned(), 0)]);
    }
}

#[test]
fn truncated_diagnostics_retain_the_crashes_and_the_newest_log_lines() {
    let lines: Vec<String> = (0..1000).map(|number| format!("\"line\" {number}")).collect();
    let crashes = vec![Crash { lines: lines[..10].to_vec(), ..Crash::default() }];
    let mut node = NodeDiagnostics { lines: lines.clone(), crashes: crashes.clone(), ..NodeDiagnostics::default() };
    node.shrink_to(RESPONSE_BYTES_MAX);
    assert!(!node.truncated);
    node.shrink_to(8192);
    assert!(node.truncated && encode(&node).len() <= 8192 && node.lines.len() > 100 && lines.ends_with(&node.lines));
    assert_eq!(node.crashes, crashes);
}
