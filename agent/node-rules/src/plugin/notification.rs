//! The input and the result of a notifier plugin. `wit/notify.wit` defines the same types for plugins.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The longest retry delay that an alert receiver can request. Without this limit, one wrong response could stop alerts
/// for days.
const REQUESTED_RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);

/// What happened to an alert.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Event {
    /// The alert started, or its severity changed.
    Failure,
    /// The alert ended.
    Recovery,
    /// An operator requested a sample notification.
    Test,
}

/// The worst status among an alert's checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The worst check status is warning.
    Warning,
    /// At least one check is critical.
    Critical,
}

impl Severity {
    /// Returns `warning` or `critical`.
    pub fn as_str(self) -> &'static str {
        match self {
            Severity::Warning => "warning",
            Severity::Critical => "critical",
        }
    }
}

/// A health check that belongs to an alert.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AffectedCheck {
    /// The check's ID on its node.
    pub id: String,
    /// The check's name.
    pub name: String,
    /// The service's name; empty for a node check.
    pub service: String,
    /// `passing`, `warning` or `critical`.
    pub status: String,
    /// The check's output.
    pub output: String,
}

/// One notification about an alert.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notification {
    /// The notification's ID, which is the same in every delivery attempt.
    pub id: String,
    /// The alert's ID, which is the same for a failure and its recovery.
    pub alert_id: String,
    /// The event that caused the notification.
    pub event: Event,
    /// How serious the failure is or was.
    pub severity: Severity,
    /// The severity in the alert's previous notification, if there was a previous notification.
    pub previous_severity: Option<Severity>,
    /// A one-line summary.
    pub title: String,
    /// The labels that identify the subject of the alert. They are the same for a failure and its recovery.
    pub labels: BTreeMap<String, String>,
    /// When the alert started, in milliseconds since 1970.
    pub started_at_ms: u64,
    /// When this event happened, in milliseconds since 1970.
    pub occurred_at_ms: u64,
    /// The affected checks.
    pub checks: Vec<AffectedCheck>,
}

impl Notification {
    /// Returns a sample notification for testing a notifier.
    pub fn sample(datacenter: &str, node: &str, now_ms: u64) -> Notification {
        let check = AffectedCheck {
            id: "example".to_owned(),
            name: "Example check".to_owned(),
            service: "example".to_owned(),
            status: "critical".to_owned(),
            output: "This is a test. No check is failing.".to_owned(),
        };
        Notification {
            id: format!("test-{now_ms}"),
            alert_id: format!("test-{now_ms}"),
            event: Event::Test,
            severity: Severity::Critical,
            previous_severity: None,
            title: format!("Test notification from {node} in {datacenter}"),
            labels: [("datacenter".to_owned(), datacenter.to_owned()), ("node".to_owned(), node.to_owned())].into(),
            started_at_ms: now_ms,
            occurred_at_ms: now_ms,
            checks: vec![check],
        }
    }
}

/// An open alert that is sent to the receiver again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepeatedAlert {
    /// The alert's ID, the same as in its earlier notifications.
    pub alert_id: String,
    /// The severity in the alert's latest notification.
    pub severity: Severity,
    /// A one-line summary.
    pub title: String,
    /// The labels that identify the subject of the alert, the same as in its earlier notifications.
    pub labels: BTreeMap<String, String>,
    /// When the alert started, in milliseconds since 1970.
    pub started_at_ms: u64,
    /// The current output of each affected check.
    pub outputs: Vec<String>,
}

/// When a failed delivery can be tried again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetryTiming {
    /// After the usual backoff.
    #[default]
    Soon,
    /// After the delay that the receiver requested.
    After(Duration),
    /// The receiver will never accept this message.
    Never,
}

impl RetryTiming {
    /// The shortest time to wait before the next attempt.
    pub fn minimum_delay(self) -> Duration {
        match self {
            RetryTiming::After(delay) => delay.min(REQUESTED_RETRY_DELAY_MAX),
            RetryTiming::Soon | RetryTiming::Never => Duration::ZERO,
        }
    }
}

/// A failed delivery attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct DeliveryError {
    /// The cause.
    pub message: String,
    /// When to try again.
    pub retry: RetryTiming,
}

impl DeliveryError {
    /// Creates an error for a delivery that can be retried after the usual backoff.
    pub fn temporary(cause: impl ToString) -> DeliveryError {
        DeliveryError { message: cause.to_string(), retry: RetryTiming::Soon }
    }
}
