//! The input types of a notifier, and the functions that control retries. See [`notifier!`](crate::notifier).

use std::time::Duration;

use serde_json::{Map, Value, json};

pub use crate::bindings::notifier::exports::lictor::plugin::notifier::{AffectedCheck, Event, Notification, Severity};
use crate::bindings::notifier::lictor::plugin::delivery;
pub use crate::bindings::repeater::exports::lictor::plugin::repeater::OpenAlert;

/// Sets the minimum delay before the agent's next delivery attempt. The delay applies if this run returns an error. The
/// agent never waits longer than an hour.
pub fn retry_after(delay: Duration) {
    delivery::retry_after(u32::try_from(delay.as_millis().div_ceil(1000)).unwrap_or(u32::MAX));
}

/// If this run returns an error, makes the agent drop the current message instead of retrying it, and continue with the
/// next one. Do not call this function for an error that an operator can repair, such as a wrong password or URL.
pub fn retry_never() {
    delivery::retry_never();
}

/// Returns the name of a severity: `warning` or `critical`.
pub fn severity_name(severity: Severity) -> &'static str {
    match severity {
        Severity::Warning => "warning",
        Severity::Critical => "critical",
    }
}

/// Converts the notification to a JSON object. The field names match those of the WIT record, and `labels` is an
/// object.
pub fn to_json(notification: &Notification) -> Value {
    let event = match notification.event {
        Event::Failure => "failure",
        Event::Recovery => "recovery",
        Event::Test => "test",
    };
    let labels: Map<_, _> = notification.labels.iter().map(|(name, value)| (name.clone(), json!(value))).collect();
    let checks = notification.checks.iter().map(|AffectedCheck { id, name, service, status, output }| {
        json!({"id": id, "name": name, "service": service, "status": status, "output": output})
    });
    json!({
        "id": notification.id,
        "alert_id": notification.alert_id,
        "event": event,
        "severity": severity_name(notification.severity),
        "previous_severity": notification.previous_severity.map(severity_name),
        "title": notification.title,
        "labels": labels,
        "started_at_ms": notification.started_at_ms,
        "occurred_at_ms": notification.occurred_at_ms,
        "checks": checks.collect::<Vec<_>>(),
    })
}
