//! The language of Go's package `text/template`.
//!
//! Implements its syntax, values, printing and built-in functions. The caller supplies other functions through
//! [`Functions`]. Behavior matches Go, including whitespace and error messages. Unlike in Go, execution steps,
//! memory and output size are bounded.

mod builtin;
mod compare;
mod edits;
mod lexer;
pub(crate) mod memory;
mod parser;
mod print;
mod printf;
mod redact;
mod run;
mod tree;
mod value;

pub use print::{print, print_all, shown};
pub use printf::printf;
pub use value::{Key, Map, Record, Shape, Text, Value, record_matches};

use parser::Templates;

/// The strings that open and close an action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delimiters {
    /// `{{` unless told otherwise.
    pub left: String,
    /// `}}` unless told otherwise.
    pub right: String,
}

impl Default for Delimiters {
    fn default() -> Delimiters {
        Delimiters { left: "{{".to_owned(), right: "}}".to_owned() }
    }
}

/// The behavior when a map does not contain a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MissingKey {
    /// Nothing, which is printed as `<no value>`.
    #[default]
    Absent,
    /// The zero value of its type: an empty text in a map of texts.
    Zero,
    /// A mistake.
    Refused,
}

/// Why a template can't be read or run, with its name and line as Go writes them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TemplateError(pub(crate) String);

/// Why a function gave nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// It can't be called so: too few arguments, or one of another type.
    Call(String),
    /// It was called, and failed.
    Failed(String),
}

impl From<String> for Refusal {
    fn from(reason: String) -> Refusal {
        Refusal::Failed(reason)
    }
}

impl From<&str> for Refusal {
    fn from(reason: &str) -> Refusal {
        Refusal::Failed(reason.to_owned())
    }
}

/// Functions beyond those of the language itself.
pub trait Functions {
    /// Whether there is one of this name.
    fn knows(&self, name: &str) -> bool;

    /// Calls one. Methods of an object are named `object.Method`; those of lists and times, which are given them, `[].Method`
    /// and `time.Method`.
    ///
    /// # Errors
    /// As [`Refusal`].
    fn call(&mut self, name: &str, arguments: &[Value]) -> Result<Value, Refusal>;

    /// The function that runs a template of the same source and gives what that prints; empty for none.
    fn execute_template(&self) -> &'static str {
        ""
    }

    /// Whether the result of a function replaces the map in its first argument, wherever that map is referenced.
    fn modifies_map(&self, _name: &str) -> bool {
        false
    }

    /// Whether any value may now be secret, so that errors must not quote values.
    fn holds_secrets(&self) -> bool {
        false
    }
}

/// A template that has been read.
#[derive(Debug)]
pub struct Template {
    name: String,
    source: String,
    templates: Templates,
}

impl Template {
    /// Reads a template. Its name stands in messages.
    ///
    /// # Errors
    /// The first mistake, with its line; a function that nobody knows is one.
    pub fn parse(
        name: &str,
        source: impl Into<String>,
        delimiters: &Delimiters,
        functions: &dyn Functions,
    ) -> Result<Template, TemplateError> {
        let source = source.into();
        let knows = |function: &str| {
            builtin::knows(function) || functions.knows(function) || functions.execute_template() == function
        };
        let templates = parser::parse(name, &source, delimiters, &knows)?;
        Ok(Template { name: name.to_owned(), source, templates })
    }

    /// What it prints.
    ///
    /// # Errors
    /// What is wrong, with its line and column.
    pub fn run(
        &self,
        data: &Value,
        missing_key: MissingKey,
        functions: &mut dyn Functions,
    ) -> Result<Vec<u8>, TemplateError> {
        memory::limited(None, || run::run(self, data, missing_key, functions))
    }
}

#[cfg(test)]
mod tests;
