//! The errors of auth method validation and of logins.

use agent_core::acl::jwt::{JwtError, SettingsError};
use agent_core::acl::kubernetes::{ApiServerError, TokenReviewError};
use agent_tls::fetch::{InvalidCaError, UrlError};
use tokio::task::JoinError;

/// Why an auth method is invalid.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum MethodError {
    /// The auth method has this unsupported type.
    #[error("auth methods of type {0:?} are not supported")]
    UnsupportedType(String),
    /// The settings of a `jwt` auth method are invalid.
    #[error(transparent)]
    Jwt(#[from] SettingsError),
    /// The settings of a `kubernetes` auth method are invalid.
    #[error(transparent)]
    Kubernetes(#[from] ApiServerError),
    /// A URL is invalid.
    #[error("{setting} {error}")]
    InvalidUrl { setting: &'static str, error: UrlError },
    /// A CA certificate is invalid.
    #[error("{setting} {error}")]
    InvalidCa { setting: &'static str, error: InvalidCaError },
    /// A CA certificate is set for a URL that does not use TLS.
    #[error("{url_setting} must be an https:// URL if {ca_setting} is set")]
    CaWithoutHttps { url_setting: &'static str, ca_setting: &'static str },
}

/// Why a login failed.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    /// The stored auth method is invalid.
    #[error(transparent)]
    InvalidMethod(#[from] MethodError),
    /// The JWT is rejected.
    #[error(transparent)]
    JwtRejected(#[from] JwtError),
    /// The token review does not identify a service account.
    #[error(transparent)]
    ReviewRejected(TokenReviewError),
    /// The issuer of the named auth method is unavailable. The cause is only logged.
    #[error("could not fetch the signing keys of auth method {0:?}: see the server's log")]
    IssuerUnavailable(String),
    /// The Kubernetes API server of the named auth method is unavailable. The cause is only logged.
    #[error("could not query the Kubernetes API server of auth method {0:?}: see the server's log")]
    ApiServerUnavailable(String),
    /// The task that fetches the issuer's keys panicked or was canceled.
    #[error(transparent)]
    Task(#[from] JoinError),
}
