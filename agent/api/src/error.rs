//! Errors of API requests.
//!
//! Consul's API reports many different failures with the same status and a plain-text body. [`Rejection::classify`]
//! interprets that text once, so that callers can match on an enum.

use agent_http::message::ApiError;

/// Why a request failed. Messages match those of Consul's Go client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The client's configuration or the request is invalid. Nothing was sent.
    #[error("{0}")]
    Config(String),
    /// The connection could not be opened. Nothing was sent, so a retry is safe.
    #[error("{0}")]
    Connect(String),
    /// The TLS handshake or the exchange failed. A write may have been applied.
    #[error("{0}")]
    Transport(String),
    /// The agent responded with an unexpected HTTP status.
    #[error("Unexpected response code: {status} ({message})")]
    Status {
        /// The HTTP status.
        status: u16,
        /// The cause, as far as it is known.
        reason: Rejection,
        /// The response body.
        message: String,
    },
    /// The response does not have the expected format.
    #[error("{0}")]
    Decode(String),
}

impl Error {
    /// The error for a response with an unexpected status.
    pub fn from_status(status: u16, body: &[u8]) -> Error {
        let message = String::from_utf8_lossy(body).trim_end().to_owned();
        Error::Status { status, reason: Rejection::classify(status, body), message }
    }

    /// The HTTP status, if the agent rejected the request.
    pub fn status(&self) -> Option<u16> {
        if let Error::Status { status, .. } = self { Some(*status) } else { None }
    }

    /// Whether the request failed because its datacenter is unknown to the servers. Returns false for a known
    /// datacenter that is unreachable.
    pub fn is_unknown_datacenter(&self) -> bool {
        matches!(self, Error::Status { message, .. } if message.ends_with("No path to datacenter"))
    }

    /// The cause, if the agent rejected the request.
    pub fn rejection(&self) -> Option<Rejection> {
        if let Error::Status { reason, .. } = self { Some(*reason) } else { None }
    }
}

/// Converts the error of an HTTP handler that was called in process.
impl From<ApiError> for Error {
    fn from(error: ApiError) -> Error {
        Error::from_status(error.status().as_u16(), error.to_string().as_bytes())
    }
}

/// Converts an error to its message, for callers that only display the error.
impl From<Error> for String {
    fn from(error: Error) -> String {
        error.to_string()
    }
}

/// Why an agent rejected a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The token lacks a permission, or the agent's configuration blocks the request.
    PermissionDenied,
    /// The token does not exist or has expired.
    UnknownToken,
    /// The record or endpoint does not exist.
    NotFound,
    /// The agent is limiting requests.
    RateLimited,
    /// The server has no Raft leader.
    NoLeader,
    /// The server is shutting down.
    ServerStopped,
    /// No server of the datacenter is reachable, or the agent is overloaded.
    Unavailable,
    /// The service mesh is disabled.
    MeshDisabled,
    /// Another ACL token has the same secret.
    SecretInUse,
    /// The server does not support this kind of config entry.
    UnknownEntryKind,
    /// Any other cause, usually an invalid request.
    Other,
}

/// Known error messages and their causes. In a response body, the message may be preceded by a prefix such as
/// `rpc error making call: `. The first matching entry is used.
const REJECTIONS_BY_MESSAGE: [(&str, Rejection); 7] = [
    ("Connect must be enabled", Rejection::MeshDisabled),
    ("SecretID is already in use", Rejection::SecretInUse),
    ("invalid config entry kind", Rejection::UnknownEntryKind),
    ("No cluster leader", Rejection::Unavailable),
    ("No known Consul servers", Rejection::Unavailable),
    ("No path to datacenter", Rejection::Unavailable),
    ("rpc error", Rejection::Unavailable),
];

impl Rejection {
    /// Classifies a response. The body of a successful response is never inspected.
    pub fn classify(status: u16, body: &[u8]) -> Rejection {
        match status {
            ..400 => Rejection::Other,
            403 if body.trim_ascii_end() == b"ACL not found" => Rejection::UnknownToken,
            403 => Rejection::PermissionDenied,
            404 => Rejection::NotFound,
            429 => Rejection::RateLimited,
            500 if body.starts_with(b"No cluster leader") => Rejection::NoLeader,
            500 if body.starts_with(b"raft has stopped") => Rejection::ServerStopped,
            503 => Rejection::Unavailable,
            _ => {
                let body = String::from_utf8_lossy(body);
                REJECTIONS_BY_MESSAGE
                    .iter()
                    .find(|(text, _)| body.contains(text))
                    .map_or(Rejection::Other, |(_, reason)| *reason)
            }
        }
    }

    /// Whether ACLs rejected the request.
    pub fn is_denial(self) -> bool {
        matches!(self, Rejection::PermissionDenied | Rejection::UnknownToken)
    }

    /// Whether the same request may succeed later without any action by an operator.
    pub fn is_temporary(self) -> bool {
        matches!(self, Rejection::RateLimited | Rejection::NoLeader | Rejection::ServerStopped | Rejection::Unavailable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_classified_by_status_and_message() {
        for (status, body, expected) in [
            (200, "No cluster leader", Rejection::Other),
            (403, "ACL not found", Rejection::UnknownToken),
            (403, "Permission denied: key \"ACL not found\"", Rejection::PermissionDenied),
            (404, "no entry \"rpc error\"", Rejection::NotFound),
            (429, "", Rejection::RateLimited),
            (500, "No cluster leader", Rejection::NoLeader),
            (500, "raft has stopped", Rejection::ServerStopped),
            (500, "rpc error making call: No cluster leader", Rejection::Unavailable),
            (500, "rpc error making call: invalid config entry kind: mesh", Rejection::UnknownEntryKind),
            (500, "Invalid Token: SecretID is already in use", Rejection::SecretInUse),
            (500, "Connect must be enabled in order to use this endpoint", Rejection::MeshDisabled),
            (500, "Missing node registration", Rejection::Other),
        ] {
            assert_eq!(Rejection::classify(status, body.as_bytes()), expected, "{status} {body}");
        }
    }
}
