//! Reads JSON as HCL 1 does: if a field occurs twice, both blocks are kept. `serde_json` would keep only the last
//! block.

use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use super::parser::insert_or_merge_field;

pub(super) fn from_json(text: &str) -> serde_json::Result<Value> {
    serde_json::from_str::<JsonWithRepeatedKeys>(text).map(Value::from)
}

#[derive(Deserialize)]
#[serde(untagged)]
enum JsonWithRepeatedKeys {
    #[serde(deserialize_with = "object")]
    Object(Map<String, Value>),
    Array(Vec<JsonWithRepeatedKeys>),
    Scalar(Value),
}

impl From<JsonWithRepeatedKeys> for Value {
    fn from(tree: JsonWithRepeatedKeys) -> Value {
        match tree {
            JsonWithRepeatedKeys::Object(fields) => Value::Object(fields),
            JsonWithRepeatedKeys::Array(items) => items.into_iter().map(Value::from).collect(),
            JsonWithRepeatedKeys::Scalar(value) => value,
        }
    }
}

fn object<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Map<String, Value>, D::Error> {
    deserializer.deserialize_map(MergingObjectVisitor)
}

struct MergingObjectVisitor;

impl<'de> Visitor<'de> for MergingObjectVisitor {
    type Value = Map<String, Value>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
        let mut fields = Map::new();
        while let Some((name, value)) = entries.next_entry::<String, JsonWithRepeatedKeys>()? {
            insert_or_merge_field(&mut fields, name, value.into());
        }
        Ok(fields)
    }
}
