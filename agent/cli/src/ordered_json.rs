//! Serializes JSON objects with a fixed field order.

use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::Value;

/// A JSON value, and a list of field names that sets the serialization order. Fields that are not in the list come
/// last, sorted by name.
pub struct OrderedJson<'a>(pub &'a Value, pub &'a [&'a str]);

impl Serialize for OrderedJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let OrderedJson(value, order) = self;
        match value {
            Value::Array(items) => serializer.collect_seq(items.iter().map(|item| OrderedJson(item, order))),
            Value::Object(members) => {
                let mut object = serializer.serialize_map(None)?;
                let first = order.iter().filter_map(|name| members.get_key_value(*name));
                let rest = members.iter().filter(|(name, _)| !order.contains(&name.as_str()));
                for (name, member) in first.chain(rest) {
                    object.serialize_entry(name, &OrderedJson(member, &["ServiceName", "NodeName", "TemplateName"]))?;
                }
                object.end()
            }
            other => other.serialize(serializer),
        }
    }
}
