//! Runs a plain `wasi:cli` command as a check, by the conventions of Nagios plugins.

use std::sync::{Arc, OnceLock};

use agent_core::health::perfdata::{self, PerfDataValue};
use parking_lot::Mutex;
use serde_json::Value;
use wasmtime_wasi::I32Exit;
use wasmtime_wasi::p2::bindings::cli::exit;

use crate::bindings::exports::lictor::plugin::about::{Description, Wants};
use crate::capability::progress::whole_lines;
use crate::state::RunState;
use crate::{CheckOutcome, Limits, Metric, MetricKind, Status};

/// The name of every command, which is also its first argument.
const NAME: &str = "command";

const SCHEMA: &str = r#"{"type": "object", "additionalProperties": false, "properties": {
    "args": {"type": "array", "items": {"type": "string"}, "description": "the command's arguments"}}}"#;

/// The description of every command, because a command cannot describe itself.
pub(crate) fn description() -> Description {
    Description {
        name: NAME.to_owned(),
        version: "0.0.0".to_owned(),
        summary: "A WASI command that runs as a check.".to_owned(),
        config_schema: SCHEMA.to_owned(),
        wants: Wants { network: Vec::new(), urls: Vec::new(), directories: Vec::new(), environment: Vec::new() },
    }
}

/// The arguments and results of one run of a command.
pub(crate) struct Invocation {
    pub(crate) args: Vec<String>,
    pub(crate) stdout: Arc<CapturedOutput>,
    pub(crate) stderr: Arc<CapturedOutput>,
    output_bytes_max: usize,
    /// Set only by toolchains that pass on more than success or failure.
    exit_code: OnceLock<u8>,
}

impl Invocation {
    /// `config` must be valid for the schema.
    pub(crate) fn new(config: &str, limits: &Limits) -> Arc<Invocation> {
        let config: Value = serde_json::from_str(config).unwrap_or_default();
        let args = config["args"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let output_bytes_max = usize::try_from(limits.output_bytes).unwrap_or(usize::MAX);
        let bytes_max = output_bytes_max.max(perfdata::OUTPUT_BYTES_MAX);
        let [stdout, stderr] = [(); 2].map(|()| Arc::new(CapturedOutput { bytes: Mutex::default(), bytes_max }));
        let args = [NAME].into_iter().chain(args).map(str::to_owned).collect();
        Arc::new(Invocation { args, stdout, stderr, output_bytes_max, exit_code: OnceLock::new() })
    }

    /// The result of a command that has exited.
    pub(crate) fn outcome(&self, is_success: bool) -> CheckOutcome {
        let (stdout, stderr) = (self.stdout.text(), self.stderr.text());
        let values = perfdata::parse(&stdout, stdout.len() >= self.stdout.bytes_max);
        let gauge = |PerfDataValue { name, labels, value }| Metric { name, kind: MetricKind::Gauge, value, labels };
        let mut output = [stdout.trim(), stderr.trim()].join("\n").trim().to_owned();
        let status = match self.exit_code.get() {
            _ if is_success => Status::Passing,
            Some(1) => Status::Warning,
            None if starts_with_warning(&stdout) => Status::Warning,
            Some(_) | None => Status::Critical,
        };
        if output.is_empty() && !is_success {
            output.push_str("the command failed without any output");
        }
        output.truncate(output.floor_char_boundary(self.output_bytes_max));
        CheckOutcome { status, output, metrics: values.into_iter().map(gauge).collect(), metric_errors: Vec::new() }
    }

    /// The lines that a command had printed when it was stopped.
    pub(crate) fn findings(&self) -> Box<str> {
        whole_lines(&self.stdout.text(), self.output_bytes_max).into()
    }
}

/// Converts the ways in which a command can end to whether it has succeeded. A trap remains an error.
pub(crate) fn is_success(ended: wasmtime::Result<Result<(), ()>>) -> wasmtime::Result<bool> {
    ended
        .map(|result| result.is_ok())
        .or_else(|error| error.downcast_ref().map(|I32Exit(code)| *code == 0).ok_or(error))
}

/// Accepts `WARNING: ...`, also after a name in capitals, as in the `DISK WARNING - ...` of the Nagios guidelines.
fn starts_with_warning(output: &str) -> bool {
    let line = output.trim_start().lines().next().unwrap_or_default();
    let mut words = line.split(|it: char| !it.is_alphanumeric() && it != '_').filter(|word| !word.is_empty()).take(4);
    let is_status = |word: &str| ["OK", "WARN", "WARNING", "CRIT", "CRITICAL", "UNKNOWN", "ERROR"].contains(&word);
    let verdict = words.find(|word| is_status(word) || word.contains(char::is_lowercase));
    matches!(verdict, Some("WARN" | "WARNING" | "Warning"))
}

/// The start of standard output or error.
pub(crate) struct CapturedOutput {
    bytes: Mutex<Vec<u8>>,
    bytes_max: usize,
}

impl CapturedOutput {
    pub(crate) fn append(&self, more: &[u8]) {
        let mut bytes = self.bytes.lock();
        let room = self.bytes_max - bytes.len();
        bytes.extend_from_slice(&more[..more.len().min(room)]);
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes.lock()).into_owned()
    }
}

impl exit::Host for RunState {
    fn exit(&mut self, status: Result<(), ()>) -> wasmtime::Result<()> {
        Err(I32Exit(status.is_err().into()).into())
    }

    fn exit_with_code(&mut self, code: u8) -> wasmtime::Result<()> {
        if let Some(command) = &self.command {
            command.exit_code.get_or_init(|| code);
        }
        Err(I32Exit(code.into()).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_of_a_failed_command_decides_only_without_an_exit_code() {
        for (code, output, status) in [
            (None, "WARNING: warm", Status::Warning),
            (None, "DISK WARNING - 91%", Status::Warning),
            (None, "CRITICAL WARNING light is on", Status::Critical),
            (None, "invalid WARNING threshold", Status::Critical),
            (None, "WARNINGS CRITICAL - 9", Status::Critical),
            (None, "RPI TEMP: WARN 71", Status::Warning),
            (None, "OK", Status::Critical),
            (Some(1), "warm", Status::Warning),
            (Some(2), "WARNING", Status::Critical),
        ] {
            let command = Invocation::new("{}", &Limits::default());
            command.stdout.append(output.as_bytes());
            code.into_iter().for_each(|code| command.exit_code.set(code).unwrap());
            assert_eq!(command.outcome(false).status, status, "{output}");
        }
    }
}
