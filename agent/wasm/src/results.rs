//! Validates guest results against the rules of `wit/`, and truncates, drops or rejects invalid parts.

use agent_node_rules::plugin::notification::RetryTiming;

use crate::bindings::exports::lictor::plugin::{check, renderer};
use crate::failure::format_size;
use crate::{CheckOutcome, Failure, FailureKind, File, Limits, RunReport, Status};

/// The maximum number of files per render.
const FILES_MAX: usize = 1024;
/// The maximum length of a file path, in bytes.
const PATH_BYTES_MAX: usize = 1024;
/// The maximum length of an error that a plugin returns, in bytes.
const ERROR_BYTES_MAX: usize = 4 << 10;

impl<T> RunReport<Result<T, Failure>> {
    /// Maps a successful result. If `f` fails, the failure also lists the operations that were denied during the run.
    pub(crate) fn map<U>(self, f: impl FnOnce(T) -> Result<U, FailureKind>) -> RunReport<Result<U, Failure>> {
        let RunReport { result, usage, reads, denied } = self;
        let result = result.and_then(|value| f(value).map_err(|kind| Failure::with_denials(kind, &denied)));
        RunReport { result, usage, reads, denied }
    }
}

pub(crate) fn validate_check_outcome(outcome: check::Outcome, limits: &Limits) -> CheckOutcome {
    let check::Outcome { status, mut output, metrics } = outcome;
    let max = usize::try_from(limits.output_bytes).unwrap_or(usize::MAX);
    output.truncate(output.floor_char_boundary(max));
    output.shrink_to_fit();
    let status = match status {
        check::Status::Passing => Status::Passing,
        check::Status::Warning => Status::Warning,
        check::Status::Critical => Status::Critical,
    };
    let (metrics, metric_errors) = crate::metrics::validate(metrics);
    CheckOutcome { status, output, metrics, metric_errors }
}

/// Wraps the error text that a notifier or discoverer returned in a `FailureKind`. The text is reduced to one line,
/// because it is shown in logs and terminals.
pub(crate) fn failure_from_plugin_error(text: String, retry: RetryTiming) -> FailureKind {
    FailureKind::Reported(truncate_error(text).replace(char::is_control, " "), retry)
}

fn truncate_error(mut error: String) -> String {
    error.truncate(error.floor_char_boundary(ERROR_BYTES_MAX));
    error
}

pub(crate) fn validate_rendered_files(
    rendered: Result<Vec<renderer::File>, String>,
    limits: &Limits,
) -> Result<Vec<File>, FailureKind> {
    let files = rendered.map_err(|text| FailureKind::Renderer(truncate_error(text)))?;
    let broken = |why: String| Err(FailureKind::InvalidResult(why));
    if files.len() > FILES_MAX {
        return broken(format!("the renderer generated {} files, but the limit is {FILES_MAX}", files.len()));
    }
    let size: u64 = files.iter().map(|file| (file.path.len() + file.content.len()) as u64).sum();
    if size > limits.files_bytes {
        return broken(format!(
            "the generated files total {}, but the limit is {}; raise limits.files",
            format_size(size),
            format_size(limits.files_bytes)
        ));
    }
    let mut paths = std::collections::BTreeSet::new();
    for renderer::File { path, .. } in &files {
        if !is_safe_relative_path(path) {
            return broken(format!(
                "the file path {:?} must be relative and must not contain . or .. segments",
                crate::run_log::sanitize_line(path)
            ));
        }
        if !paths.insert(path) {
            return broken(format!("duplicate file path {path:?}"));
        }
    }
    Ok(files.into_iter().map(|renderer::File { path, content }| File { path, content }).collect())
}

fn is_safe_relative_path(path: &str) -> bool {
    let plain = |segment: &str| !matches!(segment, "" | "." | "..");
    path.is_empty() || (path.len() <= PATH_BYTES_MAX && path.split('/').all(plain) && !path.contains(['\0', '\\']))
}
