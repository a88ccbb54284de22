//! Requests, responses, errors and JSON, independent of sockets and endpoints.
//!
//! Agents also forward these messages to each other.

pub mod authorize;
pub mod decode;
mod error;
pub mod json;
pub mod path;
mod redact;
pub mod request;
pub mod response;
mod sender;

pub use error::ApiError;
pub use request::Request;
pub use response::Response;
pub use sender::Sender;
