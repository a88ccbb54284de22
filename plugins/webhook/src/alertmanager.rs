//! Alertmanager's API v2. An alert is identified by its labels, and fires until its end time.
//!
//! The agent sends a failure only once, so the failure's alert has an end time in the far future. The recovery moves
//! that end time to the past.

use std::time::{Duration, UNIX_EPOCH};

use lictor_plugin::Result;
use lictor_plugin::http::{Request, Response};
use lictor_plugin::notify::{Event, Notification, Severity, severity_name};
use serde_json::{Value, json};

use crate::{format_check_outputs, send_json};

/// The end time of a firing alert: the year 2200, in Unix milliseconds.
const FIRING_ALERT_END_MS: u64 = 7_258_118_400_000;

pub fn deliver(request: &Request, notification: &Notification) -> Result<()> {
    let end_ms = notification.occurred_at_ms;
    let response = send_json(request.clone(), &build_alerts_payload(notification, end_ms))?;
    // Alertmanager keeps the later end time if the new end time is still in the future by its own clock. The alert
    // would then fire forever, so send it again with Alertmanager's current time.
    if let Some(receiver_ms) = parse_date_header_ms(&response).filter(|receiver_ms| *receiver_ms < end_ms)
        && severity_of_resolved_alert(notification).is_some()
    {
        send_json(request.clone(), &build_alerts_payload(notification, receiver_ms))?;
    }
    Ok(())
}

/// Returns the severity of the alert that this notification ends, if any. The severity is a label, so a change of
/// severity ends one Alertmanager alert and starts another.
fn severity_of_resolved_alert(notification: &Notification) -> Option<Severity> {
    match notification.event {
        Event::Recovery => Some(notification.severity),
        Event::Failure => notification.previous_severity.filter(|previous| *previous != notification.severity),
        Event::Test => None,
    }
}

fn build_alerts_payload(notification: &Notification, end_ms: u64) -> Value {
    let with_times = |severity, end_ms: u64| {
        let mut alert = build_alert(notification, severity);
        alert["startsAt"] = format_rfc3339(notification.started_at_ms.min(end_ms)).into();
        alert["endsAt"] = format_rfc3339(end_ms).into();
        alert
    };
    let firing = match notification.event {
        Event::Failure => Some(with_times(notification.severity, FIRING_ALERT_END_MS)),
        // An alert without times ends after Alertmanager's resolve_timeout.
        Event::Test => Some(build_alert(notification, notification.severity)),
        Event::Recovery => None,
    };
    firing
        .into_iter()
        .chain(severity_of_resolved_alert(notification).map(|severity| with_times(severity, end_ms)))
        .collect()
}

fn build_alert(notification: &Notification, severity: Severity) -> Value {
    let name = if notification.event == Event::Test { "LictorTest" } else { "LictorAlert" };
    let mut labels = json!({"alertname": name, "severity": severity_name(severity)});
    // A configured label may replace the alert's name, but not its severity. If the severity were constant, the old and
    // new alerts would have the same labels, and an update would end the alert that it starts.
    for (name, value) in notification.labels.iter().filter(|(name, _)| name != "severity") {
        labels[name] = value.as_str().into();
    }
    let annotations = json!({"summary": notification.title, "description": format_check_outputs(notification), "alert_id": notification.alert_id});
    json!({"labels": labels, "annotations": annotations})
}

fn parse_date_header_ms(response: &Response) -> Option<u64> {
    let (_, date) = response.headers.iter().find(|(name, _)| name == "date")?;
    let time = httpdate::parse_http_date(str::from_utf8(date).ok()?).ok()?;
    u64::try_from(time.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok()
}

/// Formats a time as in RFC 3339.
pub fn format_rfc3339(unix_ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(unix_ms.min(FIRING_ALERT_END_MS))).to_string()
}
