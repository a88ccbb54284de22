//! Tests the syntax of placeholders, and how label values are escaped in KV values, definitions and templates.

use serde_json::{Value, json};

use super::*;

fn expand(kind: ItemKind, content: &str, value: &str) -> Result<String, String> {
    let labels = Labels::from([("x".to_owned(), value.to_owned())]);
    let site = PlaceholderValues { name: "shop-1", labels: &labels };
    let pattern = PlaceholderText::parse(kind, content.as_bytes()).map_err(|error| error.to_string())?;
    let expanded = pattern.expand(site).map_err(|error| error.to_string())?;
    assert_eq!(pattern.size(site), Ok(expanded.len() as u64));
    Ok(String::from_utf8(expanded).unwrap())
}

fn expand_body(kind: ItemKind, body: &Value, value: &str) -> Result<Value, String> {
    let expanded = expand(kind, &json!({"Body": body}).to_string(), value)?;
    Ok(serde_json::from_str::<Value>(&expanded).unwrap()["Body"].take())
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, String>, expected: &str) {
    assert!(result.as_ref().is_err_and(|error| error.contains(expected)), "{expected}: {result:?}");
}

#[test]
fn placeholders_are_not_expanded_recursively_and_can_be_escaped() {
    for (content, expected) in [
        ("${site} in ${label.x}", "shop-1 in ${site}"),
        ("$${site} $$${site} $$ $site {}", "${site} $shop-1 $$ $site {}"),
        ("${secret:meter}", "${secret:meter}"),
    ] {
        assert_eq!(expand(ItemKind::Key, content, "${site}").as_deref(), Ok(expected));
    }
}

#[test]
fn the_error_for_an_unknown_placeholder_includes_the_line_number() {
    for content in ["\n${HOME}", "\n${lable.x}", "\n${label.X}", "\n${label.name}", "\n${site"] {
        assert_fails(expand(ItemKind::Key, content, "a"), "unknown placeholder in line 2");
    }
}

#[test]
fn the_error_for_a_missing_label_names_the_label() {
    assert_fails(expand(ItemKind::Key, "${label.city}", "a"), "the label \"city\" is not set");
}

#[test]
fn a_label_cannot_change_the_structure_of_a_json_value() {
    let content = r#"{"a": "\"${label.x}", "b": 1}"#;
    let expanded: Value = serde_json::from_str(&expand(ItemKind::Key, content, r#"\"}"#).unwrap()).unwrap();
    assert_eq!(expanded, json!({"a": "\"\\\"}", "b": 1}));
    assert_eq!(expand(ItemKind::Key, "[${label.x}]", "80").as_deref(), Ok("[80]"));
    assert_fails(expand(ItemKind::Key, "[${label.x}]", "{}"), "must consist of letters");
}

#[test]
fn a_label_cannot_break_out_of_a_quoted_string_in_a_non_json_kv_value() {
    assert_fails(expand(ItemKind::Key, "a = \"${label.x}\"", "\" b = \""), "must not contain \"");
    assert_eq!(expand(ItemKind::Key, "\"\n\"a\" ${label.x}", "\"").as_deref(), Ok("\"\n\"a\" \""));
}

#[test]
fn a_label_with_punctuation_is_allowed_in_tags_meta_and_notes_but_not_in_a_url() {
    let service = |text: &str| json!({"name": "a", "tags": [text], "meta": {"city": text}, "check": {"notes": text}});
    assert_eq!(expand_body(ItemKind::Service, &service("${label.x}"), "\"} \\"), Ok(service("\"} \\")));
    let check = |host: &str| json!({"id": "a", "http": format!("http://{host}/health")});
    assert_eq!(expand_body(ItemKind::Check, &check("${label.x}"), "10.0.0.1"), Ok(check("10.0.0.1")));
    for value in ["a/b", "a@b", "..", "a:1", "a?b", "a b"] {
        assert_fails(expand_body(ItemKind::Check, &check("${label.x}"), value), "must consist of letters");
    }
}

#[test]
fn a_label_value_cannot_inject_a_secret_reference_into_a_check() {
    let text = "${label.x}";
    for body in [json!({"config": {"tags": text}}), json!({"header": {"Tags": [text]}}), json!({"body": text})] {
        assert_fails(expand_body(ItemKind::Check, &body, "${secret:meter}"), "is used in a place where it must");
    }
}

#[test]
fn names_and_acl_rules_cannot_contain_placeholders() {
    for (kind, body) in [
        (ItemKind::Service, json!({"name": "${site}"})),
        (ItemKind::Service, json!({"name": "a", "meta": {"${site}": "a"}})),
        (ItemKind::Check, json!({"name": "a", "ID": "${site}"})),
        (ItemKind::Template, json!({"destination": "/etc/${site}"})),
        (ItemKind::Policy, json!({})),
    ] {
        assert_fails(expand_body(kind, &body, "a"), "cannot contain a placeholder");
    }
}

#[test]
fn a_label_in_a_template_is_escaped_for_the_surrounding_syntax() {
    for (contents, value, expected) in [
        ("a ${label.x}", "New York", "a New York"),
        ("a ${label.x}", "{{ 1 }}", r#"a {{ "{{ 1 }}" }}"#),
        ("{${label.x}", "{", r#"{ {{- "{" }}"#),
        ("${label.x}{{- 1 }}", "a ", r#" {{- "a " }}{{- 1 }}"#),
        ("{{ eq ${label.x} 1 }}", "\" }}", r#"{{ eq "\" }}" 1 }}"#),
        (r#"{{ "}}\"${label.x}" }}"#, "\"\\", r#"{{ "}}\"\"\\" }}"#),
        ("{{ `\\${label.x}` }}", "\"", "{{ `\\\"` }}"),
        ("{{- /* \" */ -}} ${label.x}", "\"", "{{- /* \" */ -}} \""),
        ("{{ '\"' }}${label.x}", "\"", "{{ '\"' }}\""),
    ] {
        let expanded = expand_body(ItemKind::Template, &json!({"contents": contents}), value);
        assert_eq!(expanded, Ok(json!({"contents": expected})), "{contents}");
    }
}

#[test]
fn a_label_is_rejected_where_the_template_syntax_cannot_escape_it() {
    for (contents, value, expected) in [
        ("{{ `${label.x}` }}", "`", "must not contain `"),
        ("{{/* ${label.x} */}}", "*/", "must not contain *"),
        ("a = \"{{ 1 }}${label.x}\"", "\"", "must not contain \""),
        ("{{ \"\\${label.x}\" }}", "n", "an escape sequence cannot"),
        ("{{ '${label.x}' }}", "a", "a character constant cannot"),
    ] {
        assert_fails(expand_body(ItemKind::Template, &json!({"contents": contents}), value), expected);
    }
}

#[test]
fn label_quoting_respects_the_custom_delimiters_of_a_template() {
    let template = |contents, right| json!({"contents": contents, "left_delimiter": "[[", "right_delimiter": right});
    let expanded = expand_body(ItemKind::Template, &template("{{ ${label.x} [[ ${label.x} ]]", "]]"), "[[1]]");
    assert_eq!(expanded, Ok(template(r#"{{ [[ "[[1]]" ]] [[ "[[1]]" ]]"#, "]]")));
    assert_fails(expand_body(ItemKind::Template, &template("${site}", "="), "a"), "these delimiters");
    let for_plugin = json!({"contents": "${label.x}", "renderer": "jinja"});
    assert_fails(expand_body(ItemKind::Template, &for_plugin, "{% x %}"), "must consist of letters");
}

#[test]
fn a_label_must_be_a_word_where_the_jinja_renderer_evaluates_its_config() {
    let expand_config = |config: Value| {
        expand_body(ItemKind::Template, &json!({"renderer": "jinja", "config": config}), "' ~ key('a') ~ '")
    };
    let ansible = |text: &str| json!({"dialect": "ansible", "vars": {"a": [text]}});
    for config in [
        ansible("{{ '${label.x}' }}"),
        ansible("{${label.x}}"),
        json!({"files": {"a": "${label.x}"}}),
        json!(r#"{"dialect": "ansible", "vars": {"a": "${label.x}"}}"#),
    ] {
        assert_fails(expand_config(config), "must consist of letters");
    }
    for config in [ansible("${label.x} {{ b }} ${label.x}"), json!({"vars": {"a": "{{ '${label.x}' }}"}})] {
        assert!(expand_config(config).is_ok());
    }
}
