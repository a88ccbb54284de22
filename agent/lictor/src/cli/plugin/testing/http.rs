//! The `http` blocks of a test, which answer a plugin's requests without a connection.

use std::sync::{Mutex, MutexGuard, PoisonError};

use agent_wasm::HttpResponder;
use bytes::Bytes;
use hyper::header::{HeaderName, HeaderValue};
use hyper::{Request, Response, StatusCode};
use serde_json::Value;
use url::Url;

use super::case::{ParseResult, parse_block_fields, required_string};

/// The maximum number of unexpected requests that are reported per test.
const UNEXPECTED_REQUESTS_MAX: usize = 8;

/// An `http` block: a request and its response.
#[derive(Clone)]
pub(super) struct MockResponse {
    /// The request's method; empty for any method.
    method: String,
    url: Url,
    /// Text that the request's body must contain.
    request: String,
    /// `None` if the server refuses the connection.
    response: Option<Response<Bytes>>,
    is_used: bool,
}

impl MockResponse {
    pub(super) fn parse(block: &Value) -> ParseResult<MockResponse> {
        let fields = parse_block_fields(block, &["url", "method", "request", "status", "headers", "body", "refuse"])?;
        let url =
            Url::parse(&required_string(&fields, "url")?).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let mut response = Response::new(Bytes::from(fields.string("body")?));
        if fields.get("status").is_some() {
            let status = u16::try_from(fields.integer("status")?).ok().and_then(|code| StatusCode::from_u16(code).ok());
            *response.status_mut() = status.ok_or("status must be an HTTP status code")?;
        }
        for (name, value) in fields.string_map("headers")? {
            let header = name.parse::<HeaderName>().ok().zip(value.parse::<HeaderValue>().ok());
            let (name, value) = header.ok_or_else(|| format!("the header {name:?} is malformed"))?;
            response.headers_mut().append(name, value);
        }
        Ok(MockResponse {
            method: fields.string("method")?.to_ascii_uppercase(),
            url: url.ok_or("url must start with http:// or https://")?,
            request: fields.string("request")?,
            response: (fields.flag("refuse")? != Some(true)).then_some(response),
            is_used: false,
        })
    }

    fn matches(&self, request: &Request<Bytes>) -> bool {
        (self.method.is_empty() || self.method == request.method().as_str())
            && Url::parse(&request.uri().to_string()).is_ok_and(|url| url == self.url)
            && String::from_utf8_lossy(request.body()).contains(&self.request)
    }
}

/// Answers requests with the responses of the current test.
#[derive(Default)]
pub(super) struct HttpServers(Mutex<HttpMockState>);

#[derive(Default)]
struct HttpMockState {
    declared: Vec<MockResponse>,
    unexpected: Vec<String>,
}

impl HttpServers {
    pub(super) fn start_test(&self, declared: &[MockResponse]) {
        *self.state() = HttpMockState { declared: declared.to_vec(), unexpected: Vec::new() };
    }

    /// Returns an error message for each request that matched no `http` block, and for each `http` block that was never
    /// used.
    pub(super) fn finish_test(&self) -> Vec<String> {
        let HttpMockState { declared, unexpected } = std::mem::take(&mut *self.state());
        let unused = declared.into_iter().filter(|response| !response.is_used);
        let unused = unused.map(|response| format!("No request matched the http block for {}.", response.url));
        unexpected.into_iter().chain(unused).collect()
    }

    fn state(&self) -> MutexGuard<'_, HttpMockState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl HttpResponder for HttpServers {
    /// Responds with the first unused `http` block that matches the request. Once all matching blocks have been used,
    /// repeats the last one.
    fn respond(&self, request: &Request<Bytes>) -> Option<Response<Bytes>> {
        let HttpMockState { declared, unexpected } = &mut *self.state();
        let matching = declared.iter_mut().filter(|response| response.matches(request));
        let Some(chosen) = matching.reduce(|earlier, later| if earlier.is_used { later } else { earlier }) else {
            if unexpected.len() < UNEXPECTED_REQUESTS_MAX {
                let method = request.method();
                let url = request.uri();
                let body = super::excerpt(request.body());
                unexpected.push(format!("No http block matches the request {method} {url} with the body {body}."));
            }
            return None;
        };
        chosen.is_used = true;
        chosen.response.clone()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn servers(blocks: &[Value]) -> HttpServers {
        let servers = HttpServers::default();
        servers.start_test(&blocks.iter().map(|block| MockResponse::parse(block).unwrap()).collect::<Vec<_>>());
        servers
    }

    fn get(servers: &HttpServers, url: &str) -> Option<u16> {
        servers.respond(&Request::get(url).body(Bytes::new()).unwrap()).map(|response| response.status().as_u16())
    }

    #[test]
    fn responses_for_one_url_are_used_in_order_and_the_last_one_repeats() {
        let servers = servers(&[json!({"url": "https://ups", "status": 503}), json!({"url": "https://ups:443/"})]);
        assert_eq!([(); 3].map(|()| get(&servers, "https://UPS/")), [Some(503), Some(200), Some(200)]);
        assert!(servers.finish_test().is_empty());
    }

    #[test]
    fn an_unexpected_request_and_an_unused_response_are_both_reported() {
        let servers = servers(&[json!({"url": "http://ups/", "method": "post"})]);
        assert_eq!(get(&servers, "http://ups/"), None);
        assert_eq!(servers.finish_test().len(), 2);
    }
}
