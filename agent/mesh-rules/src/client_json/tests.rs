//! Checks that the table of Go types, and the entries that the tests with real agents write, cover every field.

use std::collections::BTreeSet;

use serde_json::json;

use super::*;
use crate::shape::Shape;

const FULL_ENTRIES: &str = include_str!("../../../../tests/cases/config-entries.json");

/// The last segments of the paths that no valid entry can set, that are not stored, or that Go's client lacks.
const UNWRITABLE_FIELDS: &str = "SamenessGroup Status SDS Filename EnvironmentVariable CaCertificateProviderInstance
    RateLimits Required Override Default Filters.JWT Consumers.Partition Services.TLS LegacyID LegacyMeta
    LegacyCreateTime LegacyUpdateTime Match.HTTP.Header.Contains";

/// Lists the paths in a schema. Each is marked if its JSON type does not follow from the schema.
fn schema_paths(shape: &Shape, path: &str, found: &mut Vec<(String, bool)>) {
    match shape {
        Shape::Object(fields) => {
            fields.iter().for_each(|field| schema_paths(&field.shape, &format!("{path}.{}", field.name), found));
        }
        Shape::List(item) => schema_paths(item, path, found),
        Shape::Map(item) => schema_paths(item, &format!("{path}.*"), found),
        Shape::Duration | Shape::Any => found.push((path.to_owned(), true)),
        Shape::Text | Shape::Flag | Shape::Integer | Shape::Number => found.push((path.to_owned(), false)),
    }
}

fn typed_paths(of: GoType, path: &str, found: &mut BTreeSet<String>) {
    found.insert(path.to_owned());
    match of {
        Struct(fields) => fields.iter().for_each(|(name, field)| typed_paths(*field, &format!("{path}.{name}"), found)),
        List(item) => typed_paths(*item, path, found),
        StringMap(item) => typed_paths(*item, &format!("{path}.*"), found),
        Text | Flag | Integer | Nanoseconds | Any => {}
    }
}

fn paths_of(kind: Kind) -> (Vec<(String, bool)>, BTreeSet<String>) {
    let mut in_schema = Vec::new();
    let mut typed = BTreeSet::new();
    schema_paths(&Shape::Object(kind.fields()), "", &mut in_schema);
    typed_paths(type_of(kind), "", &mut typed);
    (in_schema, typed)
}

#[test]
fn every_duration_and_free_form_block_has_a_go_type() {
    for kind in Kind::ALL {
        let (in_schema, typed) = paths_of(*kind);
        for (path, needs_type) in in_schema {
            assert!(!needs_type || path == ".Status" || typed.contains(&path), "{kind}{path}");
        }
    }
}

fn has_path(value: &Value, path: &[&str]) -> bool {
    let Some((name, rest)) = path.split_first() else { return true };
    let mut fields = one_or_many(value).iter().filter_map(Value::as_object).flatten();
    fields.any(|(key, field)| (key == name || *name == "*") && has_path(field, rest))
}

#[test]
fn the_full_entries_set_every_field_of_every_kind() {
    let entries: Vec<Value> = serde_json::from_str(FULL_ENTRIES).unwrap();
    let mut missing = Vec::new();
    for kind in Kind::ALL {
        let of_kind: Value = entries.iter().filter(|entry| entry["Kind"] == kind.name()).cloned().collect();
        let (in_schema, typed) = paths_of(*kind);
        for path in in_schema.into_iter().map(|(path, _)| path).chain(typed) {
            let is_unwritable = |field: &str| format!("{path}.").contains(&format!(".{field}."));
            let segments = Vec::from_iter(path.split('.').skip(1));
            if !has_path(&of_kind, &segments) && !UNWRITABLE_FIELDS.split_whitespace().any(is_unwritable) {
                missing.push(format!("{kind}{path}"));
            }
        }
    }
    assert_eq!(missing, Vec::<String>::new());
}

#[test]
fn encoding_keeps_zeros_unknown_fields_and_values_of_the_wrong_type() {
    let check = json!([{"enforcing_consecutive_5xx": "0"}, {"interval": "soon", "newer_field": [1]}]);
    let stored = json!({"Defaults": [{"passive_health_check": check, "max_connections": null}]});
    let check = json!({"EnforcingConsecutive5xx": 0, "Interval": "soon", "newer_field": [1]});
    let expected = json!({"Defaults": {"PassiveHealthCheck": check, "MaxConnections": null}});
    assert_eq!(encode_entry(Kind::IngressGateway, &stored), expected);

    let twice = json!({"Defaults": {"MaxConnections": 1, "max_connections": 2}});
    assert_eq!(encode_entry(Kind::IngressGateway, &twice), twice);
}
