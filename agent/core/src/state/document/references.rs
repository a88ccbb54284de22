//! The services that a config entry refers to. The state indexes them, so that a query decodes only related entries.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::state::tables::{Collection, Document};

/// Returns the sources of intentions, or the destinations of routes, splits, redirects and failovers, in lowercase.
pub(super) fn referenced_services(document: &Document) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let kind = document.id.split('/').next().filter(|_| document.collection == Collection::ConfigEntry);
    let entry = || serde_json::from_str::<Value>(&document.text).unwrap_or_default();
    match kind {
        Some("service-intentions") => {
            let name_of = |source: &Value| source["Name"].as_str().unwrap_or_default().to_lowercase();
            names.extend(entry()["Sources"].as_array().into_iter().flatten().map(name_of));
        }
        Some("service-resolver" | "service-router" | "service-splitter") => {
            collect_service_fields("", &entry(), &mut names);
        }
        _ => {}
    }
    names
}

fn collect_service_fields(field: &str, value: &Value, names: &mut BTreeSet<String>) {
    match value {
        Value::String(name) if field.eq_ignore_ascii_case("Service") => _ = names.insert(name.to_lowercase()),
        Value::Array(items) => items.iter().for_each(|item| collect_service_fields(field, item, names)),
        Value::Object(fields) => fields.iter().for_each(|(field, value)| collect_service_fields(field, value, names)),
        _ => {}
    }
}
