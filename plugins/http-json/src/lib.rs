//! A check that requests a URL and tests a value in the JSON response.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_plugin::text::Charset;
use lictor_plugin::{Context, Outcome, Password, Result, Thresholds, bail, ensure, http};
use serde::Deserialize;
use serde_json::Value;

/// The maximum size of a response body, before and after decompression.
const BODY_BYTES_MAX: usize = 1 << 20;

#[derive(Deserialize)]
struct Config {
    url: String,
    method: Option<String>,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    #[serde(default)]
    body: String,
    form: Option<BTreeMap<String, String>>,
    username: Option<String>,
    #[serde(flatten)]
    password: Password,
    #[serde(default)]
    auth: http::AuthScheme,
    charset: Option<String>,
    #[serde(default = "default_expected_status")]
    status: u16,
    #[serde(default)]
    disable_redirects: bool,
    pointer: Option<String>,
    equals: Option<Value>,
    not_equals: Option<Value>,
    #[serde(flatten)]
    thresholds: Thresholds,
    #[serde(default = "default_timeout_seconds")]
    timeout_seconds: u64,
}

fn default_expected_status() -> u16 {
    200
}

fn default_timeout_seconds() -> u64 {
    10
}

lictor_plugin::check! {
    summary: "Requests a URL and checks a value in the JSON response.",
    schema: include_str!("../config.schema.json"),
    wants: { urls: ["the URL to check"] },
    run: run,
}

fn run(config: Config) -> Result<Outcome> {
    let request = build_request(&config)?;
    let url = http::display_url(&config.url);
    let charset = config.charset.as_deref().map(Charset::from_label).transpose()?;
    let evaluates_redirect = config.disable_redirects || (300..400).contains(&config.status);
    let request = request.body_max(BODY_BYTES_MAX).keep_compressed();
    let mut answer = if evaluates_redirect { request.send()? } else { request.send_following_redirects()? };
    let decompressed = answer.decompress(BODY_BYTES_MAX);
    if answer.status != config.status {
        // The page of an authenticated request is private. It can also echo the credentials in an encoded form, which
        // the agent cannot redact.
        let sends_data = !config.headers.is_empty() || !config.body.is_empty() || config.form.is_some();
        let has_credentials = config.username.is_some() || url != config.url || url.contains('?') || sends_data;
        ensure!(!has_credentials && decompressed.is_ok(), "{url} answered {}, not {}", answer.status, config.status);
        bail!("{url} answered {}, not {}: {}", answer.status, config.status, truncate_for_display(&answer.text()));
    }
    let Some(pointer) = &config.pointer else {
        return Ok(Outcome::passing(format!("{url} answered {}", answer.status)));
    };
    decompressed.with_context(|| format!("could not read the response from {url}"))?;
    // Strip trailing NUL bytes, because some devices send the terminator of a C string.
    let parse = |text: String| serde_json::from_str::<Value>(text.trim_end_matches('\0'));
    let document = match answer.decode(charset) {
        Ok(text) => parse(text).with_context(|| format!("the response from {url} is not valid JSON"))?,
        Err(error) if charset.is_some() => return Err(error),
        Err(error) => parse(answer.text()).ok().filter(|it| is_decidable(&config, it.pointer(pointer))).ok_or(error)?,
    };
    check_json_value(&config, pointer, &document)
}

/// Whether the characters that could not be decoded have no influence on the check's status.
fn is_decidable(config: &Config, value: Option<&Value>) -> bool {
    let compares_ascii = config.equals.iter().chain(&config.not_equals).all(|other| other.to_string().is_ascii());
    value.is_some_and(|value| compares_ascii || !value.to_string().contains(char::REPLACEMENT_CHARACTER))
}

fn build_request(config: &Config) -> Result<http::Request> {
    let method = config.method.as_deref().unwrap_or(if config.form.is_some() { "POST" } else { "GET" });
    let timeout = Duration::from_secs(config.timeout_seconds);
    let mut request = http::Request::new(method, &config.url).timeout(timeout).auth_scheme(config.auth);
    for (name, value) in &config.headers {
        request = request.header(name, value);
    }
    match (&config.username, config.password.get()?) {
        (Some(username), Some(password)) => request = request.credentials(username, &password),
        (None, None) => {}
        _ => bail!("config: set username together with password or password_env"),
    }
    let Some(fields) = &config.form else { return Ok(request.body(config.body.clone())) };
    ensure!(config.body.is_empty(), "config: set either body or form, but not both");
    Ok(request.form(fields))
}

/// Checks the value at `pointer` (RFC 6901) against the configured conditions.
fn check_json_value(config: &Config, pointer: &str, document: &Value) -> Result<Outcome> {
    let value = document.pointer(pointer).with_context(|| format!("the JSON response has no value at {pointer}"))?;
    let shown = truncate_for_display(&value.to_string());
    if let Some(wanted) = config.equals.as_ref().filter(|wanted| !json_equals(wanted, value)) {
        bail!("{pointer} is {shown}, not {wanted}");
    }
    if config.not_equals.as_ref().is_some_and(|unwanted| json_equals(unwanted, value)) {
        bail!("{pointer} is {shown}");
    }
    let Thresholds { warning_above, critical_above, warning_below, critical_below } = config.thresholds;
    let limited = [warning_above, critical_above, warning_below, critical_below].iter().any(Option::is_some);
    match as_number(value) {
        // If no thresholds are configured, show a numeric string as it is, not as a number. The string could be a
        // version such as "1.10".
        Some(number) if value.is_string() && !limited => {
            Ok(Outcome::passing(format!("{pointer} is {shown}")).gauge("value", number))
        }
        Some(number) => Ok(config.thresholds.outcome(pointer, number).gauge("value", number)),
        None if limited => bail!("{pointer} is {shown}, which is not a number"),
        None => Ok(Outcome::passing(format!("{pointer} is {shown}"))),
    }
}

/// Returns a JSON number, or the finite number in a string. Many devices put their numbers in quotes.
fn as_number(value: &Value) -> Option<f64> {
    value.as_f64().or_else(|| value.as_str()?.trim().parse().ok().filter(|number: &f64| number.is_finite()))
}

/// Compares JSON values. A configured number is compared numerically, because servers may write 3, 3.0 or "3".
fn json_equals(configured: &Value, found: &Value) -> bool {
    match (configured.as_f64(), as_number(found)) {
        (Some(configured), Some(found)) => configured == found,
        _ => configured == found,
    }
}

fn truncate_for_display(text: &str) -> String {
    text.chars().take(200).collect()
}

#[cfg(test)]
mod tests {
    use lictor_plugin::Status;

    use super::*;

    #[test]
    fn json_values_are_checked_against_equality_conditions_and_thresholds() {
        let document = serde_json::json!({"queue": {"depth": 7, "state": "idle"}, "load": " 7.50", "fan": "NaN"});
        let cases = [
            (r#"{"pointer": "/queue/depth", "warning_above": 5}"#, Ok(Status::Warning)),
            (r#"{"pointer": "/queue/depth", "equals": 7.0}"#, Ok(Status::Passing)),
            (r#"{"pointer": "/queue/state", "equals": "idle"}"#, Ok(Status::Passing)),
            (r#"{"pointer": "/queue/state", "not_equals": "idle"}"#, Err("/queue/state is \"idle\"")),
            (
                r#"{"pointer": "/queue/state", "critical_above": 1}"#,
                Err("/queue/state is \"idle\", which is not a number"),
            ),
            (r#"{"pointer": "/load", "warning_above": 5}"#, Ok(Status::Warning)),
            (r#"{"pointer": "/load", "equals": 7.5}"#, Ok(Status::Passing)),
            (r#"{"pointer": "/load", "equals": "7.5"}"#, Err("/load is \" 7.50\", not \"7.5\"")),
            (r#"{"pointer": "/fan", "critical_below": 1}"#, Err("/fan is \"NaN\", which is not a number")),
            (r#"{"pointer": "/nothing"}"#, Err("the JSON response has no value at /nothing")),
        ];
        for (config, expected) in cases {
            let mut fields: Value = serde_json::from_str(config).expect("a config");
            fields["url"] = "http://a/".into();
            let config: Config = serde_json::from_value(fields).expect("a config");
            let pointer = config.pointer.clone().expect("a pointer");
            let found = check_json_value(&config, &pointer, &document)
                .map(|outcome| outcome.status)
                .map_err(|error| error.to_string());
            assert_eq!(found, expected.map_err(str::to_owned), "{pointer}");
        }
    }
}
