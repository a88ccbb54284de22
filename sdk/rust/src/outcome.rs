//! The result of a check run, with builder methods.

use crate::bindings::check::exports::lictor::plugin::check as wit;

/// The status of a check, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Status {
    /// The target is healthy.
    Passing,
    /// The target works but needs attention.
    Warning,
    /// The target is failing.
    Critical,
}

/// The result of a check run: a status, human-readable output and metrics.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The check status.
    pub status: Status,
    /// The human-readable output.
    pub output: String,
    metrics: Vec<wit::Metric>,
}

impl Outcome {
    /// Creates an outcome with this status.
    pub fn new(status: Status, output: impl Into<String>) -> Outcome {
        Outcome { status, output: output.into(), metrics: Vec::new() }
    }

    /// Creates a passing outcome.
    pub fn passing(output: impl Into<String>) -> Outcome {
        Outcome::new(Status::Passing, output)
    }

    /// Creates a warning outcome.
    pub fn warning(output: impl Into<String>) -> Outcome {
        Outcome::new(Status::Warning, output)
    }

    /// Creates a critical outcome. Returning an error has the same effect.
    pub fn critical(output: impl Into<String>) -> Outcome {
        Outcome::new(Status::Critical, output)
    }

    /// Adds a gauge. The name may contain only `a-z`, `0-9` and `_`.
    #[must_use]
    pub fn gauge(self, name: &str, value: f64) -> Outcome {
        self.metric(name, wit::Kind::Gauge, value, &[])
    }

    /// Adds a gauge with up to 8 labels.
    #[must_use]
    pub fn gauge_with(self, name: &str, value: f64, labels: &[(&str, &str)]) -> Outcome {
        self.metric(name, wit::Kind::Gauge, value, labels)
    }

    /// Adds a counter. `value` is the increment since the last run.
    #[must_use]
    pub fn counter(self, name: &str, value: f64) -> Outcome {
        self.metric(name, wit::Kind::Counter, value, &[])
    }

    /// Adds a counter with up to 8 labels.
    #[must_use]
    pub fn counter_with(self, name: &str, value: f64, labels: &[(&str, &str)]) -> Outcome {
        self.metric(name, wit::Kind::Counter, value, labels)
    }

    fn metric(mut self, name: &str, kind: wit::Kind, value: f64, labels: &[(&str, &str)]) -> Outcome {
        let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        self.metrics.push(wit::Metric { name: name.into(), kind, value, labels });
        self
    }

    pub(crate) fn into_wit(self) -> wit::Outcome {
        let status = match self.status {
            Status::Passing => wit::Status::Passing,
            Status::Warning => wit::Status::Warning,
            Status::Critical => wit::Status::Critical,
        };
        wit::Outcome { status, output: self.output, metrics: self.metrics }
    }
}
