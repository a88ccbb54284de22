//! Reads selector values from the JSON form of a record.

use serde_json::Value as Json;

use super::{Filterable, Value};

/// A record in the form that the API returns.
#[derive(Clone, Copy, Debug)]
pub struct JsonRow<'a>(pub &'a Json);

impl Filterable for JsonRow<'_> {
    fn select(&self, path: &[String]) -> Value<'_> {
        select_json_field(self.0, path)
    }
}

fn select_json_field<'a>(json: &'a Json, path: &[String]) -> Value<'a> {
    match (json, path.split_first()) {
        (Json::Object(fields), Some((name, rest))) => {
            fields.get(name).map_or(Value::Unset, |one| select_json_field(one, rest))
        }
        (Json::Array(items), Some(_)) => Value::Each(items.iter().map(|item| select_json_field(item, path)).collect()),
        (Json::Object(fields), None) => Value::Names(fields.keys().map(String::as_str).collect()),
        (Json::Array(items), None) => {
            let strings: Option<Vec<&str>> = items.iter().map(Json::as_str).collect();
            strings.map_or(Value::Count(items.len()), Value::Names)
        }
        (Json::String(text), None) => text.as_str().into(),
        (Json::Bool(flag), None) => Value::Bool(*flag),
        (Json::Number(number), None) => {
            number.as_i64().map_or_else(|| Value::Text(number.to_string().into()), Value::Int)
        }
        (Json::Null | Json::String(_) | Json::Bool(_) | Json::Number(_), _) => Value::Unset,
    }
}
