//! Alertmanager's API v2. An alert is identified by its labels, and fires until its end time.
//!
//! A firing alert has an end time in the far future, so that an outage of the uplink does not look like a recovery. A
//! recovery notification moves that end time to the past. Alertmanager loses its alerts when it restarts, so the
//! notifier sends the open alerts again periodically.

use std::time::{Duration, UNIX_EPOCH};

use lictor_plugin::Result;
use lictor_plugin::http::{Request, Response};
use lictor_plugin::notify::{Event, Notification, OpenAlert, Severity, severity_name};
use serde_json::{Value, json};

use crate::receiver::{date_header, send_json};

/// The end time of a firing alert: the year 2200, in Unix milliseconds.
const FAR_FUTURE_MS: u64 = 7_258_118_400_000;

pub fn deliver(request: &Request, notification: &Notification) -> Result<()> {
    let end_ms = notification.occurred_at_ms;
    let response = send_json(request.clone(), &build_alerts_payload(notification, end_ms))?;
    // If Alertmanager's clock is behind, the end time that was just sent lies in its future. Alertmanager then keeps
    // the far-future end time that the alert already has, and the alert would fire forever. So resolve the alert again,
    // with Alertmanager's own time as the end time.
    if let Some(receiver_ms) = parse_date_header_ms(&response).filter(|receiver_ms| *receiver_ms < end_ms)
        && severity_of_resolved_alert(notification).is_some()
    {
        send_json(request.clone(), &build_alerts_payload(notification, receiver_ms))?;
    }
    Ok(())
}

pub fn resend_open_alerts(request: Request, alerts: &[OpenAlert]) -> Result<()> {
    let payload = alerts.iter().map(|alert| build_alert_with_end_time(alert, FAR_FUTURE_MS)).collect();
    send_json(request, &payload).map(drop)
}

/// Returns the severity of the alert that this notification resolves, if any.
///
/// Alertmanager identifies an alert by its labels, which include the severity. A change from warning to critical
/// therefore resolves the warning alert and starts a critical alert.
fn severity_of_resolved_alert(notification: &Notification) -> Option<Severity> {
    match notification.event {
        Event::Recovery => Some(notification.severity),
        Event::Failure => notification.previous_severity.filter(|previous| *previous != notification.severity),
        Event::Test => None,
    }
}

fn build_alerts_payload(notification: &Notification, end_ms: u64) -> Value {
    let with_severity = |severity| OpenAlert {
        alert_id: notification.alert_id.clone(),
        severity: severity_name(severity).to_owned(),
        title: notification.title.clone(),
        labels: notification.labels.clone(),
        started_at_ms: notification.started_at_ms,
        outputs: notification.checks.iter().map(|check| check.output.clone()).collect(),
    };
    let current = with_severity(notification.severity);
    let firing = match notification.event {
        Event::Failure => Some(build_alert_with_end_time(&current, FAR_FUTURE_MS)),
        // Set no start or end time, so that the test alert ends after Alertmanager's `resolve_timeout`.
        Event::Test => Some(build_alert("LictorTest", &current)),
        Event::Recovery => None,
    };
    let resolved = severity_of_resolved_alert(notification).map(with_severity);
    firing.into_iter().chain(resolved.map(|alert| build_alert_with_end_time(&alert, end_ms))).collect()
}

fn build_alert_with_end_time(alert: &OpenAlert, end_ms: u64) -> Value {
    let mut built = build_alert("LictorAlert", alert);
    built["startsAt"] = format_rfc3339(alert.started_at_ms.min(end_ms)).into();
    built["endsAt"] = format_rfc3339(end_ms).into();
    built
}

fn build_alert(name: &str, alert: &OpenAlert) -> Value {
    let mut labels = json!({"alertname": name, "severity": alert.severity});
    // A configured label may replace `alertname`, but not `severity`. A change of severity ends the old alert and
    // starts a new one. The two alerts need different `severity` labels, or ending the old one would also end the new
    // one.
    for (name, value) in alert.labels.iter().filter(|(name, _)| name != "severity") {
        labels[name] = value.as_str().into();
    }
    let description = crate::join_outputs(&alert.outputs);
    let annotations = json!({"summary": alert.title, "description": description, "alert_id": alert.alert_id});
    json!({"labels": labels, "annotations": annotations})
}

fn parse_date_header_ms(response: &Response) -> Option<u64> {
    u64::try_from(date_header(response)?.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok()
}

/// Formats a time as in RFC 3339.
pub fn format_rfc3339(unix_ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(unix_ms.min(FAR_FUTURE_MS))).to_string()
}
