//! The language of Go's package `text/template`.
//!
//! Implements its syntax, values, printing and built-in functions. The caller supplies other functions through
//! [`Functions`]. Behavior matches Go, including whitespace and error messages. Unlike in Go, execution steps,
//! memory and output size are bounded.

mod builtin;
mod calls;
mod compare;
mod edits;
mod identity;
mod lexer;
pub(crate) mod memory;
mod parser;
mod print;
mod printf;
mod redact;
mod run;
mod tree;
mod value;

pub use edits::ModifiedMaps;
pub use print::{format_value, print, print_values_to_bytes};
pub use printf::printf;
pub use value::{Key, Map, Record, RecordShape, Text, Value, is_record_of_type};

use parser::ParsedSource;

/// The strings that open and close an action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delimiters {
    /// `{{` by default.
    pub left: String,
    /// `}}` by default.
    pub right: String,
}

impl Default for Delimiters {
    fn default() -> Delimiters {
        Delimiters { left: "{{".to_owned(), right: "}}".to_owned() }
    }
}

/// The behavior when a map does not contain a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MissingKeyPolicy {
    /// No value, which is printed as `<no value>`.
    #[default]
    Absent,
    /// The zero value of the element type, such as an empty string in a map of strings.
    Zero,
    /// The template fails with an error.
    Refused,
}

/// A parse or execution error, with the template name and line in Go's format.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TemplateError(pub(crate) String);

/// The error of a function call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FunctionError {
    /// The call is invalid: the arguments have the wrong number or type.
    Call(String),
    /// The function ran and failed.
    Failed(String),
    /// The function ran and failed with a constant message, which cannot quote a value.
    Constant(&'static str),
}

impl From<String> for FunctionError {
    fn from(reason: String) -> FunctionError {
        FunctionError::Failed(reason)
    }
}

impl From<&'static str> for FunctionError {
    fn from(reason: &'static str) -> FunctionError {
        FunctionError::Constant(reason)
    }
}

/// Supplies the functions that a template can call besides Go's built-in ones.
pub trait Functions {
    /// Whether a function with this name exists.
    fn knows(&self, name: &str) -> bool;

    /// Calls a function. An object's methods are named `object.Method`. Methods of lists and times are named
    /// `[].Method` and `time.Method`, and take the receiver as an argument.
    ///
    /// # Errors
    /// The call is invalid, or the function fails; see [`FunctionError`].
    fn call(&mut self, name: &str, arguments: &[Value]) -> Result<Value, FunctionError>;

    /// Returns the name by which templates call the `executeTemplate` function, or an empty string if it is not
    /// available.
    ///
    /// That function renders a named template to a string. The named template must be defined in the same source as its
    /// caller.
    fn execute_template(&self) -> &'static str {
        ""
    }

    /// The maps that functions have modified, if any function can do that.
    fn modified_maps(&self) -> Option<&ModifiedMaps> {
        None
    }

    /// Whether the function `name` ignores the contents of nested maps, which then need not be brought up to date.
    fn is_shallow(&self, _name: &str) -> bool {
        false
    }

    /// Whether the template may print a missing value, as `<no value>`.
    fn may_print_missing_values(&self) -> bool {
        true
    }

    /// Whether errors must not quote values.
    fn hides_values(&self) -> bool {
        false
    }
}

/// A parsed template.
#[derive(Debug)]
pub struct Template {
    name: String,
    source: String,
    parsed: ParsedSource,
}

impl Template {
    /// Parses a template. `name` appears in error messages.
    ///
    /// # Errors
    /// The first syntax error or undefined function, with its line.
    pub fn parse(
        name: &str,
        source: impl Into<String>,
        delimiters: &Delimiters,
        functions: &dyn Functions,
    ) -> Result<Template, TemplateError> {
        let source = source.into();
        let knows = |function: &str| {
            builtin::is_builtin(function) || functions.knows(function) || functions.execute_template() == function
        };
        let parsed = parser::parse(name, &source, delimiters, &knows)?;
        Ok(Template { name: name.to_owned(), source, parsed })
    }

    /// Whether any action calls `function`.
    #[must_use]
    pub fn calls(&self, function: &str) -> bool {
        self.parsed.function_names.contains(function)
    }

    /// The names of all fields that actions access, such as `Port` in `.Port`.
    pub fn field_names(&self) -> impl Iterator<Item = &str> {
        self.parsed.field_names.iter().map(String::as_str)
    }

    /// Finds the calls of `function`, without running the template. Returns the argument of each call, or `None` for a
    /// call whose arguments are not exactly one string literal.
    #[must_use]
    pub fn literal_arguments_of(&self, function: &str) -> Vec<Option<String>> {
        let mut search = calls::FunctionCallFinder { function, arguments: Vec::new() };
        self.parsed.templates.values().for_each(|nodes| search.visit_nodes(nodes));
        search.arguments
    }

    /// Executes the template and returns its output.
    ///
    /// # Errors
    /// Execution failed. The message includes the line and column.
    pub fn run(
        &self,
        data: &Value,
        missing_key: MissingKeyPolicy,
        functions: &mut dyn Functions,
    ) -> Result<Vec<u8>, TemplateError> {
        memory::with_memory_limit(None, || run::run(self, data, missing_key, functions))
    }
}

#[cfg(test)]
mod tests;
