//! Parses flags like Go's `flag` package: `-flag value`, `--flag=value`, and booleans without a value.
//!
//! Parsing stops at the first argument that is not a flag, or after `--`. This module also formats flag errors and flag
//! tables. It performs no I/O.

use std::collections::BTreeMap;

use crate::go::{StrconvError, parse_bool, parse_int_literal, parse_uint_literal, quote};
use crate::sort::CompactSort;

/// Width of a help line without its indentation, in characters.
const HELP_WIDTH: usize = 67;

/// The type of a flag's argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlagArgument {
    /// No argument, or `=true`, `=false` and their short forms.
    Bool,
    /// Any string.
    Value,
    /// An unsigned 64-bit number in Go's notation (`10`, `0x0a`, `1_000`).
    Uint,
    /// A signed 64-bit number in Go's notation.
    Int,
    /// `key=value`.
    Pair,
}

/// One row of a command's flag table.
#[derive(Clone, Copy, Debug)]
pub struct FlagSpec {
    /// The name, without dashes.
    pub name: &'static str,
    /// The type of the flag's argument.
    pub takes: FlagArgument,
    /// Whether all occurrences of the flag are kept. Otherwise, the last occurrence wins.
    pub repeatable: bool,
    /// The name of the value in the help, such as `value` or `string`; unused for booleans.
    pub value_name: &'static str,
    /// One or more sentences for the help.
    pub help: &'static str,
}

impl FlagSpec {
    /// A boolean.
    pub const fn bool(name: &'static str, help: &'static str) -> Self {
        FlagSpec { name, takes: FlagArgument::Bool, repeatable: false, value_name: "", help }
    }

    /// A flag with a string value.
    pub const fn value(name: &'static str, value_name: &'static str, help: &'static str) -> Self {
        FlagSpec { name, takes: FlagArgument::Value, repeatable: false, value_name, help }
    }

    /// A flag with an unsigned integer value.
    pub const fn uint(name: &'static str, help: &'static str) -> Self {
        FlagSpec { name, takes: FlagArgument::Uint, repeatable: false, value_name: "uint", help }
    }

    /// A flag with a signed integer value.
    pub const fn int(name: &'static str, help: &'static str) -> Self {
        FlagSpec { name, takes: FlagArgument::Int, repeatable: false, value_name: "int", help }
    }

    /// A flag with a `key=value` argument.
    pub const fn pair(name: &'static str, help: &'static str) -> Self {
        FlagSpec { name, takes: FlagArgument::Pair, repeatable: false, value_name: "key=value", help }
    }

    /// Makes the flag repeatable.
    pub const fn repeated(self) -> Self {
        FlagSpec { repeatable: true, ..self }
    }
}

/// An invalid command line. The messages match Go's `flag` package, because scripts depend on them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FlagError {
    /// `-h` or `-help` was given, and the flag table does not define that flag.
    #[error("flag: help requested")]
    Help,
    /// A dash without a valid flag name, such as `---x` or `-=x`.
    #[error("bad flag syntax: {0}")]
    BadSyntax(String),
    /// The command has no flag with this name.
    #[error("flag provided but not defined: -{0}")]
    Undefined(String),
    /// The last argument is a flag that expects a value.
    #[error("flag needs an argument: -{0}")]
    NeedsArgument(String),
    /// A boolean flag with an invalid value.
    #[error("invalid boolean value {} for -{name}: parse error", quote(.value))]
    InvalidBool {
        /// The given value.
        value: String,
        /// The flag's name.
        name: String,
    },
    /// A value that its flag does not accept.
    #[error("invalid value {} for flag -{name}: {reason}", quote(.value))]
    InvalidValue {
        /// The given value.
        value: String,
        /// The flag's name.
        name: String,
        /// Go's reason, such as `parse error` or `value out of range`.
        reason: String,
    },
}

/// A parsed command line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ParsedFlags {
    flags: BTreeMap<&'static str, Vec<String>>,
    /// The positional arguments.
    pub positional: Vec<String>,
}

impl ParsedFlags {
    /// Returns the last value of a flag, or `None` if the flag is absent. The value of a boolean flag is `true` or
    /// `false`.
    pub fn last(&self, name: &str) -> Option<&str> {
        self.all(name).last().map(String::as_str)
    }

    /// Returns every value of a repeatable flag in the order given. For any other flag, returns only the last value.
    pub fn all(&self, name: &str) -> &[String] {
        self.flags.get(name).map_or(&[], Vec::as_slice)
    }

    /// Whether a boolean flag is true; false if absent.
    pub fn bool(&self, name: &str) -> bool {
        self.last(name) == Some("true")
    }

    /// The value of a [`FlagArgument::Uint`] flag; zero if absent.
    pub fn uint(&self, name: &str) -> u64 {
        self.last(name).and_then(|value| parse_uint_literal(value).ok()).unwrap_or(0)
    }

    /// The value of a [`FlagArgument::Int`] flag; zero if absent.
    pub fn int(&self, name: &str) -> i64 {
        self.last(name).and_then(|value| parse_int_literal(value).ok()).unwrap_or(0)
    }

    /// The keys and values of a [`FlagArgument::Pair`] flag, in the order given.
    pub fn pairs(&self, name: &str) -> impl Iterator<Item = (&str, &str)> {
        self.all(name).iter().filter_map(|pair| pair.split_once('='))
    }

    /// Whether the flag was given at all.
    pub fn is_set(&self, name: &str) -> bool {
        self.flags.contains_key(name)
    }
}

/// Parses `args`, which excludes the executable and command names, with the flag table.
///
/// # Errors
/// Returns the error of the first invalid argument.
pub fn parse(specs: &[FlagSpec], args: &[String]) -> Result<ParsedFlags, FlagError> {
    parse_arguments(specs, args, false)
}

/// Parses `args` as `parse` does, but also accepts flags after positional arguments, up to `--`.
///
/// # Errors
/// Fails in the same way as [`parse`].
pub fn parse_interspersed(specs: &[FlagSpec], args: &[String]) -> Result<ParsedFlags, FlagError> {
    parse_arguments(specs, args, true)
}

fn parse_arguments(specs: &[FlagSpec], args: &[String], anywhere: bool) -> Result<ParsedFlags, FlagError> {
    let mut parsed = ParsedFlags::default();
    let mut rest = args;
    while let [word, after @ ..] = rest {
        if word == "--" {
            rest = after;
            break;
        }
        if word.len() < 2 || !word.starts_with('-') {
            if !anywhere {
                break;
            }
            parsed.positional.push(word.clone());
            rest = after;
            continue;
        }
        rest = after;
        let (name, inline) = split_flag(word)?;
        let spec = find_flag_spec(specs, name)?;
        let value = match (spec.takes, inline) {
            (FlagArgument::Bool, None) => "true",
            (_, Some(value)) => value,
            (FlagArgument::Value | FlagArgument::Uint | FlagArgument::Int | FlagArgument::Pair, None) => {
                let (value, after) =
                    rest.split_first().ok_or_else(|| FlagError::NeedsArgument(spec.name.to_owned()))?;
                rest = after;
                value
            }
        };
        let value = validate_flag_value(spec, value)?;
        let values = parsed.flags.entry(spec.name).or_default();
        if !spec.repeatable {
            values.clear();
        }
        values.push(value);
    }
    parsed.positional.extend_from_slice(rest);
    Ok(parsed)
}

/// Splits `-name` or `--name=value` into the name and the inline value.
fn split_flag(word: &str) -> Result<(&str, Option<&str>), FlagError> {
    let name = word.strip_prefix("--").or_else(|| word.strip_prefix('-')).unwrap_or(word);
    if name.is_empty() || name.starts_with(['-', '=']) {
        return Err(FlagError::BadSyntax(word.to_owned()));
    }
    Ok(match name.split_once('=') {
        Some((name, value)) => (name, Some(value)),
        None => (name, None),
    })
}

fn find_flag_spec<'a>(specs: &'a [FlagSpec], name: &str) -> Result<&'a FlagSpec, FlagError> {
    match specs.iter().find(|spec| spec.name == name) {
        Some(spec) => Ok(spec),
        None if name == "h" || name == "help" => Err(FlagError::Help),
        None => Err(FlagError::Undefined(name.to_owned())),
    }
}

fn validate_flag_value(spec: &FlagSpec, value: &str) -> Result<String, FlagError> {
    let value = value.to_owned();
    let name = spec.name.to_owned();
    match spec.takes {
        FlagArgument::Value => Ok(value),
        FlagArgument::Bool => match parse_bool(&value) {
            Some(on) => Ok(on.to_string()),
            None => Err(FlagError::InvalidBool { value, name }),
        },
        FlagArgument::Uint => match parse_uint_literal(&value) {
            Ok(_) => Ok(value),
            Err(fault) => Err(FlagError::InvalidValue { value, name, reason: number_error_message(fault) }),
        },
        FlagArgument::Int => match parse_int_literal(&value) {
            Ok(_) => Ok(value),
            Err(fault) => Err(FlagError::InvalidValue { value, name, reason: number_error_message(fault) }),
        },
        FlagArgument::Pair if value.contains('=') => Ok(value),
        FlagArgument::Pair => {
            let reason = format!("Missing \"=\" value in argument: {value}");
            Err(FlagError::InvalidValue { value, name, reason })
        }
    }
}

/// Returns the message of Go's `flag` package for an invalid number.
fn number_error_message(fault: StrconvError) -> String {
    match fault {
        StrconvError::Syntax => "parse error".to_owned(),
        StrconvError::Range => fault.to_string(),
    }
}

/// Formats a flag table for the help: a title, then each flag with its wrapped text, sorted by name.
///
/// The result is empty for an empty table, and otherwise ends with a blank line.
pub fn help_section(title: &str, specs: &[FlagSpec]) -> String {
    if specs.is_empty() {
        return String::new();
    }
    let mut text = format!("{title}\n\n");
    for spec in sorted_by_name(specs) {
        match spec.takes {
            FlagArgument::Bool => text.push_str(&format!("  -{}\n", spec.name)),
            FlagArgument::Value | FlagArgument::Uint | FlagArgument::Int | FlagArgument::Pair => {
                text.push_str(&format!("  -{}=<{}>\n", spec.name, spec.value_name))
            }
        }
        for line in wrap(spec.help, HELP_WIDTH) {
            text.push_str(&format!("     {line}\n"));
        }
        text.push('\n');
    }
    text
}

/// Formats a flag table as Go prints it after an error: `Usage:`, then each flag with its text on one line.
pub fn usage_after_error(specs: &[FlagSpec]) -> String {
    let mut text = String::from("Usage:\n");
    for spec in sorted_by_name(specs) {
        let head = match spec.takes {
            FlagArgument::Bool => format!("  -{}", spec.name),
            FlagArgument::Value | FlagArgument::Uint | FlagArgument::Int | FlagArgument::Pair => {
                format!("  -{} {}", spec.name, spec.value_name)
            }
        };
        // For a one-letter boolean flag, Go prints the help text on the same line as the flag.
        let gap = if head.len() <= 4 { "\t" } else { "\n    \t" };
        text.push_str(&format!("{head}{gap}{}\n", spec.help));
    }
    text
}

fn sorted_by_name(specs: &[FlagSpec]) -> Vec<&FlagSpec> {
    let mut sorted: Vec<&FlagSpec> = specs.iter().collect();
    sorted.compact_sort_by_key(|spec| spec.name);
    sorted
}

/// Wraps `text` at spaces into lines of at most `width` characters. A longer word gets its own line.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + word.chars().count() <= width => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests;
