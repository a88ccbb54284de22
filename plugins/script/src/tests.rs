//! Tests scripts that need no agent. The tests check each script's result, or the message and line number of its error.

use std::collections::BTreeSet;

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

#[track_caller]
fn assert_outputs(cases: &[(&str, &str)]) {
    for (source, output) in cases {
        assert_eq!(run(source), (Status::Passing, (*output).to_owned()), "{source}");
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
fn declared_settings_get_their_defaults_and_mistakes_are_found_by_validation_and_by_a_run() {
    let source =
        "// A freezer\nconst { limit } = settings({ url: null, limit: -18 })\nreturn passing(limit, config.limit)";
    for (mut config, expected) in [
        (json!({"url": "a"}), Ok("-18 -18")),
        (json!({"url": 1, "limit": 0}), Ok("0 0")),
        (json!({"url": "a", "limt": -17}), Err("config.limt is not a setting of the script")),
        (json!({"limit": -17}), Err("config.url is required")),
        (json!({"url": "a", "limit": "secret"}), Err("config.limit must be a number, but is a string")),
    ] {
        config["source"] = source.into();
        let problem = super::validate(serde_json::from_value(config.clone()).unwrap(), "").err();
        let (status, output) = run_with_config(config);
        match expected {
            Ok(text) => assert!(problem.is_none() && status == Status::Passing && output == text, "{output}"),
            Err(text) => {
                assert!(problem.unwrap().message.starts_with(text), "{text}");
                assert!(status == Status::Critical && output.starts_with(&format!("line 2: {text}")), "{output}");
            }
        }
    }
}

#[test]
fn a_script_can_use_the_name_settings_for_itself() {
    let config = json!({"source": "const settings = config; passing(settings.a)", "a": 1});
    assert!(super::validate(serde_json::from_value(config.clone()).unwrap(), "").is_ok());
    assert_eq!(run_with_config(config), (Status::Passing, "1".to_owned()));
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
        ("\nrequire('fs')", "line 2: ReferenceError: require is not defined"),
        ("function f() {\n  throw new Error('no')\n}\nf()", "line 2: no"),
        ("\r\n\r\nJSON.parse('<html>')", "line 3: SyntaxError"),
        ("\nfunction f() { f() }\nf()", "line 2: RangeError"),
        ("\npassing(JSON.parse(http.gett('a')))", "line 2: TypeError: http.gett is not a function"),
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

#[test]
fn the_validator_returns_the_line_of_a_syntax_error() {
    let validate =
        |config| super::validate(serde_json::from_value(config).expect("a config"), "").map_err(|it| it.line);
    assert_eq!(validate(json!({"source": "\nif ("})), Err(Some(2)));
    assert_eq!(validate(json!({"source": "for (;;); return"})), Ok(()));
    assert_eq!(validate(json!({"file": "/missing.js"})), Ok(()));
    assert_eq!(validate(json!({"file": "/a.js", "source": "1"})), Err(None));
}

#[test]
fn a_script_can_return_at_its_top_level() {
    assert_outputs(&[
        ("await 1; if (true) return passing('early'); critical() // end", "early"),
        ("#!/usr/bin/env node\npassing(this); return", "undefined"),
        ("export default 1; passing(typeof import.meta)", "object"),
    ]);
    assert_errors(&[
        ("if (false) return\n\nnull.a", "line 3: TypeError"),
        ("return\nlet = = 1\n", "line 2: SyntaxError"),
        ("return\nif (true) {", "line 2: SyntaxError"),
        ("undeclared = 1; return", "line 1: ReferenceError"),
        ("passing(); return false", "the script returned a value"),
    ]);
}

#[test]
fn a_script_can_use_the_names_of_globals_for_itself() {
    assert_outputs(&[
        ("const URL = 1, sleep = 2; let serial = 3; function fetch() {} passing(URL, sleep, serial)", "1 2 3"),
        ("var crypto = 1; const ping = 2; return passing(crypto, ping)", "1 2"),
        ("globalThis.URL = 1; URL++; passing(URL, Headers === Headers)", "2 true"),
    ]);
}

#[test]
fn timers_fire_in_order_after_their_delay() {
    assert_outputs(&[
        ("const t = performance.now(); sleep(3); await sleep(3); passing(performance.now() - t > 5)", "true"),
        (
            "const t = performance.now(); await new Promise(r => setTimeout(r, 6)); passing(performance.now() - t > 5)",
            "true",
        ),
        ("setTimeout(passing, 0, 'b'); setTimeout(passing, 0, 'c'); passing('a')", "a\nb\nc"),
        ("const late = setTimeout(critical, 1e6); setTimeout(() => passing(clearTimeout(late) ?? 'a'))", "a"),
    ]);
    assert_errors(&[
        ("passing()\nsetTimeout(() => null.a, 1)", "line 2: TypeError"),
        ("setTimeout(passing, 1e6)\nnull.a", "line 2: TypeError"),
        ("sleep(config.pause)", "line 1: sleep(): the pause must be a number"),
    ]);
}

#[test]
fn urls_and_their_queries_are_parsed_and_changed() {
    assert_outputs(&[
        (
            "const u = new URL('../%2F/a b?x=1', 'HTTP://H:80/q/r/'); passing(u.origin, u.pathname)",
            "http://h /q/%2F/a%20b",
        ),
        (
            "const u = new URL('http://h?a=1&b&a=3'); u.searchParams.set('a', '& ö'); passing(u.search)",
            "?a=%26+%C3%B6&b=",
        ),
        ("const u = new URL('http://h'), p = u.searchParams; u.search = 'a=b+c'; passing([...p])", r#"[["a","b c"]]"#),
        (
            "const p = new URLSearchParams({b: 1}); p.append('a', 2); p.sort(); passing(`${p}`, p.get('c'))",
            "a=2&b=1 null",
        ),
        ("passing(URL.canParse('/a'), new Headers([['A', 1], ['a', 2]]).get('A'))", "false 1, 2"),
    ]);
    assert_errors(&[
        ("\nnew URL('camera')", "line 2: URL(): the URL is invalid"),
        ("new URL('http://h').port = 70000", "line 1: the new port of the URL is invalid"),
        ("new URLSearchParams({key: config.key})", "line 1: TypeError: URLSearchParams: the value of key"),
    ]);
}

#[test]
fn invalid_text_is_an_error_unless_the_script_accepts_it() {
    assert_outputs(&[
        ("passing(new TextDecoder('latin1').decode(Uint8Array.of(1, 246).subarray(1)))", "ö"),
        ("passing(new TextDecoder().decode(new TextEncoder().encode('ö').buffer))", "ö"),
        ("passing(new TextDecoder('utf-8', {fatal: false}).decode([246]))", "\u{fffd}"),
    ]);
    assert_errors(&[("\nnew TextDecoder().decode([246])", "line 2: the text is not valid UTF-8")]);
}

#[test]
fn hashes_match_their_test_vectors() {
    let hmac = "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843";
    let subtle = "const key = await crypto.subtle.importKey('raw', 'Jefe', {name: 'HMAC', hash: 'SHA-256'});
        passing(new Uint8Array(await crypto.subtle.sign('HMAC', key, 'what do ya want for nothing?')).toHex())";
    assert_outputs(&[
        ("passing(crypto.createHash('md5').update('a').update([98, 99]).digest('base64'))", "kAFQmDzST7DWlj99KOF/cg=="),
        ("passing(new Uint8Array(await crypto.subtle.digest('SHA-1', 'abc'), 0, 4).toHex())", "a9993e36"),
        ("passing(crypto.createHash('sha384').update('abc').digest('hex').slice(0, 8))", "cb00753f"),
        ("passing(crypto.createHash('sha512').update('abc').digest('hex').slice(0, 8))", "ddaf35a1"),
        ("passing(crypto.createHmac('sha256', 'Jefe').update('what do ya want for nothing?').digest('hex'))", hmac),
        (subtle, hmac),
    ]);
    assert_errors(&[("crypto.createHmac('md5', config.key)", "line 1: createHmac(): the key must be")]);
}

#[test]
fn a_locale_and_its_format_options_fall_back_to_the_default() {
    assert_outputs(&[
        ("passing((1234).toLocaleString('de-DE'), (1.5).toLocaleString(['fr'], {useGrouping: false}))", "1234 1.5"),
        ("passing(new Date(9e8).toLocaleDateString('de', {timeZone: 'UTC', year: 'numeric'}).slice(-4))", "1970"),
        ("passing('ä'.toLocaleUpperCase('de'), 'a'.localeCompare('b', 'de', {numeric: false}))", "Ä -1"),
    ]);
}

#[test]
fn an_unsupported_option_is_an_error() {
    assert_errors(&[
        ("new Date().toLocaleString('de', {timeZone: 'CET'})", "line 1: toLocaleString(): the option timeZone"),
        ("'a'.localeCompare('b', undefined, {numeric: true})", "line 1: localeCompare(): the option numeric"),
        ("passing()\nfetch('http://a/', {agent: 1})", "line 2: fetch(): options.agent is unknown"),
        ("if (!fetch('http://a/', {agent: 1}).status) passing()", "line 1: TypeError: this value is a promise"),
        ("if (!/ALARM/.test(sleep(0))) passing()", "line 1: TypeError: this value is a promise"),
        ("await fetch('http://a/', {credentials: 'omit'})", "line 1: fetch(): options.credentials must be"),
        ("new TextDecoder().decode([], {stream: true})", "line 1: TypeError: TextDecoder: the option stream"),
        ("serial.open('/dev/a', {baudRate: 1})", "line 1: open(): options.baudRate is unknown"),
    ]);
    assert_outputs(&[(
        "for (const key in []) critical(key); passing([1].toLocaleString(), 'a'.localeCompare('b', 'en-US'))",
        "1 -1",
    )]);
}

#[test]
fn an_error_does_not_quote_a_misplaced_password() {
    for options in ["{auth: 'admin:hunter2'}", "{auth: {password: 'hunter2'}}", "{headers: 'Bearer hunter2'}"] {
        let (_, output) = run(&format!("http.get('http://a/', {options})"));
        assert!(output.contains("must be") && !output.contains("hunter2"), "{output}");
    }
}

#[test]
fn the_types_for_editors_declare_exactly_the_functions_that_a_script_has() {
    let mut declared = BTreeSet::new();
    let mut object = None;
    for line in include_str!("../../../sdk/templates/script/lictor.d.ts").lines() {
        let name = |text: &'static str| text.trim_start().split(['(', '<', ':']).next().unwrap();
        if let Some(rest) = line.strip_prefix("declare function ").or(line.strip_prefix("declare const ")) {
            declared.insert(name(rest).to_owned());
            object = line.ends_with('{').then(|| name(rest));
        } else if line == "};" {
            object = None;
        } else if let Some(object) = object.filter(|_| !line.contains("/**")) {
            declared.insert(format!("{object}.{}", name(line)));
        }
    }

    // Unlike the interpreter's own names and the classes of browsers, those of the plugin are enumerable.
    let (_, output) = run(
        "const inBrowsers = ['console', 'fetch', 'performance', 'setTimeout', 'clearTimeout'];
         const names = Object.keys(globalThis).filter(name => !inBrowsers.includes(name));
         passing(names.flatMap(name => [name, ...Object.keys(globalThis[name]).map(key => `${name}.${key}`)]).join(' '))",
    );
    assert_eq!(declared, output.split(' ').map(str::to_owned).collect());
}
