//! Reads Consul's MessagePack, which encodes strings and byte arrays alike.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};

/// How deep values may lie within each other.
const DEPTH_MAX: usize = 64;

/// A value.
#[derive(Clone, Debug, PartialEq)]
pub enum Item {
    /// Nothing.
    Nil,
    /// Yes or no.
    Bool(bool),
    /// A whole number.
    Int(i64),
    /// A whole number above `i64::MAX`.
    Large(u64),
    /// Any other number.
    Float(f64),
    /// A text, or bytes.
    Bytes(Vec<u8>),
    /// A list.
    List(Vec<Item>),
    /// Fields by their names.
    Map(BTreeMap<String, Item>),
}

impl Item {
    /// A field of a map.
    pub fn get(&self, name: &str) -> Option<&Item> {
        match self {
            Item::Map(fields) => fields.get(name),
            _ => None,
        }
    }

    /// A text field; empty when it is absent.
    pub fn text(&self, name: &str) -> String {
        match self.get(name) {
            Some(Item::Bytes(bytes)) => String::from_utf8_lossy(bytes).into_owned(),
            _ => String::new(),
        }
    }

    /// The same in JSON. Bytes that are no text are in base 64 there.
    pub fn json(&self) -> Value {
        match self {
            Item::Nil => Value::Null,
            Item::Bool(value) => (*value).into(),
            Item::Int(value) => (*value).into(),
            Item::Large(value) => (*value).into(),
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
    /// A reader at the beginning.
    pub fn new(bytes: &'a [u8]) -> Self {
        Reader { bytes }
    }

    /// One byte, or `None` at the end.
    pub fn byte(&mut self) -> Option<u8> {
        let (first, rest) = self.bytes.split_first()?;
        self.bytes = rest;
        Some(*first)
    }

    /// The next value, or `None` when it is cut off or none.
    pub fn item(&mut self) -> Option<Item> {
        self.item_within(DEPTH_MAX)
    }

    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.bytes.split_at_checked(length)?;
        self.bytes = rest;
        Some(taken)
    }

    /// A number of so many bytes, the greatest first.
    fn number(&mut self, length: usize) -> Option<u64> {
        Some(self.take(length)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    fn length(&mut self, bytes: usize) -> Option<usize> {
        usize::try_from(self.number(bytes)?).ok()
    }

    fn item_within(&mut self, depth: usize) -> Option<Item> {
        let depth = depth.checked_sub(1)?;
        let kind = self.byte()?;
        let low = usize::from(kind & 0x0f);
        Some(match kind {
            0x00..=0x7f => Item::Int(kind.into()),
            0x80..=0x8f => self.map(low, depth)?,
            0x90..=0x9f => self.list(low, depth)?,
            0xa0..=0xbf => Item::Bytes(self.take(usize::from(kind & 0x1f))?.to_vec()),
            0xc0 => Item::Nil,
            0xc2 | 0xc3 => Item::Bool(kind == 0xc3),
            0xc4 | 0xd9 => {
                self.length(1).and_then(|length| self.take(length)).map(|bytes| Item::Bytes(bytes.to_vec()))?
            }
            0xc5 | 0xda => {
                self.length(2).and_then(|length| self.take(length)).map(|bytes| Item::Bytes(bytes.to_vec()))?
            }
            0xc6 | 0xdb => {
                self.length(4).and_then(|length| self.take(length)).map(|bytes| Item::Bytes(bytes.to_vec()))?
            }
            // Values of other programs: their kind, then what they are.
            0xc7..=0xc9 => {
                let length = self.length(1 << (kind - 0xc7))?;
                Item::Bytes(self.take(length.checked_add(1)?)?[1..].to_vec())
            }
            0xd4..=0xd8 => Item::Bytes(self.take((1 << (kind - 0xd4)) + 1)?[1..].to_vec()),
            0xca => Item::Float(f32::from_bits(u32::try_from(self.number(4)?).ok()?).into()),
            0xcb => Item::Float(f64::from_bits(self.number(8)?)),
            0xcc..=0xcf => {
                let number = self.number(1 << (kind - 0xcc))?;
                i64::try_from(number).map_or(Item::Large(number), Item::Int)
            }
            0xd0..=0xd3 => {
                let bits = 8 << (kind - 0xd0);
                // The sign is the first bit.
                Item::Int(self.number(bits / 8)?.cast_signed() << (64 - bits) >> (64 - bits))
            }
            0xdc | 0xdd => self.length(2 << (kind - 0xdc)).and_then(|length| self.list(length, depth))?,
            0xde | 0xdf => self.length(2 << (kind - 0xde)).and_then(|length| self.map(length, depth))?,
            0xe0..=0xff => Item::Int(i64::from(kind.cast_signed())),
            0xc1 => return None,
        })
    }

    fn list(&mut self, length: usize, depth: usize) -> Option<Item> {
        (0..length).map(|_| self.item_within(depth)).collect::<Option<Vec<_>>>().map(Item::List)
    }

    fn map(&mut self, length: usize, depth: usize) -> Option<Item> {
        let mut fields = BTreeMap::new();
        for _ in 0..length {
            let name = match self.item_within(depth)? {
                Item::Bytes(name) => String::from_utf8_lossy(&name).into_owned(),
                other => other.json().to_string(),
            };
            fields.insert(name, self.item_within(depth)?);
        }
        Some(Item::Map(fields))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_kind_is_read() {
        let cases: [(&[u8], Value); 15] = [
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
            assert_eq!(reader.item().map(|item| item.json()), Some(expected), "{bytes:x?}");
            assert_eq!(reader.byte(), None, "{bytes:x?}");
            assert_eq!(Reader::new(&bytes[..bytes.len() - 1]).item(), None, "{bytes:x?} is cut off");
        }
        assert_eq!(Reader::new(&[0x91; 100]).item(), None, "it is too deep");
        assert_eq!(Reader::new(b"\xdd\xff\xff\xff\xff\x01").item(), None, "there are not that many");
    }
}
