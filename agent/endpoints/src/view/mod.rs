//! JSON views of records, in Consul's format.
//!
//! Views borrow records and serialize directly into the response. The fields, their order and their empty forms
//! (`null`, `[]`, `{}` or omitted) match Consul 1.8.7, because client libraries depend on them. Views do not filter.

mod check;
mod coordinate;
mod member;
mod node;
mod proxy;
mod service;

use std::collections::BTreeMap;

use agent_compat::go::format_time;
use agent_core::state::tables::UnixMs;
use serde::{Serialize, Serializer};

pub use check::{AgentCheckView, CheckView, LocalCheckView, TxnCheckView};
pub use coordinate::CoordinateView;
pub use member::MemberView;
pub use node::NodeView;
pub use service::{AgentServiceView, CatalogServiceView, HealthView, ServiceView};

/// A map that serializes as `null` when empty, like a nil map in Go.
#[derive(Clone, Copy, Debug)]
struct NullWhenEmpty<'a>(&'a BTreeMap<String, String>);

impl Serialize for NullWhenEmpty<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.0.is_empty() { serializer.serialize_none() } else { self.0.serialize(serializer) }
    }
}

/// Views by ID, serialized as an object in the given order.
#[derive(Debug)]
pub struct ViewsById<'a, V>(pub Vec<(&'a str, V)>);

impl<V: Serialize> Serialize for ViewsById<'_, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(id, view)| (id, view)))
    }
}

/// Formats a time as Consul does.
pub fn format_consul_time(unix_ms: UnixMs) -> String {
    format_time(i64::try_from(unix_ms).unwrap_or(i64::MAX), "2006-01-02T15:04:05.999Z07:00")
}

/// Returns the tags, or `None` if there are none.
fn non_empty_tags(tags: &[String]) -> Option<&[String]> {
    Some(tags).filter(|tags| !tags.is_empty())
}

fn is_false(flag: &bool) -> bool {
    !flag
}

fn is_zero(number: &i64) -> bool {
    *number == 0
}

#[cfg(test)]
mod tests;
