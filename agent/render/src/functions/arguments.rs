//! Typed access to function arguments.

use std::borrow::Cow;

use crate::language::{FunctionError, Text, Value};

/// The arguments of a call. A function must read only the arguments that its entry in the function table declares.
pub struct Arguments<'a>(pub &'a [Value]);

impl<'a> Arguments<'a> {
    /// The number of arguments.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// The argument at `place`.
    pub fn value(&self, place: usize) -> &'a Value {
        self.0.get(place).unwrap_or(&Value::Absent)
    }

    /// A string argument, as bytes.
    ///
    /// # Errors
    /// The argument has another type. The other typed accessors fail in the same way.
    pub fn bytes(&self, place: usize) -> Result<&'a Text, FunctionError> {
        match self.value(place) {
            Value::Text(text) => Ok(text),
            other => Err(wrong_type("string", other)),
        }
    }

    /// A string argument.
    pub fn text(&self, place: usize) -> Result<Cow<'a, str>, FunctionError> {
        self.bytes(place).map(Text::chars)
    }

    /// The arguments from `place` onward, as strings.
    pub(crate) fn strings_starting_at(&self, place: usize) -> Result<Vec<String>, FunctionError> {
        (place..self.count()).map(|place| Ok(self.text(place)?.into_owned())).collect()
    }

    /// An integer argument.
    pub fn integer(&self, place: usize) -> Result<i64, FunctionError> {
        match self.value(place) {
            Value::Int(number) => Ok(*number),
            Value::Uint(number) => Ok(i64::try_from(*number).unwrap_or(i64::MAX)),
            // Go converts a constant such as `2.0`.
            Value::Float(number) if number.fract() == 0.0 => Ok(*number as i64),
            other => Err(wrong_type("int", other)),
        }
    }

    /// A list argument that must not be nil.
    pub fn existing_list(&self, place: usize) -> Result<&'a [Value], FunctionError> {
        match self.value(place) {
            Value::List(items) => Ok(items),
            other => Err(wrong_type("[]interface {}", other)),
        }
    }

    /// A list argument. Nil is an empty list.
    pub fn list(&self, place: usize) -> Result<&'a [Value], FunctionError> {
        match self.value(place) {
            Value::List(items) => Ok(items),
            Value::Absent | Value::Nil => Ok(&[]),
            other => Err(wrong_type("[]interface {}", other)),
        }
    }
}

/// Go's error for an argument of the wrong type.
pub fn wrong_type(expected: &str, value: &Value) -> FunctionError {
    FunctionError::Call(match value {
        Value::Absent | Value::Nil => format!("invalid value; expected {expected}"),
        value => format!("wrong type for value; expected {expected}; got {}", value.type_name()),
    })
}
