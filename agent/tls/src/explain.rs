//! Error messages for failed handshakes. They match Go's, except for limitations that only lictor has.

use std::io;

use agent_compat::go;
use jiff::Timestamp;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::{AlertDescription, CertificateError, Error, InvalidMessage, PeerIncompatible};

/// Why a TLS handshake with a server failed.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The server responded with something other than TLS.
    #[error("tls: first record does not look like a TLS handshake")]
    NotTls,
    /// Any other cause.
    #[error("{0}")]
    Failed(String),
}

/// Converts the error to its message, for callers that only display the error.
impl From<HandshakeError> for String {
    fn from(error: HandshakeError) -> String {
        error.to_string()
    }
}

const EXPIRED: &str = "x509: certificate has expired or is not yet valid";

/// The offset of the chosen version in a `ServerHello`, after the record and handshake headers.
const SERVER_VERSION_OFFSET: usize = 9;

/// Describes a failed handshake with the server `name`. `first` holds the first bytes of the server's response.
pub fn explain(error: &io::Error, first: &[u8], name: &ServerName<'_>) -> HandshakeError {
    let Some(inner) = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) else {
        let cause = if error.kind() == io::ErrorKind::UnexpectedEof { "EOF".to_owned() } else { go::io_error(error) };
        return HandshakeError::Failed(cause);
    };
    HandshakeError::Failed(match inner {
        Error::InvalidCertificate(error) => describe_certificate_error(error, name),
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => return HandshakeError::NotTls,
        Error::PeerIncompatible(PeerIncompatible::ServerDoesNotSupportTls12Or13) => {
            format!("tls: the server offers only {}, which lictor does not support", version(first))
        }
        Error::AlertReceived(alert) => format!("remote error: tls: {}", describe_alert(*alert)),
        Error::General(text) => text.clone(),
        other => format!("tls: {other}"),
    })
}

fn describe_certificate_error(error: &CertificateError, name: &ServerName<'_>) -> String {
    use CertificateError::{
        BadSignature, Expired, ExpiredContext, NotValidForName, NotValidForNameContext, NotValidYet,
        NotValidYetContext, Other, UnknownIssuer,
    };
    match error {
        // `BadSignature` means a CA with the same name but another key, as after rerunning `tls ca create`.
        UnknownIssuer | BadSignature => "x509: certificate signed by unknown authority".to_owned(),
        Expired | NotValidYet => EXPIRED.to_owned(),
        // Include the current time, because a wrong clock is the usual cause on small hosts.
        ExpiredContext { time, not_after } => {
            format!("{EXPIRED}: current time {} is after {}", date(*time), date(*not_after))
        }
        NotValidYetContext { time, not_before } => {
            format!("{EXPIRED}: current time {} is before {}", date(*time), date(*not_before))
        }
        NotValidForName | NotValidForNameContext { .. } => {
            format!("x509: certificate is not valid for {}", name.to_str())
        }
        // `openssl req -x509 -CA` issues server certificates that are marked as a CA.
        Other(reason) if matches!(reason.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity)) => {
            "x509: the server's certificate is marked as a CA; reissue it with CA:FALSE".to_owned()
        }
        Other(reason) => format!("x509: {}", reason.0),
        other => format!("x509: {other}"),
    }
}

fn date(time: UnixTime) -> Timestamp {
    i64::try_from(time.as_secs())
        .ok()
        .and_then(|seconds| Timestamp::from_second(seconds).ok())
        .unwrap_or(Timestamp::MAX)
}

fn version(first: &[u8]) -> String {
    match first.get(SERVER_VERSION_OFFSET..SERVER_VERSION_OFFSET + 2) {
        Some([3, 0]) => "SSL 3.0".to_owned(),
        Some([3, minor]) => format!("TLS 1.{}", minor - 1),
        _ => "an old version of TLS".to_owned(),
    }
}

/// Describes an alert from the server. The two negotiation alerts also explain what lictor supports.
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
