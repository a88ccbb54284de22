//! Validates guest results against the rules of `wit/`, and truncates, drops or rejects invalid parts.

use agent_core::plugin::notification::Retry;

use crate::bindings::exports::lictor::plugin::{check, renderer};
use crate::failure::format_size;
use crate::{CheckOutcome, Failure, FailureKind, File, Limits, Metric, MetricKind, RunReport, Status};

/// The maximum number of metrics per check.
const METRICS_MAX: usize = 32;
/// The maximum number of labels per metric.
const LABELS_MAX: usize = 8;
/// The maximum size of a label name or value, in bytes.
const LABEL_BYTES_MAX: usize = 128;
/// The maximum number of files per render.
const FILES_MAX: usize = 1024;
/// The maximum length of a file path, in bytes.
const PATH_BYTES_MAX: usize = 1024;
/// The maximum length of an error that a plugin returns, in bytes.
const ERROR_BYTES_MAX: usize = 4 << 10;

impl<T> RunReport<Result<T, Failure>> {
    /// Maps a successful result. If `f` fails, the run's denials are attached to the failure.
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
    CheckOutcome {
        status,
        output,
        metrics: metrics.into_iter().take(METRICS_MAX).filter_map(validate_metric).collect(),
    }
}

fn validate_metric(metric: check::Metric) -> Option<Metric> {
    let check::Metric { name, kind, value, labels } = metric;
    let kind = match kind {
        check::Kind::Gauge => MetricKind::Gauge,
        check::Kind::Counter => MetricKind::Counter,
    };
    let is_counted_down = kind == MetricKind::Counter && value < 0.0;
    let labels_fit = labels.len() <= LABELS_MAX
        && labels
            .iter()
            .all(|(label, value)| is_valid_metric_identifier(label, LABEL_BYTES_MAX) && value.len() <= LABEL_BYTES_MAX);
    (is_valid_metric_identifier(&name, 64) && value.is_finite() && !is_counted_down && labels_fit).then_some(Metric {
        name,
        kind,
        value,
        labels,
    })
}

fn is_valid_metric_identifier(text: &str, max: usize) -> bool {
    (1..=max).contains(&text.len()) && text.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'_'))
}

/// Converts a notifier's or discoverer's error to one line, because it is shown in logs and terminals.
pub(crate) fn reported_failure(text: String, retry: Retry) -> FailureKind {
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
                crate::lines::sanitize_line(path)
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
