//! Reads Consul's MessagePack, which does not distinguish between strings and byte arrays.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};

/// The maximum nesting depth.
const DEPTH_MAX: usize = 64;

/// A MessagePack value.
#[derive(Clone, Debug, PartialEq)]
pub enum Item {
    /// Null.
    Nil,
    /// A boolean.
    Bool(bool),
    /// An integer.
    Int(i64),
    /// An integer above `i64::MAX`.
    Large(u64),
    /// Any other number.
    Float(f64),
    /// A string or a byte array.
    Bytes(Vec<u8>),
    /// A list.
    List(Vec<Item>),
    /// A map of fields, keyed by name.
    Map(BTreeMap<String, Item>),
}

impl Item {
    fn from_rmpv(value: rmpv::Value, depth: usize) -> Option<Item> {
        let depth = depth.checked_sub(1)?;
        let convert = |value| Item::from_rmpv(value, depth);
        let field = |(name, value)| match convert(name)? {
            Item::Bytes(name) => Some((String::from_utf8_lossy(&name).into_owned(), convert(value)?)),
            // Discard a field whose key is a list or a map. JSON cannot represent such a key, and converting nested
            // keys to quoted strings would take exponential space.
            Item::List(_) | Item::Map(_) => Some((String::new(), Item::Nil)),
            scalar => Some((scalar.json().to_string(), convert(value)?)),
        };
        Some(match value {
            rmpv::Value::Nil => Item::Nil,
            rmpv::Value::Boolean(value) => Item::Bool(value),
            rmpv::Value::Integer(number) => number.as_i64().map(Item::Int).or(number.as_u64().map(Item::Large))?,
            rmpv::Value::F32(number) => Item::Float(number.into()),
            rmpv::Value::F64(number) => Item::Float(number),
            rmpv::Value::String(string) => Item::Bytes(string.into_bytes()),
            rmpv::Value::Binary(bytes) | rmpv::Value::Ext(_, bytes) => Item::Bytes(bytes),
            rmpv::Value::Array(values) => Item::List(values.into_iter().map(convert).collect::<Option<_>>()?),
            rmpv::Value::Map(fields) => Item::Map(fields.into_iter().map(field).collect::<Option<_>>()?),
        })
    }

    /// A field of a map.
    pub fn get(&self, name: &str) -> Option<&Item> {
        match self {
            Item::Map(fields) => fields.get(name),
            _ => None,
        }
    }

    /// Returns a string field; empty if it is absent.
    pub fn string_field(&self, name: &str) -> String {
        match self.get(name) {
            Some(Item::Bytes(bytes)) => String::from_utf8_lossy(bytes).into_owned(),
            _ => String::new(),
        }
    }

    /// Converts to JSON. Bytes that are not UTF-8 become Base64.
    pub fn json(&self) -> Value {
        match self {
            Item::Nil => Value::Null,
            Item::Bool(value) => (*value).into(),
            Item::Int(value) => (*value).into(),
            Item::Large(value) => (*value).into(),
            // Convert a float without a fractional part to an integer. In the untyped `Config` maps, Consul stores
            // every number as a float, even a port.
            Item::Float(value) if value.fract() == 0.0 && value.abs() < i64::MAX as f64 => (*value as i64).into(),
            Item::Float(value) => (*value).into(),
            Item::Bytes(bytes) => match std::str::from_utf8(bytes) {
                Ok(text) => text.into(),
                Err(_) => STANDARD.encode(bytes).into(),
            },
            Item::List(items) => items.iter().map(Item::json).collect(),
            Item::Map(fields) => {
                fields.iter().map(|(name, item)| (name.clone(), item.json())).collect::<Map<_, _>>().into()
            }
        }
    }
}

/// Reads values from the front of `bytes`.
pub struct Reader<'a> {
    bytes: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Creates a reader at the start of `bytes`.
    pub fn new(bytes: &'a [u8]) -> Self {
        Reader { bytes }
    }

    /// One byte, or `None` at the end.
    pub fn read_byte(&mut self) -> Option<u8> {
        let (first, rest) = self.bytes.split_first()?;
        self.bytes = rest;
        Some(*first)
    }

    /// The next value, or `None` if it is truncated or nested too deeply.
    pub fn read_item(&mut self) -> Option<Item> {
        // Give rmpv a higher depth limit, because it counts two levels for each list or map, and three for a string.
        Item::from_rmpv(rmpv::decode::read_value_with_max_depth(&mut self.bytes, 2 * DEPTH_MAX + 1).ok()?, DEPTH_MAX)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_value_type_is_decoded() {
        let cases: [(&[u8], Value); 16] = [
            (b"\xa1\xff", json!("/w==")),
            (b"\xcf\xff\xff\xff\xff\xff\xff\xff\xff", json!(u64::MAX)),
            (b"\x07", json!(7)),
            (b"\xff", json!(-1)),
            (b"\xc0", json!(null)),
            (b"\xc3", json!(true)),
            (b"\xa2hi", json!("hi")),
            (b"\xda\0\x02hi", json!("hi")),
            (b"\xc4\x01\xff", json!("/w==")),
            (b"\xcd\x01\0", json!(256)),
            (b"\xd1\xff\xfe", json!(-2)),
            (b"\xd3\xff\xff\xff\xff\xff\xff\xff\xfe", json!(-2)),
            (b"\xcb\x3f\xe0\0\0\0\0\0\0", json!(0.5)),
            (b"\x92\x01\x90", json!([1, []])),
            (b"\x81\xa1a\x80", json!({"a": {}})),
            (b"\xd5\x01hi", json!("hi")),
        ];
        for (bytes, expected) in cases {
            let mut reader = Reader::new(bytes);
            assert_eq!(reader.read_item().map(|item| item.json()), Some(expected), "{bytes:x?}");
            assert_eq!(reader.read_byte(), None, "{bytes:x?}");
            assert_eq!(Reader::new(&bytes[..bytes.len() - 1]).read_item(), None, "{bytes:x?} is cut off");
        }
        assert_eq!(Reader::new(&[0x91; 100]).read_item(), None, "it is too deep");
        assert_eq!(Reader::new(b"\xdd\xff\xff\xff\xff\x01").read_item(), None, "there are not that many");
    }

    #[test]
    fn nesting_is_bounded() {
        for leaf in [&b"\x01"[..], b"\xa1a"] {
            let nested = |lists| Reader::new(&[&vec![0x91; lists], leaf].concat()).read_item();
            assert!(nested(DEPTH_MAX - 1).is_some() && nested(DEPTH_MAX).is_none());
        }
        let maps_as_keys = [vec![0x81; 20], vec![1; 21]].concat();
        assert!(Reader::new(&maps_as_keys).read_item().unwrap().json().to_string().len() < 100);
    }
}
