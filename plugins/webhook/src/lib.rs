//! A notifier that posts each message to a URL.
//!
//! The URL may be a secret, so no error contains it.

mod alertmanager;
mod chat;

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lictor_plugin::http::{Request, Response};
use lictor_plugin::notify::{Notification, to_json};
use lictor_plugin::{Context, Result, anyhow, bail, ensure};
use serde::Deserialize;
use serde_json::Value;

/// The size limit for quoting a response body in an error, in bytes. A longer body is omitted rather than truncated,
/// because the agent cannot recognize and redact a partial secret.
const QUOTED_RESPONSE_BYTES_MAX: usize = 300;

/// The default request timeout. It is shorter than the default `limits.wall`, so that an unresponsive receiver causes a
/// request timeout error instead of a wall time error.
const TIMEOUT_SECONDS: u64 = 8;

#[derive(Clone, Copy, Default, Deserialize)]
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
}

lictor_plugin::notifier! {
    summary: "Sends alerts to an HTTP endpoint, Slack, ntfy or Alertmanager.",
    schema: include_str!("../config.schema.json"),
    wants: { urls: ["the receiver's URL"], environment: ["the variables in `url_env`, `token_env` and `password_env`"] },
    notify: notify,
}

fn notify(config: Config, mut notification: Notification) -> Result<()> {
    let request = config.request()?.header("idempotency-key", &notification.id);
    for (name, value) in config.labels {
        let is_valid = name.starts_with(|first: char| !first.is_ascii_digit())
            && name.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_');
        ensure!(is_valid, "labels: {name:?} is not a label name: use letters, digits and _, and no leading digit");
        // The agent's labels identify the alert, so configured labels do not replace them.
        if notification.labels.iter().all(|(known, _)| *known != name) {
            notification.labels.push((name, value));
        }
    }
    match config.format {
        Format::Generic => send_json(request, &to_json(&notification)).map(drop),
        Format::Slack => send_json(request, &chat::slack_payload(&notification)).map(drop),
        Format::Ntfy => {
            send_body(chat::add_ntfy_headers(request, &notification), chat::ntfy_body(&notification)).map(drop)
        }
        Format::Alertmanager => alertmanager::deliver(&request, &notification),
    }
}

impl Config {
    /// Builds a POST request with the configured URL and credentials.
    fn request(&self) -> Result<Request> {
        let url = match (&self.url, &self.url_env) {
            (Some(url), None) => url.clone(),
            (None, Some(name)) => read_env_variable(name)?.trim().to_owned(),
            _ => bail!("config: set exactly one of url and url_env"),
        };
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

fn send_json(request: Request, body: &Value) -> Result<Response> {
    send_body(request.header("content-type", "application/json"), body.to_string())
}

/// Sends a request with this body. Some receivers reject chunked requests, so `Content-Length` is set.
fn send_body(request: Request, body: String) -> Result<Response> {
    let request = request.header("content-length", &body.len().to_string()).body(body);
    let response = request.send().map_err(|error| anyhow!("the request failed: {}", error.root_cause()))?;
    match (response.status, response.body.len()) {
        (200..300, _) => Ok(response),
        (status, 1..=QUOTED_RESPONSE_BYTES_MAX) => {
            bail!("the receiver responded with status {status}: {}", response.text().trim())
        }
        (status, _) => bail!("the receiver responded with status {status}"),
    }
}

/// Returns the outputs of the notification's checks as one string.
fn format_check_outputs(notification: &Notification) -> String {
    let outputs = notification.checks.iter().map(|check| check.output.trim()).filter(|output| !output.is_empty());
    outputs.collect::<Vec<_>>().join("\n")
}
