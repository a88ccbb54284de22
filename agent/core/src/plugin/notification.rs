//! The input of a notifier plugin. `wit/notify.wit` defines the same types for plugins.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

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
    /// No check is critical.
    Warning,
    /// At least one check is critical.
    Critical,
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
