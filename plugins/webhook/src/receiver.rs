//! Sends requests to the receiver. If the response is an error, uses the response to decide when to retry.

use std::fmt;
use std::time::{Duration, SystemTime};

use lictor_plugin::http::{Request, Response};
use lictor_plugin::{Error, Result, anyhow, notify};
use serde_json::Value;

/// The size limit for quoting a response body in an error, in bytes. A longer body is omitted rather than truncated,
/// because the agent cannot recognize and redact a partial secret.
const QUOTED_RESPONSE_BYTES_MAX: usize = 300;

/// Phrases that nginx, Go and Apache put in a 400 response when they receive a plain HTTP request on an HTTPS port.
const WRONG_SCHEME_PHRASES: [&str; 3] =
    ["request was sent to HTTPS port", "HTTP request to an HTTPS server", "plain HTTP to an SSL-enabled server"];

/// A response with a status other than 2xx.
#[derive(Debug)]
struct ErrorResponse(Response);

impl fmt::Display for ErrorResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the receiver responded with status {}", self.0.status)?;
        match self.0.body.len() {
            1..=QUOTED_RESPONSE_BYTES_MAX => write!(f, ": {}", lossy_text(&self.0).trim()),
            _ => Ok(()),
        }
    }
}

impl std::error::Error for ErrorResponse {}

pub fn send_json(request: Request, body: &Value) -> Result<Response> {
    send_body(request.header("content-type", "application/json"), body.to_string())
}

/// Sends a request with this body. Some receivers reject chunked requests, so `Content-Length` is set.
pub fn send_body(request: Request, body: String) -> Result<Response> {
    let request = request.header("content-length", &body.len().to_string()).body(body).status_only();
    let response = request.send().map_err(|error| anyhow!("the request failed: {}", error.root_cause()))?;
    if (200..300).contains(&response.status) { Ok(response) } else { Err(ErrorResponse(response).into()) }
}

/// Whether the receiver rejected the content of this particular message. Statuses such as 401, 403 and 404 do not
/// count, because they affect every message and an operator can fix their cause.
pub fn is_content_rejected(error: &Error) -> bool {
    error.downcast_ref().is_some_and(|ErrorResponse(response)| {
        let text = lossy_text(response);
        matches!(response.status, 400 | 413 | 422)
            && retry_after_delay(response).is_none()
            && !WRONG_SCHEME_PHRASES.iter().any(|phrase| text.contains(phrase))
    })
}

/// Tells the agent when to try again after this error.
pub fn schedule_retry(error: &Error) {
    if is_content_rejected(error) {
        notify::retry_never();
    } else if let Some(delay) = error.downcast_ref().and_then(|ErrorResponse(response)| retry_after_delay(response)) {
        notify::retry_after(delay);
    }
}

/// Returns the delay that the `Retry-After` header requests. If the header contains a date, the delay is computed from
/// the receiver's clock if possible, because the agent's clock may be wrong.
fn retry_after_delay(response: &Response) -> Option<Duration> {
    let value = header(response, "retry-after")?;
    if let Ok(seconds) = value.parse() {
        return Duration::try_from_secs_f64(seconds).ok();
    }
    let now = date_header(response).unwrap_or_else(SystemTime::now);
    Some(httpdate::parse_http_date(value).ok()?.duration_since(now).unwrap_or_default())
}

/// The time on the receiver's clock.
pub fn date_header(response: &Response) -> Option<SystemTime> {
    httpdate::parse_http_date(header(response, "date")?).ok()
}

/// Reads an error page as UTF-8. `Response::text` would add the tables of all charsets to this plugin.
fn lossy_text(response: &Response) -> String {
    String::from_utf8_lossy(&response.body).into_owned()
}

fn header<'a>(response: &'a Response, name: &str) -> Option<&'a str> {
    let (_, value) = response.headers.iter().find(|(found, _)| found == name)?;
    Some(str::from_utf8(value).ok()?.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(status: u16, headers: &[(&str, &str)], body: &str) -> Response {
        let headers = headers.iter().map(|(name, value)| ((*name).to_owned(), value.as_bytes().to_vec())).collect();
        Response { status, headers, body: body.into() }
    }

    #[test]
    fn only_statuses_400_413_and_422_mean_that_the_content_was_rejected() {
        let rejects = |response| is_content_rejected(&ErrorResponse(response).into());
        let rejected: Vec<u16> = (300..600).filter(|status| rejects(response(*status, &[], ""))).collect();
        assert_eq!(rejected, [400, 413, 422]);
        assert!(!rejects(response(413, &[("retry-after", "5")], "")));
        assert!(!rejects(response(400, &[], "Client sent an HTTP request to an HTTPS server.\n")));
    }

    #[test]
    fn the_retry_after_header_is_parsed_as_seconds_or_as_a_date() {
        for (value, expected_ms) in [
            ("120", Some(120_000)),
            ("0.5", Some(500)),
            ("Thu, 01 Jan 2015 00:01:30 GMT", Some(30_000)),
            ("Thu, 01 Jan 2015 00:00:00 GMT", Some(0)),
            ("-1", None),
            ("soon", None),
        ] {
            let response = response(429, &[("date", "Thu, 01 Jan 2015 00:01:00 GMT"), ("retry-after", value)], "");
            assert_eq!(retry_after_delay(&response), expected_ms.map(Duration::from_millis), "{value}");
        }
    }
}
