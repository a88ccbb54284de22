//! HTTP requests over `wasi:http`. The agent opens the connection, handles TLS, and rejects URLs that `allow.urls` does
//! not grant.

use std::time::Duration;

use wasip2::http::outgoing_handler;
use wasip2::http::types::{
    ErrorCode, Fields, IncomingResponse, Method, OutgoingBody, OutgoingRequest, RequestOptions, Scheme,
};
use wasip2::io::streams::StreamError;

use crate::{Context, Result, anyhow, bail, redirect};

/// The maximum number of request body bytes per stream write.
const WRITE_BYTES_MAX: usize = 4096;
/// The maximum number of redirects per request. Each one counts against `limits.sockets`, which is 8 by default.
const REDIRECTS_MAX: usize = 5;

/// An HTTP response.
#[derive(Clone, Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The headers, with lowercase names.
    pub headers: Vec<(String, Vec<u8>)>,
    /// The body.
    pub body: Vec<u8>,
}

impl Response {
    /// Returns the body as text, without a byte order mark, and with invalid UTF-8 replaced.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(self.body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&self.body)).into_owned()
    }

    /// Returns the `Location` of a redirect.
    fn redirect_location(&self) -> Option<&[u8]> {
        let (_, location) = self.headers.iter().find(|(name, _)| name == "location")?;
        matches!(self.status, 301..=303 | 307 | 308).then_some(location.as_slice())
    }
}

/// An HTTP request builder.
#[derive(Clone, Debug)]
pub struct Request {
    method: String,
    url: String,
    headers: Vec<(String, Vec<u8>)>,
    body: Vec<u8>,
    timeout: Duration,
    body_max: usize,
}

/// Sends a GET request with a 10 s timeout and a 1 MiB limit on the response body.
///
/// # Errors
/// The URL is not granted, the request times out, or the response is too large.
pub fn get(url: &str) -> Result<Response> {
    Request::new("GET", url).send()
}

impl Request {
    /// Creates a request for an `http` or `https` URL.
    pub fn new(method: &str, url: &str) -> Request {
        let (method, url) = (method.to_ascii_uppercase(), url.to_owned());
        Request {
            method,
            url,
            headers: Vec::new(),
            body: Vec::new(),
            timeout: Duration::from_secs(10),
            body_max: 1 << 20,
        }
    }

    /// Adds a header.
    #[must_use]
    pub fn header(mut self, name: &str, value: &str) -> Request {
        self.headers.push((name.to_ascii_lowercase(), value.as_bytes().to_vec()));
        self
    }

    /// Sets the request body.
    #[must_use]
    pub fn body(mut self, body: impl Into<Vec<u8>>) -> Request {
        self.body = body.into();
        self
    }

    /// Sets the connect, first-byte and between-bytes timeouts.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Request {
        self.timeout = timeout;
        self
    }

    /// Sets the maximum size of the response body, in bytes. A larger body is an error.
    #[must_use]
    pub fn body_max(mut self, bytes: usize) -> Request {
        self.body_max = bytes;
        self
    }

    /// Sends the request and waits for the complete response. An HTTP error status is returned as a normal response.
    ///
    /// # Errors
    /// The URL is malformed or not granted, the request times out, or the response is too large.
    pub fn send(self) -> Result<Response> {
        let url = self.url.clone();
        self.exchange().with_context(|| format!("could not request {url}"))
    }

    /// Like [`Request::send`], but follows up to 5 redirects. `allow.urls` must grant each target. After a redirect to
    /// another server, the request keeps only its `Content-Type` and `Accept` headers, because other headers may
    /// contain credentials.
    ///
    /// # Errors
    /// Fails in the same cases as [`Request::send`], and also if there are too many redirects.
    pub fn send_following_redirects(mut self) -> Result<Response> {
        let first = self.url.clone();
        for redirects in 0..=REDIRECTS_MAX {
            let response = self.exchange().with_context(|| match redirects {
                0 => format!("could not request {first}"),
                // Omit the URL's query from the error, because it may contain a session token.
                _ => format!("could not follow the redirect from {first} to {}", redirect::without_query(&self.url)),
            })?;
            let Some(location) = response.redirect_location() else { return Ok(response) };
            self.redirect(response.status, redirect::resolve(&self.url, location));
        }
        bail!("{first} redirects more than {REDIRECTS_MAX} times")
    }

    /// Modifies this request so that it can be sent to the target of a redirect.
    fn redirect(&mut self, status: u16, target: String) {
        if !redirect::is_same_server(&self.url, &target) {
            self.headers.retain(|(name, _)| name == "content-type" || name == "accept");
        }
        if status == 303 && self.method != "HEAD" || status < 303 && self.method == "POST" {
            (self.method, self.body) = ("GET".to_owned(), Vec::new());
            self.headers.retain(|(name, _)| !name.starts_with("content-"));
        }
        self.url = target;
    }

    /// Returns the headers to send, adding `Content-Length` if necessary. Without that header, the body would use
    /// chunked encoding, which many devices reject.
    fn headers_with_length(&self) -> Vec<(String, Vec<u8>)> {
        let mut headers = self.headers.clone();
        let has_body = !self.body.is_empty() || !matches!(self.method.as_str(), "GET" | "HEAD");
        if has_body && !headers.iter().any(|(name, _)| name == "content-length") {
            headers.push(("content-length".to_owned(), self.body.len().to_string().into_bytes()));
        }
        headers
    }

    fn exchange(&self) -> Result<Response> {
        let request = self.prepare()?;
        let body = request.body().map_err(|()| anyhow!("could not open the request body"))?;
        let answer = outgoing_handler::handle(request, Some(options(self.timeout)?)).map_err(explain_error_code)?;
        // Check `sent` only after the response has arrived. If the connection fails, writing the body fails too, but
        // only the response's error explains the cause.
        let sent = send_body(body, &self.body);
        answer.subscribe().block();
        let response =
            answer.get().and_then(Result::ok).ok_or_else(|| anyhow!("no answer"))?.map_err(explain_error_code)?;
        if response.status() < 300 {
            sent?;
        }
        receive(&response, self.body_max)
    }

    fn prepare(&self) -> Result<OutgoingRequest> {
        let (scheme, authority, path) = split(&self.url)?;
        let fields = Fields::from_list(&self.headers_with_length())
            .map_err(|error| anyhow!("a header is not allowed: {error:?}"))?;
        let request = OutgoingRequest::new(fields);
        let refused = |what: &'static str| move |()| anyhow!("the request's {what} is malformed");
        request.set_method(&method(&self.method)).map_err(refused("method"))?;
        request.set_scheme(Some(&scheme)).map_err(refused("scheme"))?;
        request.set_authority(Some(authority)).map_err(refused("host"))?;
        request.set_path_with_query(Some(&path)).map_err(refused("path"))?;
        Ok(request)
    }
}

fn split(url: &str) -> Result<(Scheme, &str, String)> {
    let (scheme, rest) = match url.split_once("://") {
        Some(("http", rest)) => (Scheme::Http, rest),
        Some(("https", rest)) => (Scheme::Https, rest),
        _ => bail!("the URL must start with http:// or https://"),
    };
    let rest = rest.split('#').next().unwrap_or_default();
    let end = rest.find(['/', '?']).unwrap_or(rest.len());
    let (authority, path) = rest.split_at(end);
    let path = if path.starts_with('/') { path.to_owned() } else { format!("/{path}") };
    Ok((scheme, authority, path))
}

fn method(name: &str) -> Method {
    match name {
        "GET" => Method::Get,
        "HEAD" => Method::Head,
        "POST" => Method::Post,
        "PUT" => Method::Put,
        "DELETE" => Method::Delete,
        "OPTIONS" => Method::Options,
        "PATCH" => Method::Patch,
        other => Method::Other(other.to_owned()),
    }
}

fn options(timeout: Duration) -> Result<RequestOptions> {
    let options = RequestOptions::new();
    let nanoseconds = u64::try_from(timeout.as_nanos()).ok();
    let set = options.set_connect_timeout(nanoseconds).and(options.set_first_byte_timeout(nanoseconds));
    set.and(options.set_between_bytes_timeout(nanoseconds))
        .map_err(|()| anyhow!("the plugin host does not support request timeouts"))?;
    Ok(options)
}

fn send_body(body: OutgoingBody, bytes: &[u8]) -> Result<()> {
    if !bytes.is_empty() {
        let stream = body.write().map_err(|()| anyhow!("could not write the request body"))?;
        for part in bytes.chunks(WRITE_BYTES_MAX) {
            stream
                .blocking_write_and_flush(part)
                .map_err(|error| anyhow!("could not send the request body: {error}"))?;
        }
    }
    OutgoingBody::finish(body, None).map_err(explain_error_code)
}

fn receive(response: &IncomingResponse, body_max: usize) -> Result<Response> {
    let status = response.status();
    let headers = response.headers().entries();
    let incoming = response.consume().map_err(|()| anyhow!("could not open the response body"))?;
    let stream = incoming.stream().map_err(|()| anyhow!("could not read the response body"))?;
    let mut body = Vec::new();
    loop {
        match stream.blocking_read(64 << 10) {
            Ok(part) if body.len() + part.len() > body_max => bail!("the response is longer than {body_max} bytes"),
            Ok(part) => body.extend(part),
            Err(StreamError::Closed) => break,
            Err(StreamError::LastOperationFailed(error)) => return Err(explain_body_error(&error.to_debug_string())),
        }
    }
    Ok(Response { status, headers, body })
}

/// Converts the agent's `description` of a failed read of the response body into a readable error. The agent provides
/// no error code for such a failure.
fn explain_body_error(description: &str) -> crate::Error {
    match description.lines().next().unwrap_or_default() {
        "incomplete HTTP response" => anyhow!("the server closed the connection before its response was complete"),
        "HTTP protocol error" => explain_error_code(ErrorCode::HttpProtocolError),
        "connection read timeout" => explain_error_code(ErrorCode::ConnectionReadTimeout),
        other => anyhow!("the response was interrupted: {other}"),
    }
}

fn explain_error_code(error: ErrorCode) -> crate::Error {
    match error {
        ErrorCode::HttpRequestDenied => {
            anyhow!("access to the URL is not granted: add the URL to the plugin's allow.urls")
        }
        ErrorCode::ConnectionRefused => anyhow!("the connection was refused"),
        ErrorCode::ConnectionTimeout | ErrorCode::HttpResponseTimeout | ErrorCode::ConnectionReadTimeout => {
            anyhow!("timed out waiting for the response")
        }
        ErrorCode::DnsError(_) | ErrorCode::DnsTimeout => anyhow!("the host name does not resolve"),
        // The following messages can be brief, because the agent adds the details to the run's result.
        ErrorCode::TlsProtocolError | ErrorCode::TlsCertificateError | ErrorCode::TlsAlertReceived(_) => {
            anyhow!("the TLS handshake failed")
        }
        ErrorCode::DestinationUnavailable => anyhow!("the server is unreachable"),
        ErrorCode::DestinationIpProhibited => anyhow!("access to the server's address is not granted"),
        ErrorCode::ConnectionLimitReached => anyhow!("the plugin sent too many requests: raise limits.sockets"),
        ErrorCode::DestinationNotFound => anyhow!("the host name has no addresses"),
        ErrorCode::HttpProtocolError => anyhow!("the server closed the connection, or its response is not valid HTTP"),
        ErrorCode::HttpRequestUriInvalid => anyhow!("the URL is malformed"),
        ErrorCode::HttpRequestMethodInvalid => anyhow!("the request's method is not allowed"),
        ErrorCode::HttpRequestBodySize(_) => anyhow!("the request body is too large, or differs from Content-Length"),
        ErrorCode::InternalError(Some(message)) => anyhow!(message),
        other => anyhow!("the request failed with {other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::{Request, split};

    #[test]
    fn content_length_is_sent_if_the_method_can_have_a_body() {
        for (method, body, length) in [("POST", "abc", Some("3")), ("DELETE", "", Some("0")), ("GET", "", None)] {
            let headers = Request::new(method, "http://a/").body(body).headers_with_length();
            assert_eq!(headers.first().map(|(_, value)| &value[..]), length.map(str::as_bytes), "{method}");
        }
    }

    #[test]
    fn a_redirected_post_keeps_its_body_only_for_status_307_and_308() {
        for (status, method, body) in [(301, "GET", ""), (303, "GET", ""), (307, "POST", "x"), (308, "POST", "x")] {
            let mut request = Request::new("POST", "http://a/").body("x");
            request.redirect(status, "http://a/b".to_owned());
            assert_eq!((request.method.as_str(), &request.body[..]), (method, body.as_bytes()), "{status}");
        }
    }

    #[test]
    fn a_redirect_to_another_server_drops_credentials() {
        for (target, headers) in [("http://a/b", 1), ("http://b/", 0)] {
            let mut request = Request::new("GET", "http://a/").header("X-Api-Key", "secret");
            request.redirect(302, target.to_owned());
            assert_eq!(request.headers.len(), headers, "{target}");
        }
    }

    #[test]
    fn urls_are_split_into_authority_and_path() {
        let cases =
            [("http://a", "a", "/"), ("https://a:1/b?c#d", "a:1", "/b?c"), ("http://[::1]:80?x", "[::1]:80", "/?x")];
        for (url, authority, path) in cases {
            let (_, found, rest) = split(url).expect("a URL");
            assert_eq!((found, rest.as_str()), (authority, path), "{url}");
        }
        assert!(split("ftp://a").is_err());
    }
}
