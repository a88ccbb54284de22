//! The types that define a command: its table row, its invocation and its failure.

use std::io::Write;

use super::client::{Client, Observations};
use super::options::{self, RequestScope};
use super::terminal;
use agent_compat::goflag::{FlagSpec, ParsedFlags};
use serde_json::Value;

/// A row of the command table. A row without `run` only groups subcommands.
pub struct Command {
    /// The full name, such as `kv get`.
    pub name: &'static str,
    /// A one-line summary for command lists.
    pub synopsis: &'static str,
    /// The arguments in the usage line.
    pub arguments: &'static str,
    /// The help text, which is printed with an indent of 2 spaces.
    pub about: &'static str,
    /// Example command lines, without the executable name.
    pub examples: &'static [&'static str],
    /// The shared HTTP flags that the command accepts.
    pub http: RequestScope,
    /// Whether the command accepts the namespace flags.
    pub namespaced: bool,
    /// The command's own flags.
    pub flags: &'static [FlagSpec],
    /// The exit code for invalid flags.
    pub flag_error_code: u8,
    /// Runs the command; `None` for a group.
    pub run: Option<fn(&mut Invocation) -> Result<(), Failure>>,
}

/// The flag of every command that lists or shows something.
pub const FORMAT: FlagSpec = FlagSpec::value("format", "string", "The output format: pretty (the default) or json.");

/// The default field values for an entry in the command table.
pub const COMMAND_DEFAULTS: Command = Command {
    name: "",
    synopsis: "",
    arguments: "[options]",
    about: "",
    examples: &[],
    http: RequestScope::Agent,
    namespaced: false,
    flags: &[],
    flag_error_code: 1,
    run: None,
};

/// The default field values for a command that only groups subcommands.
pub const COMMAND_GROUP_DEFAULTS: Command =
    Command { arguments: "<subcommand> [options] [args]", http: RequestScope::NoRequests, ..COMMAND_DEFAULTS };

impl Command {
    /// Whether this command accepts flags after positional arguments. Consul's commands do not.
    pub fn takes_flags_anywhere(&self) -> bool {
        ["plugin ", "docs ", "site ", "invite ", "fleet ", "rollout ", "release "]
            .iter()
            .any(|group| self.name.starts_with(group))
    }

    /// Whether the usage line has positional arguments.
    pub fn takes_arguments(&self) -> bool {
        self.positional_arguments().next().is_some()
    }

    /// The number of positional arguments before the child command, if this command runs one.
    pub fn child_position(&self) -> Option<usize> {
        self.positional_arguments().position(|word| word.contains("child..."))
    }

    fn positional_arguments(&self) -> impl Iterator<Item = &str> {
        self.arguments.split_whitespace().filter(|word| *word != "[options]")
    }
}

/// A command failure: the message for standard error, and the exit code.
#[derive(Debug, PartialEq, Eq)]
pub struct Failure {
    /// The message, without a trailing newline; may be empty.
    pub message: String,
    /// The exit code.
    pub code: u8,
}

impl Failure {
    /// A failure with exit code 1.
    pub fn new(message: impl std::fmt::Display) -> Self {
        Failure { message: message.to_string(), code: 1 }
    }
}

/// A running command.
pub struct Invocation<'a> {
    /// The name that the executable was invoked with.
    pub program: &'a str,
    /// The parsed flags and positional arguments.
    pub flags: ParsedFlags,
    /// Standard output.
    pub out: &'a mut dyn Write,
    /// Standard error, for warnings and notices from successful commands.
    pub err: &'a mut dyn Write,
    /// Looks up an environment variable.
    pub variable: &'a dyn Fn(&str) -> Option<String>,
    /// The command's help, for usage errors.
    pub help: &'a str,
    /// What the command's requests have shown besides their results.
    pub observations: &'a Observations,
}

impl Invocation<'_> {
    /// The positional arguments.
    pub fn args(&self) -> &[String] {
        &self.flags.positional
    }

    /// A client configured by the flags and the environment.
    ///
    /// # Errors
    /// The settings are invalid.
    pub fn client(&self) -> Result<Client, Failure> {
        let failed = |error| Failure::new(format!("Error connecting to Consul agent: {error}"));
        Client::new(options::client_config_from_flags(&self.flags, self.variable).map_err(failed)?, self.observations)
            .map_err(failed)
    }

    /// Writes a line to standard output, with its control characters escaped.
    pub fn print_line(&mut self, line: &str) {
        self.print_raw(format!("{}\n", terminal::escape_text(line)).as_bytes());
    }

    /// Writes text to standard output, with its control characters escaped.
    pub fn print_escaped(&mut self, bytes: &[u8]) {
        self.print_raw(terminal::escape_text(&String::from_utf8_lossy(bytes)).as_bytes());
    }

    /// Writes bytes to standard output without escaping. Use it for data such as a value that the user requested.
    pub fn print_raw(&mut self, bytes: &[u8]) {
        // Ignore write errors, so that a closed pipe, as in `| head`, does not fail the command.
        let _ = self.out.write_all(bytes);
    }

    /// Writes a line to standard error, with its control characters escaped.
    pub fn eprint_line(&mut self, line: &str) {
        let _ = writeln!(self.err, "{}", terminal::escape_text(line));
    }

    /// Whether `-format` selects JSON instead of `pretty`, the default.
    ///
    /// # Errors
    /// The format is unknown.
    pub fn wants_json(&self) -> Result<bool, Failure> {
        match self.flags.last("format").unwrap_or_default() {
            "" | "pretty" => Ok(false),
            "json" | "JSON" => Ok(true),
            other => Err(Failure::new(format!("Unknown format: {other}"))),
        }
    }

    /// Prints a value as indented JSON.
    ///
    /// # Errors
    /// JSON cannot represent the value.
    pub fn print_json(&mut self, value: &impl serde::Serialize) -> Result<(), Failure> {
        self.print_line(&serde_json::to_string_pretty(value).map_err(Failure::new)?);
        Ok(())
    }

    /// Rejects positional arguments.
    ///
    /// # Errors
    /// Positional arguments were given.
    pub fn reject_positional_args(&self) -> Result<(), Failure> {
        if self.args().is_empty() { Ok(()) } else { Err(too_many_arguments_error(0, self.args().len())) }
    }
}

/// The error for surplus arguments.
pub fn too_many_arguments_error(expected: usize, got: usize) -> Failure {
    Failure::new(format!("Too many arguments (expected {expected}, got {got})"))
}

/// A field of a JSON object as text; empty when it is absent or null.
pub fn json_field_text(object: &Value, field: &str) -> String {
    match object.get(field) {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    }
}

/// The elements of a JSON list; none for null.
pub(crate) fn json_array_items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
