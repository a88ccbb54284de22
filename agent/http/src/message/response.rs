//! A response: status, headers, and a complete or streamed body.

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use serde::Serialize;

use super::{Request, json};
pub use crate::{Chunks, Content};

/// The initial capacity of the header map, which fits most responses.
const INITIAL_HEADER_CAPACITY: usize = 8;

/// The names of the headers in responses to read requests.
pub mod names {
    use hyper::header::HeaderName;

    /// The index for the next blocking query.
    pub static INDEX: HeaderName = HeaderName::from_static("x-consul-index");
    /// Whether there is a leader.
    pub static KNOWN_LEADER: HeaderName = HeaderName::from_static("x-consul-knownleader");
    /// Milliseconds since this server's last contact with the leader.
    pub static LAST_CONTACT: HeaderName = HeaderName::from_static("x-consul-lastcontact");
    /// Whether ACLs filtered the results.
    pub static RESULTS_FILTERED_BY_ACLS: HeaderName = HeaderName::from_static("x-consul-results-filtered-by-acls");
    /// When the token expires, in Unix milliseconds. An agent does not serve the response from its cache after that
    /// time.
    pub static TOKEN_EXPIRES: HeaderName = HeaderName::from_static("x-lictor-token-expires");
    /// The agent's `acl.default_policy`.
    pub static DEFAULT_ACL_POLICY: HeaderName = HeaderName::from_static("x-consul-default-acl-policy");
    /// A warning that part of a config entry will not take effect as written. A response can have several of these
    /// headers.
    pub static WARNING: HeaderName = HeaderName::from_static("x-lictor-warning");
    /// The consistency mode of the read.
    pub static CONSISTENCY: HeaderName = HeaderName::from_static("x-consul-effective-consistency");
}

/// A response.
#[derive(Debug)]
pub struct Response {
    /// The status.
    pub status: StatusCode,
    /// The headers, without `Content-Length` and `Date`.
    pub headers: HeaderMap,
    /// The body.
    pub body: Content,
}

impl Response {
    /// Creates an empty response.
    pub fn empty(status: StatusCode) -> Self {
        Response { status, headers: HeaderMap::new(), body: Content::Whole(Bytes::new()) }
    }

    /// Creates a plain text response, the format of Consul's errors.
    pub fn text(status: StatusCode, text: impl Into<Bytes>) -> Self {
        let mut response = Response { body: Content::Whole(text.into()), ..Response::empty(status) };
        response.headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        response
    }

    /// Creates a JSON response. The JSON is indented if the `pretty` argument is true or the request has `?pretty`.
    pub fn json<T: Serialize + ?Sized>(request: &Request, pretty: bool, value: &T) -> Self {
        Self::from_encoded_json(Self::json_body(request, pretty, value))
    }

    /// Encodes the body of [`Response::json`].
    pub fn json_body<T: Serialize + ?Sized>(request: &Request, pretty: bool, value: &T) -> Vec<u8> {
        json::encode(value, pretty || request.has_parameter("pretty"))
    }

    /// Creates a response from already encoded JSON.
    pub fn from_encoded_json(body: impl Into<Bytes>) -> Self {
        let mut headers = HeaderMap::with_capacity(INITIAL_HEADER_CAPACITY);
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        Response { status: StatusCode::OK, headers, body: Content::Whole(body.into()) }
    }

    /// Creates a response with a streamed body.
    pub fn stream(pieces: impl Into<Chunks>) -> Self {
        Response { body: Content::Stream(pieces.into()), ..Response::empty(StatusCode::OK) }
    }

    /// Sets a header with a static name, which needs no validation.
    pub fn set_static_header(&mut self, name: &'static HeaderName, value: HeaderValue) {
        self.headers.insert(name, value);
    }

    /// Sets a header, unless its name or value is invalid in HTTP.
    pub fn set_header(&mut self, name: &str, value: &str) {
        if let (Ok(name), Ok(value)) = (HeaderName::from_bytes(name.as_bytes()), HeaderValue::from_str(value)) {
            self.headers.insert(name, value);
        }
    }

    /// The whole body; empty for a stream.
    pub fn body_bytes(&self) -> &[u8] {
        match &self.body {
            Content::Whole(bytes) => bytes,
            Content::Stream(_) => &[],
        }
    }
}
