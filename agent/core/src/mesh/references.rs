//! The services that a config entry refers to. The state indexes them, so that a query decodes only related entries.

use std::collections::BTreeSet;

use serde_json::Value;

use super::Kind;
use super::entry::Entry;
use super::kinds::IntentionsEntry;
use crate::state::tables::{Collection, Document};

/// The kinds through which one service's discovery chain includes another service.
pub(super) const ROUTING_KINDS: [Kind; 3] = [Kind::ServiceResolver, Kind::ServiceRouter, Kind::ServiceSplitter];

/// Returns the sources of intentions, or the destinations of routes, splits, redirects and failovers, in lowercase.
pub(crate) fn referenced_services(document: &Document) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    match (document.collection == Collection::ConfigEntry).then(|| Entry::from_document(document)).flatten() {
        Some(entry) if entry.kind == Kind::ServiceIntentions => {
            names.extend(IntentionsEntry::of(&entry.members).sources.iter().map(|source| source.name.to_lowercase()));
        }
        Some(entry) if ROUTING_KINDS.contains(&entry.kind) => {
            collect_service_fields("", &entry.members.into(), &mut names)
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
