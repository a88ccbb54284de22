//! Untyped requests and responses, and the trait that sends them over a socket or within the agent.

pub(crate) mod http;

use std::time::Duration;

use agent_compat::go::encode_query;
use agent_runtime::env::BoxFuture;
use bytes::Bytes;
use hyper::HeaderMap;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::Error;

/// Sends requests to an agent.
pub trait Transport: Send + Sync {
    /// Sends a request and reads the whole response. Returns `Ok` even if the response has an HTTP error status.
    fn send(&self, call: Call) -> BoxFuture<'_, Result<RawResponse, Error>>;
}

/// An untyped HTTP request.
#[derive(Clone, Debug)]
pub struct Call {
    /// The HTTP method.
    pub method: &'static str,
    /// The path, already escaped.
    pub path: String,
    /// The query parameters, not yet escaped.
    pub query: Vec<(String, String)>,
    /// The request body.
    pub body: Vec<u8>,
    /// How long the agent may hold the request, if it is a blocking query.
    pub wait: Option<Duration>,
}

impl Call {
    /// A request for `path`, which is already escaped.
    pub fn new(method: &'static str, path: impl Into<String>) -> Self {
        Call { method, path: path.into(), query: Vec::new(), body: Vec::new(), wait: None }
    }

    /// A `GET` request for `path`, which is already escaped.
    pub fn get(path: impl Into<String>) -> Self {
        Call::new("GET", path)
    }

    /// Adds a query parameter.
    pub fn with(mut self, key: &str, value: impl Into<String>) -> Self {
        self.query.push((key.to_owned(), value.into()));
        self
    }

    /// Sets the body.
    pub fn body(self, body: Vec<u8>) -> Self {
        Call { body, ..self }
    }

    /// Sets a JSON body.
    pub fn json(self, body: &Value) -> Self {
        self.body(body.to_string().into_bytes())
    }

    /// Makes the agent hold the request until the result changes after `index`, or until `wait` expires. With index 0,
    /// the request does not block.
    ///
    /// Use [`crate::BlockingQuery`] unless the index is tracked elsewhere.
    pub fn blocking(self, index: u64, wait: Duration) -> Self {
        if index == 0 {
            return self;
        }
        // The wait is at least 1 ms, because the agent would replace zero with its default wait time.
        let call = self.with("index", index.to_string()).with("wait", format!("{}ms", wait.as_millis().max(1)));
        Call { wait: Some(wait), ..call }
    }

    /// The path and query as they are sent.
    pub fn target(&self) -> String {
        let query = encode_query(&self.query);
        format!("{}{}{query}", self.path, if query.is_empty() { "" } else { "?" })
    }

    fn has_query_parameter(&self, key: &str) -> bool {
        self.query.iter().any(|(name, _)| name == key)
    }
}

/// A complete HTTP response with any status.
#[derive(Clone, Debug, Default)]
pub struct RawResponse {
    /// The HTTP status.
    pub status: u16,
    /// The response headers.
    pub headers: HeaderMap,
    /// The response body.
    pub body: Bytes,
}

impl RawResponse {
    /// The value of a numeric header.
    pub fn number(&self, header: &str) -> Option<u64> {
        self.headers.get(header)?.to_str().ok()?.parse().ok()
    }

    /// The index for the next blocking query; 0 if the endpoint does not support blocking.
    pub fn index(&self) -> u64 {
        self.number("x-consul-index").unwrap_or(0)
    }

    /// The time since the responding server was last contacted by the leader.
    pub fn last_contact(&self) -> Duration {
        Duration::from_millis(self.number("x-consul-lastcontact").unwrap_or(0))
    }

    /// Requires status 200.
    ///
    /// # Errors
    /// [`Error::Status`] for any other status.
    pub fn ok(self) -> Result<RawResponse, Error> {
        self.require_status_200().map(|()| self)
    }

    /// Requires status 200 and decodes the body.
    ///
    /// # Errors
    /// Returns [`Error::Status`] for any other status, and [`Error::Decode`] if the body cannot be decoded.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        self.require_status_200()?;
        serde_json::from_slice(&self.body)
            .map_err(|error| Error::Decode(format!("could not decode the agent's response: {error}")))
    }

    /// Decodes the body as [`RawResponse::json`] does, but returns `None` for status 404 and for a `null` body.
    ///
    /// # Errors
    /// Returns [`Error::Status`] for a status other than 200 or 404, and [`Error::Decode`] if the body cannot be
    /// decoded.
    pub fn optional<T: DeserializeOwned>(&self) -> Result<Option<T>, Error> {
        if self.status == 404 { Ok(None) } else { self.json() }
    }

    fn require_status_200(&self) -> Result<(), Error> {
        if self.status == 200 { Ok(()) } else { Err(Error::from_status(self.status, &self.body)) }
    }
}
