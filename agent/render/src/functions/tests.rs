//! Properties of all template functions.

use super::*;
use crate::data_formats::{json, toml, yaml};
use crate::language::Key;
use crate::tests::work::Work;

/// Returns edge case values: nil, extreme numbers, multibyte characters, and strings with special syntax.
fn edge_case_values() -> Vec<Value> {
    let map = Value::map([(Key::from("é"), Value::from("b"))].into());
    let texts = ["", "éé/b", "2006 года .000", "%070000d", "[\\", "a,b", "$1", "{a: [b]}"].map(Value::from);
    let numbers = [i64::MIN, -1, 0, 3, i64::MAX].map(Value::Int);
    let others = [Value::Nil, Value::Bool(true), Value::Uint(u64::MAX), Value::Float(f64::NAN), Value::Float(-0.5)];
    let lists = [Value::list([]), Value::list([Value::from("é"), Value::Int(1), map.clone()]), map];
    texts.into_iter().chain(numbers).chain(others).chain(lists).collect()
}

/// A panic in a template function would crash the agent.
#[test]
fn template_functions_do_not_panic_on_edge_case_arguments() {
    let values = edge_case_values();
    let facts = DependencyValues::new();
    let options = RenderOptions::default();
    for function in all_functions() {
        for count in function.least..=function.most.min(function.least.max(3)) {
            // Try every combination of values for the first two arguments. To limit the number of cases, derive the
            // other arguments from those two. The arguments are `values[i]`, `values[j]`, `values[i + 1]`,
            // `values[j + 1]` and so on, wrapping around.
            let all = values.len().pow(u32::try_from(count.min(2)).expect("at most two"));
            for number in 0..all {
                let value =
                    |place| values[(number / values.len().pow(place % 2) + place as usize / 2) % values.len()].clone();
                let arguments: Vec<Value> = (0..u32::try_from(count).expect("a few")).map(value).collect();
                let mut scope = RenderScope::new(Dialect::Confd, &facts, &NO_KEYS, &NullHost, &options);
                let _ = (function.run)(&mut scope, &Arguments(&arguments));
            }
        }
    }
    for value in &values {
        let _ = (json::write(value, json::Style::PRETTY), toml::write(value), yaml::write(value));
    }
}

fn all_functions() -> impl Iterator<Item = &'static Function> {
    FUNCTION_TABLES.iter().chain(sprig::FUNCTION_TABLES).copied().chain([confd::FUNCTIONS]).flatten()
}

#[test]
fn every_function_of_consul_template_has_a_recorded_case() {
    // The function of the hub, and those that only fail with a message.
    let is_ours = |name: &str| name == "policyToken" || name.starts_with("nomad") || name.ends_with("portedServices");
    let is_word = |letter: char| letter.is_alphanumeric() || letter == '_';
    let cases = crate::tests::recorded_cases();
    let words: BTreeSet<&str> = cases.iter().flat_map(|case| case.template.split(|it| !is_word(it))).collect();
    let own = FUNCTION_TABLES.iter().copied().flatten().map(|it| it.name.rsplit('.').next().unwrap().to_owned());
    let of_sprig = sprig::FUNCTION_TABLES.iter().copied().flatten().map(|it| format!("sprig_{}", it.name));
    let lacking = own.chain(of_sprig).filter(|name| !words.contains(&**name) && !is_ours(name) && name != "partitions");
    assert_eq!(Vec::from_iter(lacking), [""; 0]);
}

/// Returns collections of every kind with `size` different items, and then two plain values.
fn collections_and_scalars(size: usize) -> [Value; 6] {
    let names = || (0..size).map(|number| format!("dir{number:05}/key"));
    let response = |dependency: Dependency, item: fn(String) -> serde_json::Value| {
        let body = serde_json::Value::from_iter(names().map(item)).to_string();
        crate::api_query::response_to_value(&dependency, 200, body.as_bytes()).unwrap()
    };
    [
        Value::string_list(names()),
        Value::map(names().map(|name| (Key::from(&name), Value::from(name))).collect()),
        response(Dependency::parse_keys("a").unwrap(), |name| serde_json::json!({"Key": name})),
        response(
            Dependency::parse_service("a", false).unwrap(),
            |name| serde_json::json!({"Service": {"Tags": [name]}}),
        ),
        Value::from("a"),
        Value::Int(2),
    ]
}

#[test]
fn the_work_of_every_function_follows_the_size_of_its_collections() {
    let facts = DependencyValues::new();
    let options = RenderOptions::default();
    let sizes = [collections_and_scalars(20), collections_and_scalars(200)];
    let mut measured = BTreeSet::new();
    for function in all_functions() {
        for count in function.least..=function.most.min(function.least.max(2)).min(3) {
            for number in 0..6_usize.pow(u32::try_from(count).unwrap()) {
                let kinds = Vec::from_iter((0..).take(count).map(|place| number / 6_usize.pow(place) % 6));
                let work = |values: &[Value; 6]| {
                    let arguments = Vec::from_iter(kinds.iter().map(|kind| values[*kind].clone()));
                    let mut scope = RenderScope::new(Dialect::Confd, &facts, &NO_KEYS, &NullHost, &options);
                    Work::of(|| (function.run)(&mut scope, &Arguments(&arguments)).is_ok())
                };
                if let (true, (small, true)) = (kinds.iter().any(|kind| *kind < 4), work(&sizes[0])) {
                    let (large, _) = work(&sizes[1]);
                    assert!(large.follows(small), "{} {kinds:?}: {small:?}, and then {large:?}", function.name);
                    measured.insert(function.name);
                }
            }
        }
    }
    assert!(["uniq", "byTag", "explode", "containsAll", "mergeMap", "toYAML"].iter().all(|it| measured.contains(it)));
}
