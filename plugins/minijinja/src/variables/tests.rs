//! Errors, limits and untrusted data. `tests/real/jinja/ansible.txt` compares the results with Ansible's.

use minijinja::context;
use serde_json::{Value, json};

use crate::template;

/// The node's name stands for data from the cluster.
fn render(vars: &Value, template: &str) -> String {
    let config = serde_json::from_value(json!({"dialect": "ansible", "vars": vars})).expect("a valid config");
    template::render(config, template, context! { node => "{{ 6 * 7 }}" }).unwrap_or_else(|problem| problem.message)
}

/// Returns the variables `v0` to `v{length}`. In `link`, `@` is the previous variable.
fn chain(length: usize, link: &str) -> Value {
    let links = (0..length).map(|index| (format!("v{}", index + 1), link.replace('@', &format!("v{index}"))));
    links.chain([("v0".into(), "x".into())]).collect()
}

#[test]
fn a_variable_can_refer_to_another() {
    let vars = json!({"secure": true, "base": 8443, "tls": "{{ secure }}", "ports": [{"https": "{{ base }}"}]});
    assert_eq!(render(&vars, "{{ 'on' if tls | bool else 'off' }} {{ ports[0].https | int }}"), "on 8443");
}

#[test]
fn ansible_managed_has_a_default() {
    assert_eq!(render(&json!({}), "{{ ansible_managed }}"), "Ansible managed");
    assert_eq!(render(&json!({"ansible_managed": "own"}), "{{ ansible_managed }}"), "own");
}

#[test]
fn data_is_never_evaluated() {
    let vars = json!({"a": "{{ node }}", "b": "{{ [a] }}", "c": {"d": "{{ b }}"}, "e": "{{ lookup('vars', 'a') }}"});
    assert_eq!(render(&vars, "{{ node }}{{ a }}{{ b[0] }}{{ c.d[0] }}{{ e }}"), "{{ 6 * 7 }}".repeat(5));
    let label = "#jinja2:variable_start_string:'<',variable_end_string:'>'\n<6 * 7>";
    assert_eq!(render(&json!({"a": format!("{label}{{{{ '' }}}}")}), "{{ a }}"), label);
}

#[test]
fn a_string_that_is_not_read_cannot_fail() {
    let vars = json!({"a": "{{", "app": {"port": 80, "host": "{{ fact }}", "own": "{{ app.port }}"}, "sh": "${#a}"});
    let template = "{% macro m() %}{{ a }}{% endmacro %}{{ app.update(b=1) }}{{ app.port }} {{ app.own }} {{ sh }}";
    assert_eq!(render(&vars, template), "80 80 ${#a}");
}

#[test]
fn errors_name_the_variables_and_no_value() {
    let vars = json!({
        "a": "{{ b }}", "b": "{{ a }}", "log": "{{ home }}/log", "password": "{% hunter2",
        "needed": "{{ home | mandatory }}", "users": [{"on": "{{ home }}"}], "list": ["{{ home }}"],
    });
    for (expression, expected) in [
        ("a | default(1)", "variable a: variable b: variable a: the value depends on itself"),
        ("lookup('vars', 'a') is defined", "variable a: variable b"),
        ("lookup('env', 'HOME')", "only the vars lookup is supported"),
        ("log", "`log` is undefined, because `home` is undefined"),
        ("password", "variable password: syntax error"),
        ("needed | default(1)", "variable needed: `home` is undefined"),
        ("users | selectattr('on') | length", "variable users: `home` is undefined"),
        ("1 in list", "variable list: `home` is undefined"),
    ] {
        let error = render(&vars, &format!("{{{{ {expression} }}}}"));
        assert!(error.starts_with(expected) && !error.contains("hunter2"), "{expression}: {error}");
    }
}

#[test]
fn expansion_is_bounded() {
    assert_eq!(render(&chain(32, "{{ @ and @ and @ }}"), "{{ v32 }}"), "x");
    assert!(render(&chain(33, "{{ @ }}"), "{{ v33 }}").ends_with("more than 32 variables depend on each other"));
    assert!(render(&chain(32, "{{ @ }}{{ @ }}"), "{{ v32 }}").ends_with("more than 2 MiB"));
}
