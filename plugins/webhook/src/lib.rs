//! A notifier that posts each message to a URL.
//!
//! The URL may be a secret, so no error contains it.

mod alertmanager;
mod chat;
mod receiver;

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lictor_plugin::http::Request;
use lictor_plugin::notify::{Notification, OpenAlert, to_json};
use lictor_plugin::{Context, Result, bail, ensure};
use serde::Deserialize;

use receiver::{send_body, send_json};

/// The default request timeout. It is shorter than the default `limits.wall`, so that an unresponsive receiver causes a
/// request timeout error instead of a wall time error.
const TIMEOUT_SECONDS: u64 = 8;

/// The default time between repeats of the open alerts. Prometheus uses the same interval.
const REPEAT_INTERVAL_SECONDS_DEFAULT: u32 = 60;

const OMITTED_OUTPUT: &str = "(The output is omitted, because the receiver rejected it.)";

#[derive(Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Format {
    #[default]
    Generic,
    Slack,
    Ntfy,
    Alertmanager,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Config {
    url: Option<String>,
    url_env: Option<String>,
    format: Format,
    token_env: Option<String>,
    username: Option<String>,
    password_env: Option<String>,
    labels: BTreeMap<String, String>,
    timeout_seconds: Option<u64>,
    repeat_seconds: Option<u32>,
}

lictor_plugin::notifier! {
    summary: "Sends alerts to an HTTP endpoint, Slack, ntfy or Alertmanager.",
    schema: include_str!("../config.schema.json"),
    wants: { urls: ["the receiver's URL"], environment: ["the variables in `url_env`, `token_env` and `password_env`"] },
    notify: notify,
}

lictor_plugin::repeater! { repeat: repeat_open_alerts }

fn notify(config: Config, mut notification: Notification) -> Result<()> {
    let request = config.request()?.header("idempotency-key", &notification.id);
    config.add_labels(&mut notification.labels)?;
    let mut result = deliver(config.format, &request, &notification);
    // If the receiver rejects the message, retry without the check output. The output is the usual reason for a
    // rejection, and an alert without output is better than no alert.
    if result.as_ref().is_err_and(receiver::is_content_rejected) && !format_check_outputs(&notification).is_empty() {
        notification.checks.iter_mut().for_each(|check| check.output = OMITTED_OUTPUT.to_owned());
        result = deliver(config.format, &request, &notification);
    }
    result.inspect_err(receiver::schedule_retry)
}

fn deliver(format: Format, request: &Request, notification: &Notification) -> Result<()> {
    match format {
        Format::Generic => send_json(request.clone(), &to_json(notification)).map(drop),
        Format::Slack => send_json(request.clone(), &chat::slack_payload(notification)).map(drop),
        Format::Ntfy => {
            send_body(chat::add_ntfy_headers(request.clone(), notification), chat::ntfy_body(notification)).map(drop)
        }
        Format::Alertmanager => alertmanager::deliver(request, notification),
    }
}

/// Sends the open alerts again, but only to Alertmanager. In a chat, each repeat would appear as another message.
fn repeat_open_alerts(config: Config, mut alerts: Vec<OpenAlert>) -> Result<Option<u32>> {
    let seconds = config.repeat_seconds.unwrap_or(REPEAT_INTERVAL_SECONDS_DEFAULT);
    if config.format != Format::Alertmanager || seconds == 0 {
        return Ok(None);
    }
    alerts.iter_mut().try_for_each(|alert| config.add_labels(&mut alert.labels))?;
    alertmanager::resend_open_alerts(config.request()?, &alerts).inspect_err(receiver::schedule_retry)?;
    Ok(Some(seconds))
}

impl Config {
    /// Adds the configured labels to `labels`. Never replaces a label that the agent has set, because the agent's
    /// labels identify the alert.
    fn add_labels(&self, labels: &mut Vec<(String, String)>) -> Result<()> {
        for (name, value) in &self.labels {
            let is_valid = name.starts_with(|first: char| !first.is_ascii_digit())
                && name.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_');
            ensure!(is_valid, "labels: {name:?} is not a label name: use letters, digits and _, and no leading digit");
            if labels.iter().all(|(known, _)| known != name) {
                labels.push((name.clone(), value.clone()));
            }
        }
        Ok(())
    }

    /// Builds a POST request with the configured URL and credentials.
    fn request(&self) -> Result<Request> {
        let url = match (&self.url, &self.url_env) {
            (Some(url), None) => url.clone(),
            (None, Some(name)) => read_env_variable(name)?.trim().to_owned(),
            _ => bail!("config: set exactly one of url and url_env"),
        };
        ensure!(
            self.repeat_seconds.is_none() || self.format == Format::Alertmanager,
            "config: repeat_seconds applies only to the alertmanager format: remove it"
        );
        let authority = url.split('/').nth(2).unwrap_or_default();
        ensure!(
            !authority.contains('@'),
            "config: the URL must not contain credentials: use username and password_env"
        );
        let timeout = Duration::from_secs(self.timeout_seconds.unwrap_or(TIMEOUT_SECONDS));
        let request = Request::new("POST", &url).timeout(timeout);
        let authorization = match (&self.token_env, &self.username, &self.password_env) {
            (None, None, None) => return Ok(request),
            (Some(name), None, None) => format!("Bearer {}", read_env_variable(name)?.trim()),
            (None, Some(user), Some(name)) => {
                format!("Basic {}", STANDARD.encode(format!("{user}:{}", read_env_variable(name)?)))
            }
            _ => bail!("config: set either token_env, or both username and password_env"),
        };
        Ok(request.header("authorization", &authorization))
    }
}

fn read_env_variable(name: &str) -> Result<String> {
    let value = std::env::var(name).ok();
    value.with_context(|| format!("environment variable {name} is not set, or not listed in allow.environment"))
}

/// Returns the outputs of the notification's checks as one string.
fn format_check_outputs(notification: &Notification) -> String {
    join_outputs(notification.checks.iter().map(|check| &check.output))
}

fn join_outputs<'a>(outputs: impl IntoIterator<Item = &'a String>) -> String {
    let outputs = outputs.into_iter().map(|output| output.trim()).filter(|output| !output.is_empty());
    outputs.collect::<Vec<_>>().join("\n")
}
