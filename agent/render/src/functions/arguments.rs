//! Typed access to function arguments.

use std::borrow::Cow;

use crate::language::{Refusal, Text, Value};

/// The arguments of a call. A function asks only for those that its row says it takes.
pub struct Arguments<'a>(pub &'a [Value]);

impl<'a> Arguments<'a> {
    /// How many there are.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// One of them.
    pub fn value(&self, place: usize) -> &'a Value {
        self.0.get(place).unwrap_or(&Value::Absent)
    }

    /// A text, as bytes.
    ///
    /// # Errors
    /// It is something else; the same below.
    pub fn bytes(&self, place: usize) -> Result<&'a Text, Refusal> {
        match self.value(place) {
            Value::Text(text) => Ok(text),
            other => Err(wrong_type("string", other)),
        }
    }

    /// A text.
    pub fn text(&self, place: usize) -> Result<Cow<'a, str>, Refusal> {
        self.bytes(place).map(Text::chars)
    }

    /// All from a place on, as texts.
    pub fn strings_from(&self, place: usize) -> Result<Vec<String>, Refusal> {
        (place..self.count()).map(|place| Ok(self.text(place)?.into_owned())).collect()
    }

    /// A whole number.
    pub fn integer(&self, place: usize) -> Result<i64, Refusal> {
        match self.value(place) {
            Value::Int(number) => Ok(*number),
            Value::Uint(number) => Ok(i64::try_from(*number).unwrap_or(i64::MAX)),
            other => Err(wrong_type("int", other)),
        }
    }

    /// A list; nothing is an empty one.
    pub fn list(&self, place: usize) -> Result<&'a [Value], Refusal> {
        match self.value(place) {
            Value::List(items) => Ok(items),
            Value::Absent | Value::Nil => Ok(&[]),
            other => Err(wrong_type("[]interface {}", other)),
        }
    }
}

/// Go's words for an argument of another type.
pub fn wrong_type(expected: &str, value: &Value) -> Refusal {
    Refusal::Call(match value {
        Value::Absent | Value::Nil => format!("invalid value; expected {expected}"),
        value => format!("wrong type for value; expected {expected}; got {}", value.type_name()),
    })
}
