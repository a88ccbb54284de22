//! API errors and their conversion to responses.
//!
//! Consul returns errors as plain text, mostly with status 500. Clients match on both the text and the status.

use hyper::StatusCode;

use super::Response;
use super::authorize::{PERMISSION_DENIED_MESSAGE, UnknownToken};

/// An error with its HTTP status. `Display` gives the response body.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct ApiError {
    status: StatusCode,
    text: String,
    is_temporary: bool,
}

impl ApiError {
    /// Creates an error with this status and message.
    pub fn new(status: StatusCode, text: impl std::fmt::Display) -> Self {
        ApiError { status, text: text.to_string(), is_temporary: false }
    }

    /// 400: the request is invalid.
    pub fn bad_request(text: impl std::fmt::Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    /// 403: permission denied.
    pub fn denied() -> Self {
        Self::new(StatusCode::FORBIDDEN, PERMISSION_DENIED_MESSAGE)
    }

    /// 404: not found.
    pub fn not_found(text: impl std::fmt::Display) -> Self {
        Self::new(StatusCode::NOT_FOUND, text)
    }

    /// 413: the body is larger than the limit that `setting` sets.
    pub fn too_large(size_bytes: u64, max_bytes: usize, setting: &str) -> Self {
        let text = format!(
            "Request body({size_bytes} bytes) too large, max size: {max_bytes} bytes. \
             See https://www.consul.io/docs/agent/options.html#{setting}."
        );
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, text)
    }

    /// 500: Consul's status for most rejected requests.
    pub fn internal(text: impl std::fmt::Display) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    }

    /// 503 with `Retry-After`: a shortage that ends by itself.
    pub fn busy(text: impl std::fmt::Display) -> Self {
        ApiError { is_temporary: true, ..Self::new(StatusCode::SERVICE_UNAVAILABLE, text) }
    }

    /// The status.
    pub fn status(&self) -> StatusCode {
        self.status
    }

    /// Converts the error to a response.
    pub fn response(&self) -> Response {
        let mut response = Response::text(self.status, self.text.clone());
        if self.is_temporary {
            response.set_header("retry-after", "1");
        }
        response
    }

    /// Converts the error to a response that closes the connection, without reading the rest of the request.
    pub fn response_with_connection_close(&self) -> Response {
        let mut response = self.response();
        response.set_header("connection", "close");
        response
    }
}

impl From<UnknownToken> for ApiError {
    fn from(unknown: UnknownToken) -> ApiError {
        ApiError::new(StatusCode::FORBIDDEN, unknown.to_string())
    }
}
