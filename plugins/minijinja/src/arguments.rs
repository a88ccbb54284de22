//! The arguments of a filter, test or method. As in Python, each can be given by position or by name.

use std::borrow::Cow;

use minijinja::{Error, State, Value};

use crate::config::Dialect;
use crate::error::{Result, invalid};
use crate::python::{self, print};

/// A name, the parameters after the input, and the implementation. The parameter `*` takes all remaining positional
/// arguments.
pub type Function = (&'static str, &'static [&'static str], fn(&mut State, &Arguments) -> Result);

/// The functions that accept undefined values.
const ACCEPT_UNDEFINED: [&str; 6] = ["default", "d", "mandatory", "ternary", "get", "sequence"];

/// The limit of widths and repetitions.
const SIZE_MAX: usize = 1 << 16;

pub struct Arguments<'a> {
    pub input: &'a Value,
    /// The arguments for `*`.
    pub rest: &'a [Value],
    pub dialect: Dialect,
    function: &'static str,
    named: Vec<(&'static str, Value)>,
}

pub fn call(function: &Function, state: &mut State, dialect: Dialect, input: &Value, values: &[Value]) -> Result {
    let &(function, parameters, run) = function;
    let (positional, keywords) = match values.split_last() {
        Some((last, others)) if last.is_kwargs() => (others, python::pairs(last)?),
        _ => (values, Vec::new()),
    };
    let names = parameters.iter().copied().take_while(|name| *name != "*");
    let mut named: Vec<_> = names.zip(positional.iter().cloned()).collect();
    let rest = &positional[named.len()..];
    let usage = || invalid(format!("unsupported arguments: use {function}({})", parameters.join(", ")));
    if !rest.is_empty() && !parameters.contains(&"*") {
        return Err(usage());
    }
    for (keyword, value) in keywords {
        let name = parameters.iter().find(|name| keyword.as_str() == Some(name));
        let name = name.filter(|name| named.iter().all(|(given, _)| given != *name)).ok_or_else(usage)?;
        named.push((name, value));
    }
    if !ACCEPT_UNDEFINED.contains(&function) {
        for value in [input].into_iter().chain(rest).chain(named.iter().map(|(_, value)| value)) {
            python::require_defined(state, value)?;
        }
    }
    run(state, &Arguments { input, rest, dialect, function, named })
}

impl Arguments<'_> {
    pub fn text(&self) -> Result<Cow<'_, str>> {
        print::text(self.input)
    }

    pub fn items(&self) -> Result<Vec<Value>> {
        python::items(self.input)
    }

    pub fn get(&self, name: &str) -> Option<&Value> {
        self.named.iter().find(|(given, _)| *given == name).map(|(_, value)| value)
    }

    /// Like [`Self::get`], but `none` counts as omitted.
    pub fn optional(&self, name: &str) -> Option<&Value> {
        self.get(name).filter(|value| !value.is_none())
    }

    pub fn required(&self, name: &str) -> Result<&Value> {
        self.get(name).ok_or_else(|| self.error(&format!("{name} is required")))
    }

    pub fn flag(&self, name: &str, default: bool) -> bool {
        self.get(name).map_or(default, Value::is_true)
    }

    pub fn string(&self, name: &str) -> Result<&str> {
        self.required(name)?.as_str().ok_or_else(|| self.error(&format!("{name} must be a string")))
    }

    pub fn string_or<'a>(&'a self, name: &str, default: &'a str) -> Result<&'a str> {
        self.optional(name).map_or(Ok(default), |_| self.string(name))
    }

    pub fn integer(&self, name: &str, default: i64) -> Result<i64> {
        let integer = self.optional(name).map_or(Some(default), Value::as_i64);
        integer.ok_or_else(|| self.error(&format!("{name} must be an integer")))
    }

    /// Reads a width or count. Negative numbers count as 0.
    pub fn size(&self, name: &str, default: i64) -> Result<usize> {
        let size = usize::try_from(self.integer(name, default)?.max(0)).ok().filter(|size| *size <= SIZE_MAX);
        size.ok_or_else(|| self.error(&format!("{name} must be at most {SIZE_MAX}")))
    }

    /// Returns the arguments by name, for minijinja's functions that accept no positional arguments.
    pub fn keywords(&self) -> minijinja::value::Kwargs {
        let to_keyword = |(name, value): &(&'static str, Value)| match *name {
            "attribute" if value.is_integer() => (*name, value.to_string().into()),
            _ => (*name, value.clone()),
        };
        self.named.iter().map(to_keyword).collect()
    }

    /// `cause` must not contain values.
    pub fn error(&self, cause: &str) -> Error {
        invalid(format!("{}: {cause}", self.function))
    }
}
