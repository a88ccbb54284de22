//! Tests scripts that need no agent. The tests check each script's result, or the message and line number of its error.

use lictor_plugin::Status;
use serde_json::json;

/// Runs the plugin as the agent does, and returns the status and output.
fn run_with_config(config: serde_json::Value) -> (Status, String) {
    match super::run(serde_json::from_value(config).expect("a config")) {
        Ok(outcome) => (outcome.status, outcome.output),
        Err(error) => (Status::Critical, error.to_string()),
    }
}

fn run(source: &str) -> (Status, String) {
    run_with_config(json!({"source": source}))
}

#[track_caller]
fn assert_errors(cases: &[(&str, &str)]) {
    for (source, start) in cases {
        let (status, output) = run(source);
        assert!(status == Status::Critical && output.starts_with(start), "{source}: {status:?}: {output}");
    }
}

#[test]
fn the_worst_status_decides_the_result_and_its_message_is_listed_first() {
    let expected = (Status::Warning, "low 3 {\"a\":[1]}\nfine".to_owned());
    assert_eq!(run("passing('fine'); warning('low', 3, {a: [1]})"), expected);
}

#[test]
fn a_script_reads_its_own_settings_from_config() {
    let config = json!({"source": "passing(config)", "limit": 5});
    assert_eq!(run_with_config(config), (Status::Passing, r#"{"limit":5}"#.to_owned()));
}

#[test]
fn the_measure_function_compares_a_numeric_string_with_the_thresholds() {
    let source = "measure('volts', ' 198.5 ', {warning_below: '207', critical_below: 180}, {phase: 1})";
    assert_eq!(run(source), (Status::Warning, "volts phase=1 is 198.5, below 207".to_owned()));
}

#[test]
fn an_error_includes_its_line_number() {
    assert_errors(&[
        ("passing()\nlet = = 1", "line 2: SyntaxError"),
        ("const a = {}\n\npassing(a.b.c)", "line 3: TypeError"),
        ("\nfetch('http://a/')", "line 2: ReferenceError: fetch is not defined"),
        ("function f() {\n  throw new Error('no')\n}\nf()", "line 2: no"),
        ("\r\n\r\nJSON.parse('<html>')", "line 3: SyntaxError"),
        ("\nfunction f() { f() }\nf()", "line 2: RangeError"),
        ("await 1\nnull.a", "line 2: TypeError"),
    ]);
}

#[test]
fn a_missing_or_invalid_function_argument_is_an_error() {
    assert_errors(&[
        ("\nmeasure('a', {}.a)", "line 2: measure(): a must be a number, but is undefined"),
        ("gauge('a', null)", "line 1: gauge(): a must be a number, but is null"),
        ("gauge('a', '')", "line 1: gauge(): a must be a number, but is \"\""),
        ("gauge('a', 1 / 0)", "line 1: gauge(): a must be a number, but is Infinity"),
        ("gauge('batteryLevel', 1)", "line 1: \"batteryLevel\" cannot name a metric or label"),
        ("counter('a', -1)", "line 1: counter(): a must be zero or more, but is -1"),
        ("measure('a', 1, {warn_above: 0})", "line 1: measure(): thresholds.warn_above is unknown"),
        ("measure('a', 1, {warning_above: config.x})", "line 1: measure(): thresholds.warning_above must be a number"),
        ("http.get(config.url)", "line 1: get(): the URL must be a string, but is undefined"),
    ]);
}

#[test]
fn the_check_is_critical_if_the_script_does_not_finish_with_a_status() {
    assert_errors(&[
        ("function check() { passing() }", "the script reported no status"),
        ("passing(); await new Promise(() => {})", "the script awaits a promise that is never resolved"),
        ("async function main() {\n  passing(); await 1; null.a\n}\nmain()", "line 2: TypeError"),
        ("passing(); Promise.reject()", "the script threw undefined"),
    ]);
}

#[test]
fn a_caught_error_does_not_fail_the_check() {
    let source = "try { await (async () => gauge('a'))() } catch { passing('caught') }";
    assert_eq!(run(source), (Status::Passing, "caught".to_owned()));
}

#[test]
fn a_script_can_report_a_warning_from_inside_a_tojson_method() {
    let source = "passing({toJSON() { warning('inner'); return 1 }})";
    assert_eq!(run(source), (Status::Warning, "inner\n1".to_owned()));
}

#[test]
fn the_syntax_check_does_not_run_the_script() {
    let check = |source: &str| run_with_config(json!({"source": source, "syntax_only": true}));
    assert_eq!(check("throw new Error('ran')").0, Status::Passing);
    assert!(check("\nif (").1.starts_with("line 2: SyntaxError"));
    assert_eq!(check("import fs from 'fs'").0, Status::Critical);
}
