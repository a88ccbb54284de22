//! Keeps the order of an object's keys, which [`Value`] sorts. The order matters in the config of a renderer plugin,
//! whose template may turn a map into a list of rules.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::outline::{self, Node, NodeContent};

/// The written order of the keys in a value and in all values below it. The default is the sorted order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyOrder(
    /// The keys of each unsorted object, by the object's JSON pointer.
    BTreeMap<String, Vec<String>>,
);

impl KeyOrder {
    /// Returns the order in which `node` lists the keys of `value`, which was parsed from the same text.
    pub fn of(node: &Node, value: &Value) -> KeyOrder {
        let mut order = KeyOrder::default();
        order.record(&[node], value, "");
        order
    }

    /// Whether all keys are in sorted order.
    pub fn is_sorted(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the JSON pointer and the keys of each unsorted object.
    pub fn unsorted_objects(&self) -> impl Iterator<Item = (&String, &Vec<String>)> {
        self.0.iter()
    }

    /// `nodes` are the occurrences of a repeated key. Later ones have extended or replaced earlier ones in `value`.
    fn record(&mut self, nodes: &[&Node], value: &Value, at: &str) {
        match (value, nodes.last().map(|node| &node.content)) {
            (Value::Object(object), Some(NodeContent::Object(fields))) => {
                let mut keys = Vec::new();
                let mut written = BTreeMap::<_, Vec<_>>::new();
                for (key, node) in fields {
                    keys.extend((!written.contains_key(key)).then(|| key.clone()));
                    written.entry(key).or_default().push(node);
                }
                for (key, nodes) in written {
                    self.record(&nodes, object.get(key).unwrap_or(&Value::Null), &child_pointer(at, key));
                }
                self.0.extend((!keys.is_sorted()).then(|| (at.to_owned(), keys)));
            }
            (Value::Array(items), _) => {
                let written = nodes.iter().flat_map(|node| match &node.content {
                    NodeContent::List(items) => &items[..],
                    _ => std::slice::from_ref(*node),
                });
                for ((index, item), node) in items.iter().enumerate().rev().zip(written.rev()) {
                    self.record(&[node], item, &format!("{at}/{index}"));
                }
            }
            _ => {}
        }
    }

    /// Replaces an object, or a list of one object, with a string that has the object as JSON in this order.
    pub fn encode_object(&self, value: &mut Value) {
        self.encode_objects(value, "", &[]);
    }

    fn encode_objects(&self, value: &mut Value, at: &str, path: &[&str]) {
        match (&mut *value, path) {
            (Value::Object(_), []) => *value = self.to_json(value, at).into(),
            (Value::Array(items), []) if matches!(items[..], [Value::Object(_)]) => {
                *value = self.to_json(&items[0], &format!("{at}/0")).into();
            }
            (Value::Array(items), [_, ..]) => {
                for (index, item) in items.iter_mut().enumerate() {
                    self.encode_objects(item, &format!("{at}/{index}"), path);
                }
            }
            (Value::Object(fields), [wanted, rest @ ..]) => {
                for (key, field) in fields.iter_mut().filter(|(key, _)| is_match(wanted, key)) {
                    self.encode_objects(field, &child_pointer(at, key), rest);
                }
            }
            _ => {}
        }
    }

    fn to_json(&self, value: &Value, at: &str) -> String {
        match value {
            Value::Object(object) => {
                let mut remaining: BTreeSet<&String> = object.keys().collect();
                let keys =
                    self.0.get(at).into_iter().flatten().chain(object.keys()).filter(|key| remaining.remove(key));
                let fields = keys.map(|key| {
                    format!("{}:{}", Value::from(key.as_str()), self.to_json(&object[key], &child_pointer(at, key)))
                });
                format!("{{{}}}", fields.collect::<Vec<_>>().join(","))
            }
            Value::Array(items) => {
                let items = items.iter().enumerate().map(|(index, item)| self.to_json(item, &format!("{at}/{index}")));
                format!("[{}]", items.collect::<Vec<_>>().join(","))
            }
            scalar => scalar.to_string(),
        }
    }
}

/// Replaces each object at `path` with a string that has the object as JSON, in the order of `text`. `document` is the
/// result of parsing `text`. The path passes through lists, and `*` stands for any key.
pub fn encode_in_written_order(document: &mut Value, text: &str, path: &[&str]) {
    let has_first_key = |first: &&str| document.as_object().into_iter().flatten().any(|(key, _)| is_match(first, key));
    if path.first().is_some_and(has_first_key)
        && let Ok(node) = outline::parse(text)
    {
        KeyOrder::of(&node, document).encode_objects(document, "", path);
    }
}

fn is_match(pattern: &str, key: &str) -> bool {
    pattern == "*" || pattern.eq_ignore_ascii_case(key)
}

fn child_pointer(at: &str, key: &str) -> String {
    format!("{at}/{}", key.replace('~', "~0").replace('/', "~1"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn nested_and_repeated_objects_keep_their_written_order() {
        for text in [
            r#"t { c { z = 1 "a/b" { y = 1 x = 2 } "a/b" { x = 3 w = 4 } } } t { c = [{ b = 1, a = 2 }] }"#,
            r#"{"t": [{"c": {"z": 0, "a/b": [{"y": 1, "x": 2}, {"x": 3, "w": 4}], "z": 1}}, {"c": {"b": 1, "a": 2}}]}"#,
        ] {
            let mut document = crate::hcl::parse(text).unwrap();
            encode_in_written_order(&mut document, text, &["T", "*"]);
            let first = r#"{"z":1,"a/b":[{"y":1,"x":2},{"x":3,"w":4}]}"#;
            assert_eq!(document, json!({"t": [{"c": first}, {"c": r#"{"b":1,"a":2}"#}]}), "{text}");
        }
    }

    #[test]
    fn an_order_that_does_not_match_the_value_neither_adds_nor_drops_a_key() {
        let order: KeyOrder = serde_json::from_value(json!({"": ["b", "missing", "b"]})).unwrap();
        assert_eq!(order.to_json(&json!({"a": 1, "b": 2}), ""), r#"{"b":2,"a":1}"#);
    }
}
