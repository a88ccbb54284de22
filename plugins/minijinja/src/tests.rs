//! Errors, validation and the default dialect. `plugins_renderers` in `tests/real` compares with Jinja2 and Ansible.

use lictor_plugin::Problem;
use minijinja::context;

use crate::config::Config;
use crate::template;

const VARS: &str = r#""vars": {"secret": "hunter2", "pin": 4711, "node": "own", "rules": {"office": 1, "all": 2}}"#;

fn config(settings: &str) -> Config {
    serde_json::from_str(&format!("{{{settings}{VARS}}}")).expect("a valid config")
}

fn describe(problem: Problem) -> String {
    format!("{}: {}", problem.line.expect("a line"), problem.message)
}

fn render(settings: &str, template: &str) -> String {
    template::render(config(settings), template, context! { node => "till" }).unwrap_or_else(describe)
}

#[test]
fn the_default_dialect_keeps_its_whitespace_and_variables() {
    let template = "  {% if pin %}\n{{ node }} {{ none }}\r\n{% endif %}.\n";
    assert_eq!(render("", template), "till None\r\n.\n");
    assert_eq!(render(r#""trim_blocks": false, "lstrip_blocks": false,"#, template), "  \ntill None\r\n.\n");
    assert_eq!(render(r#""dialect": "jinja2","#, template), "  \nown None\n.");
    assert_eq!(render(r#""dialect": "ansible","#, template), "  own \n.\n");
    assert_eq!(render("", r"{{ [1] | tojson(true) }} {{ 'C:\apps' }}"), "[\n  1\n] C:\\apps");
}

#[test]
fn maps_keep_the_order_of_the_config() {
    assert_eq!(render("", "{{ rules | join(' ') }}"), "office all");
}

#[test]
fn an_undefined_value_is_an_error_that_names_it() {
    let filters = ["tojson", "to_yaml", "bool", "title", "length", "e", "int", "ternary(1, 2)", "mandatory"];
    let others = ["gone", "gone.a['b']", "rules.gone", "1 if gone", "gone ~ 1", "[gone] | join", "'%s' | format(gone)"];
    for expression in filters.map(|filter| format!("gone | {filter}")).into_iter().chain(others.map(String::from)) {
        let error = render("", &format!("\n{{{{ {expression} }}}}"));
        assert!(error.starts_with("2: ") && error.contains("gone` is undefined"), "{expression}: {error}");
    }
}

#[test]
fn only_the_default_dialect_accepts_missing_entries_and_any_boolean() {
    for (template, expected) in [
        ("{{ secret | bool }} {{ pin | bool }} {{ [0] | bool }} {{ 'Off ' | bool }}", "True True True False"),
        ("{{ rules.gone | tojson }} {{ {'a': [rules[secret], 1 if false]} | tojson }}", r#"null {"a": [null, null]}"#),
        ("{{ [rules, {}] | map(attribute='all') | join(',') }}", "2,"),
        ("<{{ rules.gone | join }}{{ rules['gone'] | e }}{{ '%s' | format(rules.gone) }}>", "<>"),
        ("{% set own = rules.gone %}{{ own | tojson }} {{ gone | default(pin | tojson) }}", "null 4711"),
        ("{{ none > pin }} {{ pin >= none }}", "False True"),
    ] {
        assert_eq!(render("", template), expected);
        assert_ne!(render(r#""dialect": "jinja2","#, template), expected);
    }
}

#[test]
fn errors_name_the_line_and_no_value() {
    for (template, part) in [
        ("{{ pin / 0 }}", "division by zero"),
        ("{{ pin ** pin }}", "out of range"),
        ("{{ pin + secret }}", "unsupported types"),
        ("{{ secret > pin }}", "cannot compare"),
        ("{{ secret % 2 }}", "placeholder"),
        ("{{ secret | int }}", "not a number"),
        ("{{ rules[secret] }}", "undefined"),
        ("{{ [secret, gone] }}", "undefined"),
        ("{{ rules | map(secret) }}", "unknown"),
        ("{{ rules | select(secret) }}", "unknown"),
        ("{{ rules | unique(**{secret: 1}) }}", "argument"),
        ("{{ ('{' ~ secret ~ '}').format() }}", "format string"),
        ("{{ gone | mandatory('for ' ~ secret) }}", "(hidden)"),
        ("{{ gone | mandatory('set it') }}", "set it"),
        ("{{ secret | from_json }}", "invalid JSON"),
        ("{{ ('*' ~ secret) | from_yaml }}", "not valid YAML"),
        ("{{ ('[' * 200) | from_yaml }}", "levels"),
        ("{{ secret | b64decode }}", "Base64"),
        ("{{ secret | indent(pin * pin) }}", "at most"),
        ("{{ secret | to_json(other=pin) }}", "unsupported arguments"),
        ("{{ 'a' is match('(?=' ~ secret ~ ')') }}", "look-around"),
        (r"{{ 'ë' is match('\w') }}", "only ASCII"),
        ("{{ '😀' | to_yaml }}", "use to_json"),
        ("{% include secret %}", "file (hidden) is not declared"),
        ("{% extends secret %}", "not supported"),
        ("{% set a = [secret] %}{% do a.append(a) %}{{ a }}", "levels"),
        ("{% block a %}{{ gone }}{% endblock %}", "gone"),
        ("{% if %}", "syntax error"),
    ] {
        let error = render("", &format!("\n{template}"));
        assert!(error.starts_with("2: ") && error.contains(part), "{template}: {error}");
        assert!(!error.contains("hunter2") && !error.contains("4711"), "{template}: {error}");
    }
}

#[test]
fn syntax_that_jinja2_reads_differently_is_an_error() {
    for template in ["{% with a=1, b=a %}{% endwith %}", "{% macro m(a, b=a) %}{% endmacro %}", r"{{ '\N{DASH}' }}"] {
        assert!(render(r#""dialect": "jinja2","#, template).starts_with("1: "), "{template}");
    }
}

#[test]
fn validation_reports_only_certain_mistakes() {
    for (template, expected) in [
        ("\n{% endfor %}", Some("2: syntax error: unknown statement endfor")),
        ("{% if a %}{% endif %}\n{% for a in b %}{{ a | uper }}{% endfor %}", Some("2: filter uper is unknown")),
        ("#jinja2: trim_blocks: True\n{% if a is od %}{% endif %}", Some("2: test od is unknown")),
        ("#jinja2: autoescape: True\n", Some("1: invalid #jinja2 header: autoescape is not supported")),
        ("{% if a %}{{ a | ipaddr }}{% else %}{{ a | ipaddr }}{% endif %}", None),
        ("{{ gone | ansible.builtin.to_json }} {{ key('a') }} {{ ${label.tills} + 1 }}", None),
    ] {
        assert_eq!(template::validate(config(""), template).err().map(describe).as_deref(), expected, "{template}");
    }
}

#[test]
fn declared_files_can_be_included_and_imported() {
    let files = r#""files": {"row": "{{ '%03d' % n }};", "lib": "{% macro m() %}{{ pin }}{% endmacro %}"},"#;
    assert_eq!(render(files, "{% for n in [1, 2] %}{% include 'row' %}{% endfor %}"), "001;002;");
    assert_eq!(render(files, "{% from 'lib' import m with context %}{{ m() }}"), "4711");
    assert!(template::validate(config(files), "{% include 'row' %}").is_ok());
    assert!(template::validate(config(""), "{% include 'row' %}").is_err());
}

#[test]
fn an_error_in_a_file_names_the_file_and_its_line() {
    for (text, expected) in [
        ("\n{{ 1 / 0 }}", "file a, line 2: division by zero"),
        ("\n{% if %}", "file a, line 2: syntax error"),
        ("{{ pin }}", "file a, line 1: `a variable in a file without context` is undefined"),
        ("{% include 'b' %}", "file a, line 1: file b is not declared"),
        ("{% include 'a' %}", "file a, line 1: files include or import each other more than 16 levels deep"),
        ("{% block b %}{% endblock %}", "file a: extends, and blocks in other files, are not supported"),
    ] {
        let config = config(&format!(r#""files": {{"a": {text:?}}},"#));
        let problem = template::render(config, "{% import 'a' as a %}", context! {}).expect_err(text);
        assert!(problem.line.is_none() && problem.message.starts_with(expected), "{}", problem.message);
    }
}
