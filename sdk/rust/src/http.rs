//! HTTP requests over `wasi:http`. The agent opens the connection, handles TLS, and rejects URLs that `allow.urls` does
//! not grant.
//!
//! Responses are decompressed, and their text is decoded in its own charset. A server's cookies are sent back to that
//! server until the run ends. Credentials are sent with Digest or Basic authentication, as the server asks.

mod auth;
mod challenges;
mod charset;
mod compression;
mod cookies;
mod digest;
mod redirect;
mod session;
mod transport;
mod userinfo;

use std::borrow::Cow;
use std::time::Duration;

pub use auth::AuthScheme;
use auth::Credentials;
pub use userinfo::{display_url, redact_url};

use crate::text::Charset;
use crate::{Context, Result, bail};

/// The maximum number of redirects per request.
const REDIRECTS_MAX: usize = 5;
/// The headers that a request has unless it sets them itself. Some servers reject requests without them.
const DEFAULT_HEADERS: [(&str, &str); 2] = [("accept", "*/*"), ("user-agent", "lictor")];

/// An HTTP response.
#[derive(Clone, Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The headers, with lowercase names.
    pub headers: Vec<(String, Vec<u8>)>,
    /// The body, after decompression.
    pub body: Vec<u8>,
}

impl Response {
    /// Returns the body as text. Without a `charset`, the byte order mark, `Content-Type`, or an XML declaration or
    /// HTML `meta` tag selects the encoding. [`text::decode`](crate::text::decode) reads a body that declares none.
    ///
    /// # Errors
    /// The encoding is unknown, or the body is not valid in it.
    pub fn decode(&self, charset: Option<Charset>) -> Result<String> {
        let text = match charset {
            Some(charset) => charset.decode(&self.body),
            None => charset::decode(&self.header_values("content-type").last().unwrap_or_default(), &self.body),
        };
        text.context("could not decode the response")
    }

    /// Like [`Response::decode`], but replaces the bytes that cannot be decoded. Use it to quote a response, and not to
    /// decide a check's status.
    pub fn text(&self) -> String {
        let body = self.body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&self.body);
        self.decode(None).unwrap_or_else(|_| String::from_utf8_lossy(body).into_owned())
    }

    /// Decompresses the body after [`Request::keep_compressed`], and removes `Content-Encoding` and `Content-Length`.
    ///
    /// # Errors
    /// The compression is unsupported, the data is corrupt, or the result is longer than `bytes_max`.
    pub fn decompress(&mut self, bytes_max: usize) -> Result<()> {
        compression::decompress(self, bytes_max)
    }

    fn header_values(&self, name: &str) -> impl Iterator<Item = Cow<'_, str>> {
        self.headers.iter().filter(move |(found, _)| found == name).map(|(_, value)| String::from_utf8_lossy(value))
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
    /// The URL without its credentials.
    url: String,
    /// The first URL, as errors show it.
    shown_url: String,
    headers: Vec<(String, Vec<u8>)>,
    body: Vec<u8>,
    timeout: Duration,
    body_max: usize,
    needs_body: bool,
    keeps_compressed: bool,
    credentials: Option<Credentials>,
    has_credentials_from_url: bool,
    has_password_with_hash: bool,
    auth_scheme: AuthScheme,
}

/// Sends a GET request with a 10 s timeout and a 1 MiB limit on the response body.
///
/// # Errors
/// The URL is not granted, the request times out, or the response is too large.
pub fn get(url: &str) -> Result<Response> {
    Request::new("GET", url).send()
}

impl Request {
    /// Creates a request for an `http` or `https` URL. The URL can contain percent-encoded credentials.
    pub fn new(method: &str, url: &str) -> Request {
        let (method, shown_url) = (method.to_ascii_uppercase(), userinfo::url_for_errors(url));
        let has_password_with_hash = userinfo::has_password_with_hash(url);
        let (url, credentials) = userinfo::extract(url);
        Request {
            method,
            url,
            shown_url,
            headers: Vec::new(),
            body: Vec::new(),
            timeout: Duration::from_secs(10),
            body_max: 1 << 20,
            needs_body: true,
            keeps_compressed: false,
            has_credentials_from_url: credentials.is_some(),
            has_password_with_hash,
            credentials,
            auth_scheme: AuthScheme::Auto,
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

    /// Sets the body to these fields, encoded as a browser submits a form.
    #[must_use]
    pub fn form(self, fields: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>) -> Request {
        let request = self.body(form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish());
        match request.has_header("content-type") {
            true => request,
            false => request.header("content-type", "application/x-www-form-urlencoded"),
        }
    }

    /// Sets the credentials for Basic or Digest authentication, in place of those in the URL. An `Authorization` header
    /// takes precedence over both.
    #[must_use]
    pub fn credentials(mut self, username: &str, password: &str) -> Request {
        self.credentials = Some(Credentials { username: username.to_owned(), password: password.to_owned() });
        self.has_credentials_from_url = false;
        self
    }

    /// Sets how the credentials are sent.
    #[must_use]
    pub fn auth_scheme(mut self, scheme: AuthScheme) -> Request {
        self.auth_scheme = scheme;
        self
    }

    /// Never fails over the response body, so that a notifier does not repeat a message that was accepted. The body is
    /// empty if the status is 2xx, or if the body cannot be read.
    #[must_use]
    pub fn status_only(mut self) -> Request {
        self.needs_body = false;
        self
    }

    /// Leaves the response as the server sent it. Call [`Response::decompress`] before you read its body.
    #[must_use]
    pub fn keep_compressed(mut self) -> Request {
        self.keeps_compressed = true;
        self
    }

    /// Sets the connect, first-byte and between-bytes timeouts.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Request {
        self.timeout = timeout;
        self
    }

    /// Sets the maximum size of the response body, in bytes, before and after decompression. A larger body is an error.
    #[must_use]
    pub fn body_max(mut self, bytes: usize) -> Request {
        self.body_max = bytes;
        self
    }

    /// Sends the request and waits for the complete response. An HTTP error status is returned as a normal response.
    ///
    /// # Errors
    /// The URL is malformed or not granted, the request times out, or the response is too large or cannot be
    /// decompressed.
    pub fn send(self) -> Result<Response> {
        let response = session::send(&self).and_then(|response| self.decompress(response));
        response.with_context(|| format!("could not request {}", self.shown_url))
    }

    /// Like [`Request::send`], but follows up to 5 redirects. `allow.urls` must grant each target. After a redirect to
    /// another server, the request loses its credentials. It keeps only its `Content-Type` and `Accept` headers,
    /// because other headers may contain credentials too.
    ///
    /// # Errors
    /// Fails in the same cases as [`Request::send`], and also if there are too many redirects.
    pub fn send_following_redirects(self) -> Result<Response> {
        self.send_tracking_redirects().map(|(response, _)| response)
    }

    /// Like [`Request::send_following_redirects`], but also returns the target of the last redirect, if there was one.
    ///
    /// # Errors
    /// Fails in the same cases as [`Request::send_following_redirects`].
    pub fn send_tracking_redirects(mut self) -> Result<(Response, Option<String>)> {
        for redirects in 0..=REDIRECTS_MAX {
            let operation = || match redirects {
                0 => format!("could not request {}", self.shown_url),
                // Omit the URL's query from the error, because it may contain a session token.
                _ => format!("could not follow the redirect from {} to {}", self.shown_url, redact_url(&self.url)),
            };
            let response = session::send(&self).with_context(operation)?;
            let Some(location) = response.redirect_location() else {
                return Ok((self.decompress(response).with_context(operation)?, (redirects > 0).then_some(self.url)));
            };
            let (target, _) = userinfo::extract(&redirect::resolve(&self.url, location));
            self.redirect(response.status, target);
        }
        bail!("{} redirects more than {REDIRECTS_MAX} times", self.shown_url)
    }

    fn decompress(&self, mut response: Response) -> Result<Response> {
        if self.keeps_compressed {
            return Ok(response);
        }
        match response.decompress(self.body_max) {
            Ok(()) => Ok(response),
            Err(error) if self.needs_body => Err(error),
            Err(_) => Ok(Response { body: Vec::new(), ..response }),
        }
    }

    fn has_header(&self, name: &str) -> bool {
        self.headers.iter().any(|(found, _)| found == name)
    }

    /// Modifies this request so that it can be sent to the target of a redirect.
    fn redirect(&mut self, status: u16, target: String) {
        if !redirect::is_same_server(&self.url, &target) {
            self.credentials = None;
            self.headers.retain(|(name, _)| name == "content-type" || name == "accept");
        }
        if status == 303 && self.method != "HEAD" || status < 303 && self.method == "POST" {
            (self.method, self.body) = ("GET".to_owned(), Vec::new());
            self.headers.retain(|(name, _)| !name.starts_with("content-"));
        }
        self.url = target;
    }

    /// Returns the headers to send. Without `Content-Length`, the body would use chunked encoding, which many devices
    /// reject.
    fn headers_with_defaults(&self) -> Vec<(String, Vec<u8>)> {
        let mut headers = self.headers.clone();
        let has_body = !self.body.is_empty() || !matches!(self.method.as_str(), "GET" | "HEAD");
        if has_body && !self.has_header("content-length") {
            headers.push(("content-length".to_owned(), self.body.len().to_string().into_bytes()));
        }
        let missing = DEFAULT_HEADERS.into_iter().filter(|(name, _)| !self.has_header(name));
        headers.extend(missing.map(|(name, value)| (name.to_owned(), value.into())));
        headers
    }
}

#[cfg(test)]
mod tests {
    use super::Request;

    #[test]
    fn content_length_is_sent_if_the_method_can_have_a_body() {
        for (method, body, length) in [("POST", "abc", Some("3")), ("DELETE", "", Some("0")), ("GET", "", None)] {
            let headers = Request::new(method, "http://a/").body(body).headers_with_defaults();
            let found = headers.iter().find(|(name, _)| name == "content-length");
            assert_eq!(found.map(|(_, value)| &value[..]), length.map(str::as_bytes), "{method}");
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
}
