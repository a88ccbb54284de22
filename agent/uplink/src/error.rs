//! The errors of endpoints, connection attempts and streams.

use std::io;
use std::net::IpAddr;

use agent_tls::proxy::ProxyError;
use quinn::crypto::rustls::NoInitialCipherSuite;
use quinn::{ConnectionError, TransportErrorCode};

/// An address is outside the allowed ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is not in serf_wan_allowed_cidrs")]
pub struct AddressNotAllowed(pub IpAddr);

/// Why an endpoint could not be created, or could not replace its certificate.
#[derive(Debug, thiserror::Error)]
pub enum EndpointError {
    /// The socket could not be bound or used.
    #[error(transparent)]
    Socket(#[from] io::Error),
    /// The certificate is unusable.
    #[error(transparent)]
    Certificate(#[from] rustls::Error),
    /// The TLS configuration lacks the cipher suite that QUIC requires.
    #[error(transparent)]
    CipherSuite(#[from] NoInitialCipherSuite),
    /// The configured maximum packet size is outside the range that QUIC allows.
    #[error(transparent)]
    PacketSize(#[from] quinn::ConfigError),
}

/// Why an inbound or outbound connection could not be established.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The address of the other side is not allowed.
    #[error(transparent)]
    NotAllowed(#[from] AddressNotAllowed),
    /// The endpoint of a TCP tunnel could not be created.
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    /// The local endpoint could not start the attempt.
    #[error(transparent)]
    NotStarted(#[from] quinn::ConnectError),
    /// The TCP connection could not be opened.
    #[error(transparent)]
    Unreachable(io::Error),
    /// The other side did not respond to the first packet in time.
    #[error("no response")]
    NoResponse,
    /// The proxy did not open a tunnel.
    #[error(transparent)]
    Proxy(#[from] ProxyError),
    /// The outer TLS handshake of a TCP tunnel failed.
    #[error("the TLS handshake failed: {0}")]
    TunnelHandshake(io::Error),
    /// The TCP tunnel closed during the QUIC handshake.
    #[error("the TCP connection closed during the handshake")]
    TunnelClosed,
    /// The QUIC handshake failed.
    #[error(transparent)]
    Handshake(#[from] ConnectionError),
    /// An inbound handshake did not finish in time.
    #[error("the TLS handshake timed out")]
    HandshakeTimeout,
    /// The hub does not offer the protocol for sites.
    #[error("the server does not support site connections: check the hub's address")]
    SitesUnsupported,
}

impl ConnectError {
    /// Returns whether either side or a proxy refused the connection, as opposed to an outage or a local failure.
    pub fn is_rejection(&self) -> bool {
        match self {
            Self::NotAllowed(_) | Self::SitesUnsupported => true,
            Self::Proxy(error) => matches!(error, ProxyError::Unauthorized | ProxyError::Status(400..500)),
            Self::TunnelHandshake(error) => error.get_ref().is_some_and(|cause| cause.is::<rustls::Error>()),
            Self::Handshake(ConnectionError::ConnectionClosed(close)) => is_rejection_code(close.error_code),
            Self::Handshake(ConnectionError::TransportError(error)) => is_rejection_code(error.code),
            Self::Handshake(_)
            | Self::Endpoint(_)
            | Self::NotStarted(_)
            | Self::Unreachable(_)
            | Self::NoResponse
            | Self::TunnelClosed
            | Self::HandshakeTimeout => false,
        }
    }
}

/// Returns whether a QUIC error code is a refusal or a TLS alert (RFC 9000, section 20.1).
fn is_rejection_code(code: TransportErrorCode) -> bool {
    code == TransportErrorCode::CONNECTION_REFUSED || (0x100..0x200).contains(&u64::from(code))
}

/// Why a stream could not be opened or accepted. The connection is closed in every case.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum StreamError {
    /// The other side closed the connection on purpose.
    #[error("{reason}")]
    ClosedByPeer { reason: String },
    /// The connection timed out or failed, or this side closed it.
    #[error("{reason}")]
    Disconnected { reason: String },
    /// The other side has moved to an address that is not allowed.
    #[error(transparent)]
    NotAllowed(#[from] AddressNotAllowed),
}
