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
fn a_value_that_ansible_would_evaluate_is_not_printed() {
    let render = |dialect: &str, text| {
        let config = serde_json::json!({"dialect": dialect, "vars": {"a": 1, "b": [{"c": "{{ a }}/log"}]}});
        let config = serde_json::from_value(config).expect("a valid config");
        template::render(config, text, context! {}).unwrap_or_else(describe)
    };
    assert!(render("ansible", "\n{{ b[0].c }}").starts_with("2: a variable contains an expression"));
    assert_eq!(render("ansible", "{{ a }} {{ '{{' }}"), "1 {{");
    assert_eq!(render("jinja2", "{{ b[0].c }}"), "{{ a }}/log");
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
        ("{% include secret %}", "not supported"),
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
