//! Error messages for failed handshakes. A message matches Go's, unless the cause is a limitation specific to lictor.

use std::io;

use agent_compat::go;
use jiff::Timestamp;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::{AlertDescription, CertificateError, Error, InvalidMessage, PeerIncompatible};

/// Why a TLS handshake with a server failed. Only [`HandshakeError::ConnectionLost`] indicates an outage.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum HandshakeError {
    /// The expected server name is neither a DNS name nor an IP address.
    #[error("tls: invalid server name {name:?}")]
    InvalidServerName { name: String },
    /// The connection closed or failed during the handshake.
    #[error("{}", describe_io_error(.0))]
    ConnectionLost(io::Error),
    /// The server responded with something other than TLS.
    #[error("tls: first record does not look like a TLS handshake")]
    NotTls,
    /// The server supports only versions before TLS 1.2.
    #[error("tls: the server offers only {version}, which lictor does not support")]
    OldVersion { version: String },
    /// This client rejected the server's certificate.
    #[error("{}", describe_certificate_error(.cause, .server_name))]
    InvalidCertificate { cause: CertificateError, server_name: String },
    /// The server rejected this client with an alert.
    #[error("remote error: tls: {}", describe_alert(*.0))]
    Refused(AlertDescription),
    /// A verifier of this crate rejected the server, or the server violated the protocol.
    #[error("{}", describe_other_error(.0))]
    Other(Error),
}

const EXPIRED_CERTIFICATE_MESSAGE: &str = "x509: certificate has expired or is not yet valid";

/// The offset of the chosen version in a `ServerHello`, after the record and handshake headers.
const SERVER_VERSION_OFFSET: usize = 9;

/// Describes a failed handshake with the server `name`. `first` holds the first bytes of the server's response.
pub fn explain_handshake_error(error: io::Error, first: &[u8], name: &ServerName<'_>) -> HandshakeError {
    match error.downcast::<Error>() {
        Err(error) => HandshakeError::ConnectionLost(error),
        Ok(Error::InvalidCertificate(cause)) => {
            HandshakeError::InvalidCertificate { cause, server_name: name.to_str().into_owned() }
        }
        Ok(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => HandshakeError::NotTls,
        Ok(Error::PeerIncompatible(PeerIncompatible::ServerDoesNotSupportTls12Or13)) => {
            HandshakeError::OldVersion { version: server_tls_version_name(first) }
        }
        Ok(Error::AlertReceived(alert)) => HandshakeError::Refused(alert),
        Ok(other) => HandshakeError::Other(other),
    }
}

fn describe_io_error(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::UnexpectedEof { "EOF".to_owned() } else { go::format_io_error(error) }
}

fn describe_other_error(error: &Error) -> String {
    match error {
        Error::General(text) => text.clone(),
        other => format!("tls: {other}"),
    }
}

fn describe_certificate_error(error: &CertificateError, server_name: &str) -> String {
    use CertificateError::{
        BadSignature, Expired, ExpiredContext, NotValidForName, NotValidForNameContext, NotValidYet,
        NotValidYetContext, Other, UnknownIssuer,
    };
    match error {
        // `BadSignature` means that a trusted CA has the issuer's name but a different key, as happens after rerunning
        // `tls ca create`.
        UnknownIssuer | BadSignature => "x509: certificate signed by unknown authority".to_owned(),
        Expired | NotValidYet => EXPIRED_CERTIFICATE_MESSAGE.to_owned(),
        // Include the current time, because a wrong clock is the usual cause on small hosts.
        ExpiredContext { time, not_after } => {
            format!(
                "{EXPIRED_CERTIFICATE_MESSAGE}: current time {} is after {}",
                to_timestamp(*time),
                to_timestamp(*not_after)
            )
        }
        NotValidYetContext { time, not_before } => {
            format!(
                "{EXPIRED_CERTIFICATE_MESSAGE}: current time {} is before {}",
                to_timestamp(*time),
                to_timestamp(*not_before)
            )
        }
        NotValidForName | NotValidForNameContext { .. } => {
            format!("x509: certificate is not valid for {server_name}")
        }
        // This case gets its own message because `openssl req -x509 -CA` issues server certificates that are marked as
        // a CA.
        Other(reason) if matches!(reason.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity)) => {
            "x509: the server's certificate is marked as a CA; reissue it with CA:FALSE".to_owned()
        }
        Other(reason) => format!("x509: {}", reason.0),
        other => format!("x509: {other}"),
    }
}

fn to_timestamp(time: UnixTime) -> Timestamp {
    i64::try_from(time.as_secs())
        .ok()
        .and_then(|seconds| Timestamp::from_second(seconds).ok())
        .unwrap_or(Timestamp::MAX)
}

fn server_tls_version_name(first: &[u8]) -> String {
    match first.get(SERVER_VERSION_OFFSET..SERVER_VERSION_OFFSET + 2) {
        Some([3, 0]) => "SSL 3.0".to_owned(),
        Some([3, minor]) => format!("TLS 1.{}", minor - 1),
        _ => "an old version of TLS".to_owned(),
    }
}

/// Describes an alert from the server. For `ProtocolVersion` and `HandshakeFailure`, the message also explains what
/// lictor supports.
fn describe_alert(alert: AlertDescription) -> String {
    match alert {
        AlertDescription::ProtocolVersion => {
            "protocol version not supported: the server supports neither TLS 1.2 nor TLS 1.3".to_owned()
        }
        AlertDescription::HandshakeFailure => {
            "handshake failure: the server may require a client certificate, or may accept only cipher suites \
             that lictor does not support (CBC or non-ECDHE suites)"
                .to_owned()
        }
        AlertDescription::BadCertificate => "bad certificate".to_owned(),
        AlertDescription::CertificateRequired => "certificate required".to_owned(),
        AlertDescription::UnknownCA => "unknown certificate authority".to_owned(),
        AlertDescription::UnrecognisedName => "unrecognized name".to_owned(),
        AlertDescription::NoApplicationProtocol => "no application protocol".to_owned(),
        AlertDescription::InternalError => "internal error".to_owned(),
        other => format!("{other:?}"),
    }
}
