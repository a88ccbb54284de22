//! The payloads for Slack and ntfy. Titles and check output are untrusted, and must not become markup or headers.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lictor_plugin::http::Request;
use lictor_plugin::notify::{Event, Notification, Severity};
use serde_json::{Value, json};

use crate::format_check_outputs;

/// The size limit of the text in a Slack section. Slack rejects a section of more than 3,000 characters.
const SLACK_BYTES_MAX: usize = 2900;

/// The size limit of the text in an ntfy body. ntfy turns a body of more than 4,096 bytes into an attachment.
const NTFY_BYTES_MAX: usize = 3000;

/// Builds the Slack payload. Slack shows the blocks, which are plain text, and uses `text` for push notifications.
pub fn slack_payload(notification: &Notification) -> Value {
    let plain = |text: &str| json!({"type": "plain_text", "text": escape_for_slack(text), "emoji": false});
    let parts = [notification.title.clone(), format_check_outputs(notification)];
    let sections =
        parts.iter().filter(|text| !text.is_empty()).map(|text| json!({"type": "section", "text": plain(text)}));
    let footer = json!({"type": "context", "elements": [plain(&footer(notification))]});
    json!({
        "text": escape_for_slack(&notification.title),
        "mrkdwn": false,
        "parse": "none",
        "unfurl_links": false,
        "unfurl_media": false,
        "blocks": sections.chain([footer]).collect::<Vec<_>>(),
    })
}

fn escape_for_slack(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        match character {
            _ if escaped.len() >= SLACK_BYTES_MAX => return escaped + "...",
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            other => escaped.push(other),
        }
    }
    escaped
}

pub fn add_ntfy_headers(request: Request, notification: &Notification) -> Request {
    let (priority, tag) = match (notification.event, notification.severity) {
        (Event::Failure, Severity::Critical) => ("high", "rotating_light"),
        (Event::Failure, Severity::Warning) => ("default", "warning"),
        (Event::Recovery, _) => ("default", "white_check_mark"),
        (Event::Test, _) => ("default", "test_tube"),
    };
    let request = request.header("content-type", "text/plain; charset=utf-8");
    request.header("title", &encode_header_value(&notification.title)).header("priority", priority).header("tags", tag)
}

pub fn ntfy_body(notification: &Notification) -> String {
    let details = format_check_outputs(notification);
    let details = &details[..details.floor_char_boundary(NTFY_BYTES_MAX)];
    format!("{details}\n\n{}", footer(notification)).trim_start().to_owned()
}

/// Encodes a header value as in RFC 2047, unless it is printable ASCII. Text that already looks encoded is encoded too,
/// so that the receiver shows it literally.
fn encode_header_value(text: &str) -> String {
    match text.bytes().all(|byte| (b' '..=b'~').contains(&byte)) && !text.contains("=?") {
        true => text.to_owned(),
        false => format!("=?UTF-8?B?{}?=", STANDARD.encode(text)),
    }
}

/// Builds a footer with the notification's datacenter, time and ID, because a message may arrive late or twice.
fn footer(notification: &Notification) -> String {
    let datacenter = notification.labels.iter().find(|(name, _)| name == "datacenter");
    let place = datacenter.map(|(_, datacenter)| format!("{datacenter}, ")).unwrap_or_default();
    format!("{place}{}, message {}", crate::alertmanager::format_rfc3339(notification.occurred_at_ms), notification.id)
}
