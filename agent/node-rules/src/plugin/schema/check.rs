//! Validates a value against a schema and describes each violation.

use std::cmp::Ordering;

use serde_json::{Map, Number, Value};

use super::{Bound, Rule, Type, VIOLATION_MESSAGES_MAX, Violations, child_pointer};

/// The maximum length, in characters, of a value or a list of choices that is quoted in an error message.
const QUOTED_VALUE_CHARS_MAX: usize = 120;

/// Returns whether the final text of a string is not known yet.
type IsUnresolved = fn(&str) -> bool;

pub(super) fn check(root: &Rule, value: &Value, is_unresolved: IsUnresolved) -> Result<(), Violations> {
    let mut messages = Vec::new();
    check_rule(root, "", value, is_unresolved, &mut messages);
    if messages.is_empty() { Ok(()) } else { Err(Violations { messages }) }
}

fn push_violation(messages: &mut Vec<String>, at: &str, what: String) {
    if messages.len() < VIOLATION_MESSAGES_MAX {
        let at = if at.is_empty() { "the config" } else { at };
        messages.push(format!("{at}: {what}"));
    }
}

fn check_rule(rule: &Rule, at: &str, value: &Value, is_unresolved: IsUnresolved, messages: &mut Vec<String>) {
    if messages.len() >= VIOLATION_MESSAGES_MAX {
        return;
    }
    if rule.never {
        return push_violation(messages, at, "is not allowed here".to_owned());
    }
    if let Some(types) = &rule.types {
        let is = Type::of(value);
        let fits = types.contains(&is) || (is == Type::Integer && types.contains(&Type::Number));
        if !fits {
            let allowed: Vec<&str> = types.iter().map(|t| t.name_with_article()).collect();
            return push_violation(
                messages,
                at,
                format!("must be {}, not {}", allowed.join(" or "), is.name_with_article()),
            );
        }
    }
    if value.as_str().is_some_and(is_unresolved) {
        return;
    }
    if let Some(values) = &rule.one_of_values
        && !values.iter().any(|v| json_values_equal(v, value))
    {
        let allowed: Vec<String> = values.iter().map(Value::to_string).collect();
        let allowed = match allowed.as_slice() {
            [one] => truncate_for_message(one),
            many => format!("one of {}", truncate_for_message(&many.join(", "))),
        };
        push_violation(messages, at, format!("must be {allowed}, not {}", truncate_for_message(&value.to_string())));
    }
    match value {
        Value::Number(n) => check_number(rule, at, n, messages),
        Value::String(s) => check_string(rule, at, s, messages),
        Value::Array(items) => check_list(rule, at, items, is_unresolved, messages),
        Value::Object(fields) => check_object(rule, at, fields, is_unresolved, messages),
        Value::Null | Value::Bool(_) => {}
    }
    check_any_of(rule, at, value, is_unresolved, messages);
}

fn check_number(rule: &Rule, at: &str, n: &Number, messages: &mut Vec<String>) {
    let bounds: [(&Option<Bound>, &str, &[Ordering]); 4] = [
        (&rule.minimum, "at least", &[Ordering::Greater, Ordering::Equal]),
        (&rule.maximum, "at most", &[Ordering::Less, Ordering::Equal]),
        (&rule.exclusive_minimum, "more than", &[Ordering::Greater]),
        (&rule.exclusive_maximum, "less than", &[Ordering::Less]),
    ];
    for (bound, words, allowed) in bounds {
        if let Some(bound) = bound
            && !allowed.contains(&compare_numbers(n, bound))
        {
            push_violation(messages, at, format!("must be {words} {bound}, not {n}"));
        }
    }
}

fn check_string(rule: &Rule, at: &str, s: &str, messages: &mut Vec<String>) {
    let length = s.chars().count() as u64;
    if let Some(min) = rule.min_length
        && length < min
    {
        push_violation(messages, at, format!("must have at least {min} characters, not {length}"));
    }
    if let Some(max) = rule.max_length
        && length > max
    {
        push_violation(messages, at, format!("must have at most {max} characters, not {length}"));
    }
    if let Some(pattern) = &rule.pattern
        && !pattern.is_match(s)
    {
        push_violation(messages, at, format!("must match the pattern {}", pattern.as_str()));
    }
}

fn check_list(rule_: &Rule, at: &str, items: &[Value], is_unresolved: IsUnresolved, messages: &mut Vec<String>) {
    let count = items.len() as u64;
    if let Some(min) = rule_.min_items
        && count < min
    {
        push_violation(messages, at, format!("must have at least {min} items, not {count}"));
    }
    if let Some(max) = rule_.max_items
        && count > max
    {
        push_violation(messages, at, format!("must have at most {max} items, not {count}"));
    }
    if let Some(item) = &rule_.items {
        for (i, value) in items.iter().enumerate() {
            check_rule(item, &child_pointer(at, &i.to_string()), value, is_unresolved, messages);
        }
    }
}

fn check_object(
    rule_: &Rule,
    at: &str,
    fields: &Map<String, Value>,
    is_unresolved: IsUnresolved,
    messages: &mut Vec<String>,
) {
    for name in &rule_.required {
        if !fields.contains_key(name) {
            push_violation(messages, &child_pointer(at, name), "is missing".to_owned());
        }
    }
    for (name, value) in fields {
        let at = child_pointer(at, name);
        match (rule_.properties.get(name), &rule_.additional) {
            (Some(property), _) => check_rule(property, &at, value, is_unresolved, messages),
            (None, Some(additional)) if additional.never => {
                let known: Vec<&str> = rule_.properties.keys().map(String::as_str).collect();
                let known =
                    if known.is_empty() { "nothing".to_owned() } else { truncate_for_message(&known.join(", ")) };
                push_violation(messages, &at, format!("is an unknown field; allowed fields: {known}"));
            }
            (None, Some(additional)) => check_rule(additional, &at, value, is_unresolved, messages),
            (None, None) => {}
        }
    }
}

fn check_any_of(rule_: &Rule, at: &str, value: &Value, is_unresolved: IsUnresolved, messages: &mut Vec<String>) {
    let mut why = Vec::new();
    for alternative in &rule_.any_of {
        let mut wrong = Vec::new();
        check_rule(alternative, at, value, is_unresolved, &mut wrong);
        match wrong.into_iter().next() {
            None => return,
            Some(first) => why.push(first),
        }
    }
    if !why.is_empty() {
        why.truncate(4);
        push_violation(messages, at, format!("matches none of the allowed forms ({})", why.join("; or ")));
    }
}

/// Whether two values are equal by the rules of JSON Schema, under which 1 equals 1.0.
pub(super) fn json_values_equal(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) => compare_numbers(a, b) == Ordering::Equal,
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| json_values_equal(a, b))
        }
        (Value::Object(a), Value::Object(b)) => {
            a.len() == b.len() && a.iter().all(|(name, a)| b.get(name).is_some_and(|b| json_values_equal(a, b)))
        }
        (a, b) => a == b,
    }
}

/// Compares two numbers. Integers are compared exactly, because `f64` loses precision above 2^53.
fn compare_numbers(a: &Number, b: &Number) -> Ordering {
    match (a.as_i128(), b.as_i128()) {
        (Some(a), Some(b)) => a.cmp(&b),
        _ => a.as_f64().partial_cmp(&b.as_f64()).unwrap_or(Ordering::Equal),
    }
}

fn truncate_for_message(text: &str) -> String {
    match text.char_indices().nth(QUOTED_VALUE_CHARS_MAX) {
        None => text.to_owned(),
        Some((end, _)) => format!("{}...", &text[..end]),
    }
}
