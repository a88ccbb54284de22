//! HTTP checks: 2xx is passing, 429 is a warning, and anything else is critical.
//!
//! Each request uses a new HTTP/1.1 connection, and up to 10 redirects are followed. Requests look like those of Go's
//! client. Header names keep their configured case, because some devices accept only one spelling.

mod response;
#[cfg(test)]
mod tests;
mod url;

use std::collections::BTreeMap;
use std::time::Duration;

use agent_compat::url::{with_decoded_zone, without_zone};
use agent_core::state::tables::Status;
use agent_node_rules::health::spec::{CheckOutcome, TlsOptions};
use agent_node_rules::origin::{self, ApiAccessLevel, CheckRunPermissions};
use agent_node_rules::secret::{Redactor, is_credential_name, url_without_credentials};
use agent_runtime::env::Stream;
use agent_tls::TlsConnector;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, timeout_at};

use super::critical_outcome;
use super::dial::dial_unless_port_forbidden;
use super::tail::TailBuffer;
use response::{Connection, Head, buffered_connection, read_body, read_head};
use url::Url;

/// The maximum number of redirects to follow.
const REDIRECTS_MAX: usize = 10;

const TIMEOUT_MESSAGE: &str = "context deadline exceeded (Client.Timeout exceeded while awaiting headers)";

/// Replaces the response to an authenticated request, because every reader of the catalog sees a check's output.
const HIDDEN_BODY_MESSAGE: &str = "<hidden because the check sends credentials>";

/// The parameters of an HTTP check.
pub(super) struct Request<'a> {
    pub(super) url: &'a str,
    pub(super) method: &'a str,
    pub(super) header: &'a BTreeMap<String, Vec<String>>,
    pub(super) body: &'a str,
    pub(super) follow_redirects: bool,
    pub(super) tls_options: &'a TlsOptions,
    pub(super) output_bytes_max: usize,
    pub(super) permit: &'a CheckRunPermissions,
    pub(super) redactor: &'a Redactor,
    /// Whether an HTTPS request may present the agent's certificate.
    pub(super) uses_agent_tls: bool,
}

impl Request<'_> {
    fn sends_credentials_to(&self, url: &Url) -> bool {
        self.redactor.has_secrets()
            || self.header.keys().any(|name| is_credential_name(name))
            || self.uses_agent_tls && url.scheme == "https"
    }
}

/// One request in a chain of redirects.
struct RedirectHop<'a> {
    method: &'a str,
    url: Url,
    body: &'a str,
    referer: Option<String>,
    /// Whether the request goes to the host in the check definition.
    at_home: bool,
    /// The access restriction for this request. It matters only if the URL points to an agent's HTTP API.
    api: ApiAccessLevel,
}

pub(super) async fn probe(request: &Request<'_>, tls: &TlsConnector, timeout: Duration) -> CheckOutcome {
    let deadline = Instant::now() + timeout;
    let method = if request.method.is_empty() { "GET" } else { request.method };
    let url = match Url::parse(request.url) {
        Ok(url) => url,
        Err(error) => return failed_request_outcome("parse", request.url, error, request.redactor),
    };
    match send_following_redirects(request, method, url, tls, deadline).await {
        Err((url, error)) => failed_request_outcome(&go_style_method_name(method), &url, error, request.redactor),
        Ok((head, body)) => {
            let result = match head.code {
                200..=299 => Status::Passing,
                429 => Status::Warning,
                _ => Status::Critical,
            };
            let output = format!("HTTP {method} {}: {} Output: {body}", request.url, head.status);
            CheckOutcome::new(result, output).with_loggable_cause(&request.redactor.apply(head.status))
        }
    }
}

/// Returns the outcome of a request that got no usable response. `operation` on `url` failed with `error`.
fn failed_request_outcome(operation: &str, url: &str, error: String, redactor: &Redactor) -> CheckOutcome {
    let outcome = critical_outcome(format!("{operation} {url:?}: {error}"));
    // The cause ends at the first quotation, which can be a part of a URL or of a malformed response.
    let error = redactor.apply(error);
    outcome.with_loggable_cause(error.split('"').next().unwrap_or_default().trim_end())
}

/// Formats the method as Go's client does in errors: `Get`, `Post`.
fn go_style_method_name(method: &str) -> String {
    let lower = method.to_ascii_lowercase();
    let mut letters = lower.chars();
    letters.next().map(|first| first.to_ascii_uppercase().to_string() + letters.as_str()).unwrap_or_default()
}

/// Sends the request and follows redirects. An error includes the URL that failed.
async fn send_following_redirects(
    request: &Request<'_>,
    method: &str,
    url: Url,
    tls: &TlsConnector,
    deadline: Instant,
) -> Result<(Head, String), (String, String)> {
    let home = url.host_name().to_owned();
    let mut hop =
        RedirectHop { method, url, body: request.body, referer: None, at_home: true, api: request.permit.api };
    let mut at = request.url.to_owned();
    for _ in 0..REDIRECTS_MAX {
        let asked = timeout_at(deadline, send_request(request, &hop, tls, deadline)).await;
        let (head, mut stream) =
            asked.unwrap_or_else(|_| Err(TIMEOUT_MESSAGE.to_owned())).map_err(|error| (at.clone(), error))?;
        let location = head.location.clone().filter(|_| request.follow_redirects && is_redirect(head.code));
        let Some(location) = location else {
            let mut tail = TailBuffer::new(request.output_bytes_max);
            if hop.method != "HEAD" {
                // A timeout while reading the body does not fail the check: the status is already known.
                let _ = timeout_at(deadline, read_body(&mut stream, &head, &mut tail)).await;
            }
            let body = tail.text();
            let is_hidden = !body.is_empty() && request.sends_credentials_to(&hop.url);
            return Ok((head, if is_hidden { HIDDEN_BODY_MESSAGE.to_owned() } else { body }));
        };
        let shown = url_without_credentials(&location);
        hop = next_redirect_hop(hop, head.code, &location, &home)
            .map_err(|error| (at, format!("failed to parse Location header {shown:?}: parse {shown:?}: {error}")))?;
        at = shown;
    }
    Err((at, format!("stopped after {REDIRECTS_MAX} redirects")))
}

async fn send_request(
    request: &Request<'_>,
    hop: &RedirectHop<'_>,
    tls: &TlsConnector,
    deadline: Instant,
) -> Result<(Head, Connection<Box<dyn Stream>>), String> {
    let default_port = match hop.url.scheme.as_str() {
        "http" => "80",
        "https" => "443",
        other => return Err(format!("unsupported protocol scheme {other:?}")),
    };
    let host = hop.url.host_name();
    if host.is_empty() {
        return Err("http: no Host in request URL".to_owned());
    }
    let message = serialize_request(request, hop)?;
    let address = format!("{}:{}", with_decoded_zone(host), hop.url.port().unwrap_or(default_port));
    let stream = dial_unless_port_forbidden(&address, &request.permit.closed_ports, deadline).await?;
    let stream: Box<dyn Stream> = match hop.url.scheme.as_str() {
        "https" => {
            let bare = host.trim_start_matches('[').trim_end_matches(']');
            Box::new(
                tls.connect(stream, bare, request.tls_options, &[b"http/1.1"])
                    .await
                    .map_err(|error| error.to_string())?,
            )
        }
        _ => Box::new(stream),
    };
    let mut stream = buffered_connection(stream);
    // Ignore write errors, because a server may respond and stop reading before it has received the whole request body.
    if stream.write_all(&message).await.is_ok() {
        let _ = stream.flush().await;
    }
    Ok((read_head(&mut stream).await?, stream))
}

/// Serializes the request.
fn serialize_request(request: &Request<'_>, hop: &RedirectHop<'_>) -> Result<Vec<u8>, String> {
    if !is_valid_http_token(hop.method) {
        return Err(format!("net/http: invalid method {:?}", hop.method));
    }
    for (name, values) in request.header {
        if !is_valid_http_token(name) {
            return Err(format!("net/http: invalid header field name {name:?}"));
        }
        if values.iter().flat_map(|value| value.bytes()).any(|byte| byte.is_ascii_control() && byte != b'\t') {
            return Err(format!("net/http: invalid header field value for {name:?}"));
        }
    }
    // A check may have only limited access to agent APIs. Its requests then carry `ORIGIN_HEADER`, which tells the
    // receiving agent to apply the limit. A proxy drops every header that is named in `Connection`, so the check could
    // use `Connection` to remove `ORIGIN_HEADER`. To prevent that, ignore the `Connection` header that such a check
    // configures.
    let is_sent =
        |(name, _): &(&String, _)| hop.api == ApiAccessLevel::Full || !name.eq_ignore_ascii_case("connection");
    let own = |wanted: &str| request.header.iter().filter(is_sent).find(|(name, _)| name.eq_ignore_ascii_case(wanted));
    let mut lines = vec![format!("{} {} HTTP/1.1", hop.method, hop.url.target)];
    let host = own("host").and_then(|(_, values)| values.first()).filter(|_| hop.at_home);
    lines.push(format!("Host: {}", host.cloned().unwrap_or_else(|| without_zone(hop.url.host.trim_end_matches(':')))));
    let credentials =
        hop.url.user.as_deref().map(|user| format!("Basic {}", STANDARD.encode(percent_decode_credentials(user))));
    for (name, value) in [
        ("User-Agent", Some("Consul Health Check")),
        ("Accept", Some("text/plain, text/*, */*")),
        ("Connection", Some("close")),
        ("Referer", hop.referer.as_deref()),
        ("Authorization", credentials.as_deref()),
    ] {
        if let (Some(value), None) = (value, own(name)) {
            lines.push(format!("{name}: {value}"));
        }
    }
    lines.extend(hop.api.origin_header_value().map(|value| format!("{}: {value}", origin::ORIGIN_HEADER)));
    if !hop.body.is_empty() || matches!(hop.method, "POST" | "PUT" | "PATCH") {
        lines.push(format!("Content-Length: {}", hop.body.len()));
    }
    for (name, values) in request.header.iter().filter(is_sent) {
        let lower = name.to_ascii_lowercase();
        let is_ours = ["host", "content-length", "transfer-encoding"].contains(&lower.as_str());
        // Skip the headers that this function controls itself. After a redirect to another host, also skip credentials.
        if is_ours || !hop.at_home && (is_credential_name(name) || lower == "www-authenticate") {
            continue;
        }
        lines.extend(values.iter().map(|value| format!("{name}: {value}")));
    }
    Ok(format!("{}\r\n\r\n{}", lines.join("\r\n"), hop.body).into_bytes())
}

/// Returns whether `text` is a valid method or header name (RFC 9110, section 5.6.2).
fn is_valid_http_token(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte))
}

/// Percent-decodes the `user:password` of a URL. Go rejects a `%` that does not start an escape; this function keeps
/// such a `%`, because passwords may contain a literal `%`.
fn percent_decode_credentials(text: &str) -> Vec<u8> {
    percent_encoding::percent_decode_str(text).collect()
}

fn is_redirect(code: u16) -> bool {
    matches!(code, 301 | 302 | 303 | 307 | 308)
}

/// Builds the next request after a redirect. Status codes 307 and 308 repeat the request. Other codes drop the body and
/// switch every method except HEAD to GET.
fn next_redirect_hop<'a>(
    hop: RedirectHop<'a>,
    code: u16,
    location: &str,
    home: &str,
) -> Result<RedirectHop<'a>, String> {
    let url = hop.url.join(location)?;
    let repeats = matches!(code, 307 | 308);
    let method = if repeats || matches!(hop.method, "GET" | "HEAD") { hop.method } else { "GET" };
    let body = if repeats { hop.body } else { "" };
    let leaves_https = hop.url.scheme == "https" && url.scheme == "http";
    let at_home = url.host_name().eq_ignore_ascii_case(home);
    let mut referer = hop.url.referer();
    // Omit the query from a `Referer` sent to another host, because the query may contain an API key.
    referer.truncate(referer.find('?').filter(|_| !at_home).unwrap_or(referer.len()));
    // After a redirect to a different address, forbid the use of an agent's default ACL token. Otherwise the server
    // being checked could redirect the request to an agent's API and use that token.
    let api = if url.host == hop.url.host { hop.api } else { hop.api.max(ApiAccessLevel::OwnToken) };
    Ok(RedirectHop { method, url, body, referer: (!leaves_https).then_some(referer), at_home, api })
}
