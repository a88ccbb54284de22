//! The input and the results of a plain program. As a check, it follows the conventions of Nagios plugins. As a
//! renderer, it reads the results of its [`queries`] from standard input, and prints the file.

pub(crate) mod queries;

use std::sync::{Arc, OnceLock};

use agent_node_rules::health::perfdata::{self, PerfDataValue};
use agent_node_rules::health::status_label;
use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::Value;
use wasmtime_wasi::I32Exit;
use wasmtime_wasi::p2::bindings::cli::exit;

use crate::bindings::exports::lictor::plugin::about::{Description, Wants};
use crate::capability::progress::whole_lines;
use crate::failure::format_size;
use crate::state::RunState;
use crate::{CheckOutcome, FailureKind, File, Limits, Metric, MetricKind, Status};

/// The name of every command, which is also its first argument.
const NAME: &str = "command";

/// The description of every command, because a command cannot describe itself.
pub(crate) fn description() -> Description {
    Description {
        name: NAME.to_owned(),
        version: "0.0.0".to_owned(),
        summary: "A WASI command that runs as a check or a renderer.".to_owned(),
        config_schema: include_str!("command/config.schema.json").to_owned(),
        wants: Wants { network: Vec::new(), urls: Vec::new(), directories: Vec::new(), environment: Vec::new() },
    }
}

/// The arguments and results of one run of a command.
pub(crate) struct Invocation {
    pub(crate) args: Vec<String>,
    pub(crate) stdin: Bytes,
    pub(crate) stdout: Arc<CapturedOutput>,
    pub(crate) stderr: Arc<CapturedOutput>,
    output_bytes_max: usize,
    /// Most toolchains for WASI 0.2 pass on only success or failure, which leaves this unset.
    exit_code: OnceLock<u32>,
}

impl Invocation {
    /// `config` must be valid for the schema.
    pub(crate) fn of_check(config: &str, limits: &Limits) -> Invocation {
        let config: Value = serde_json::from_str(config).unwrap_or_default();
        let args = config["args"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let output_bytes_max = usize::try_from(limits.output_bytes).unwrap_or(usize::MAX);
        let bytes_max = output_bytes_max.max(perfdata::OUTPUT_BYTES_MAX);
        let [stdout, stderr] = [(); 2].map(|()| CapturedOutput::new(bytes_max, false));
        let args = [NAME].into_iter().chain(args).map(str::to_owned).collect();
        Invocation { args, stdin: Bytes::new(), stdout, stderr, output_bytes_max, exit_code: OnceLock::new() }
    }

    pub(crate) fn of_renderer(config: &str, limits: &Limits, stdin: Bytes) -> Invocation {
        // One more byte shows that the file is too large.
        let stdout = CapturedOutput::new(usize::try_from(limits.files_bytes + 1).unwrap_or(usize::MAX), true);
        Invocation { stdin, stdout, ..Invocation::of_check(config, limits) }
    }

    /// The result of a check that has exited.
    pub(crate) fn outcome(&self, is_success: bool) -> CheckOutcome {
        let stdout = self.stdout.text();
        let stderr = self.stderr.text();
        let values = perfdata::parse(&stdout, stdout.len() >= self.stdout.bytes_max);
        let gauge = |PerfDataValue { name, labels, value }| Metric { name, kind: MetricKind::Gauge, value, labels };
        let mut output = [stdout.trim(), stderr.trim()].join("\n").trim().to_owned();
        let status = match self.exit_code.get() {
            _ if is_success => Status::Passing,
            Some(1) => Status::Warning,
            Some(_) => Status::Critical,
            None => status_label::status_of_failure(&output),
        };
        if output.is_empty() && !is_success {
            output.push_str("the command failed without any output");
            output.extend(self.exit_code.get().map(|code| format!(", with exit code {code}")));
        }
        output.truncate(output.floor_char_boundary(self.output_bytes_max));
        CheckOutcome { status, output, metrics: values.into_iter().map(gauge).collect(), metric_errors: Vec::new() }
    }

    /// The result of a renderer that has exited.
    pub(crate) fn rendered_file(&self, is_success: bool) -> Result<File, FailureKind> {
        let content = std::mem::take(&mut *self.stdout.bytes.lock());
        if !is_success {
            let code = self.exit_code.get().map(|code| format!(" with exit code {code}")).unwrap_or_default();
            let stderr = self.stderr.text() + "\n";
            return Err(FailureKind::Renderer(match whole_lines(&stderr, self.output_bytes_max).trim() {
                "" => format!("the program failed{code}"),
                lines => lines.replace(char::is_control, " "),
            }));
        }
        if content.len() == self.stdout.bytes_max {
            let limit = format_size(content.len() as u64 - 1);
            return Err(FailureKind::InvalidResult(format!("the file is larger than {limit}; raise limits.files")));
        }
        Ok(File { path: String::new(), content })
    }

    /// The lines that a check had printed when it was stopped.
    pub(crate) fn findings(&self) -> Box<str> {
        whole_lines(&self.stdout.text(), self.output_bytes_max).into()
    }

    /// Whether the output contains one of these texts. A rendered file does not count.
    pub(crate) fn has_reported_any(&self, texts: &[&str]) -> bool {
        [self.stdout.text(), self.stderr.text()].iter().any(|output| texts.iter().any(|text| output.contains(text)))
    }
}

/// The start of standard output or error.
pub(crate) struct CapturedOutput {
    bytes: Mutex<Vec<u8>>,
    bytes_max: usize,
    /// Such a file may contain secrets, so it stays out of the log and out of errors.
    pub(crate) is_rendered_file: bool,
}

impl CapturedOutput {
    fn new(bytes_max: usize, is_rendered_file: bool) -> Arc<CapturedOutput> {
        Arc::new(CapturedOutput { bytes: Mutex::default(), bytes_max, is_rendered_file })
    }

    pub(crate) fn append(&self, more: &[u8]) {
        let mut bytes = self.bytes.lock();
        let room = self.bytes_max - bytes.len();
        bytes.extend_from_slice(&more[..more.len().min(room)]);
    }

    /// The text that messages may quote.
    fn text(&self) -> String {
        if self.is_rendered_file { String::new() } else { String::from_utf8_lossy(&self.bytes.lock()).into_owned() }
    }
}

impl RunState {
    /// Records an exit code, and returns the error that ends the run.
    pub(crate) fn exit_program(&self, code: u32) -> wasmtime::Error {
        if let Some(command) = &self.command {
            command.exit_code.get_or_init(|| code);
        }
        I32Exit(code.cast_signed()).into()
    }
}

impl exit::Host for RunState {
    fn exit(&mut self, status: Result<(), ()>) -> wasmtime::Result<()> {
        Err(I32Exit(status.is_err().into()).into())
    }

    fn exit_with_code(&mut self, code: u8) -> wasmtime::Result<()> {
        Err(self.exit_program(code.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_of_a_failed_command_decides_only_without_an_exit_code() {
        for (code, stdout, stderr, status) in [
            (None, "WARNING: warm", "", Status::Warning),
            (None, "", "WARNING: warm", Status::Warning),
            (None, "WARNING: warm", "CRITICAL: no fan", Status::Critical),
            (None, "OK", "", Status::Critical),
            (Some(1), "CRITICAL", "", Status::Warning),
            (Some(2), "WARNING", "", Status::Critical),
        ] {
            let command = Invocation::of_check("{}", &Limits::default());
            command.stdout.append(stdout.as_bytes());
            command.stderr.append(stderr.as_bytes());
            code.into_iter().for_each(|code| command.exit_code.set(code).unwrap());
            assert_eq!(command.outcome(false).status, status, "{stdout} {stderr}");
        }
    }
}
