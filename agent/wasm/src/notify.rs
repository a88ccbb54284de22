//! Converts notifications and open alerts to the types of `wit/notify.wit`.

use agent_node_rules::plugin::notification::{AffectedCheck, Event, Notification, RepeatedAlert, Severity};

use crate::bindings::exports::lictor::plugin::notifier as wit;
use crate::bindings::exports::lictor::plugin::repeater::OpenAlert;

pub(crate) fn convert_notification(notification: &Notification) -> wit::Notification {
    let Notification {
        id,
        alert_id,
        event,
        severity,
        previous_severity,
        title,
        labels,
        started_at_ms,
        occurred_at_ms,
        checks,
    } = notification.clone();
    let event = match event {
        Event::Failure => wit::Event::Failure,
        Event::Recovery => wit::Event::Recovery,
        Event::Test => wit::Event::Test,
    };
    let convert = |severity| match severity {
        Severity::Warning => wit::Severity::Warning,
        Severity::Critical => wit::Severity::Critical,
    };
    let severity = convert(severity);
    let previous_severity = previous_severity.map(convert);
    let check =
        |AffectedCheck { id, name, service, status, output }| wit::AffectedCheck { id, name, service, status, output };
    let labels = labels.into_iter().collect();
    let checks = checks.into_iter().map(check).collect();
    wit::Notification {
        id,
        alert_id,
        event,
        severity,
        previous_severity,
        title,
        labels,
        started_at_ms,
        occurred_at_ms,
        checks,
    }
}

pub(crate) fn convert_repeated_alert(alert: &RepeatedAlert) -> OpenAlert {
    let RepeatedAlert { alert_id, severity, title, labels, started_at_ms, outputs } = alert.clone();
    let severity = severity.as_str().to_owned();
    let labels = labels.into_iter().collect();
    OpenAlert { alert_id, severity, title, labels, started_at_ms, outputs }
}
