//! Determines why other agents would reject this agent's certificate. The reason appears in the log, and in the output
//! of the `validate` and `reload` commands.

use std::fmt;
use std::sync::Arc;

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, Error};

use super::certificate::Certificate;
use super::trusted_client::TrustedClientVerifier;
use super::{AgentTlsSettings, OwnCertificate, TrustedRoots};

/// A reason why other agents would reject a certificate that loads without errors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Defect {
    file: String,
    cause: Cause,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Cause {
    Expired,
    NotValidYet,
    MissingServerName(String),
    MarkedAsCa,
    SignatureAlgorithm,
    KeyUsage,
    Version1Issuer,
    UnknownIssuer,
    Other(String),
}

impl Defect {
    /// Returns whether other agents reject the certificate regardless of their clocks and their `ca_file`.
    pub fn causes_rejection_by_all_agents(&self) -> bool {
        matches!(self.cause, Cause::MissingServerName(_) | Cause::MarkedAsCa | Cause::SignatureAlgorithm)
    }

    /// Returns whether the defect is that the certificate has expired or is not valid yet.
    pub(super) fn is_outside_validity_period(&self) -> bool {
        matches!(self.cause, Cause::Expired | Cause::NotValidYet)
    }

    /// Checks only the validity period of the certificate from `file`.
    pub(super) fn check_validity_period(own: &OwnCertificate, file: &str) -> Option<Defect> {
        let cause = match own.leaf()?.check_dates(UnixTime::now()).err()? {
            CertificateError::Expired => Cause::Expired,
            _ => Cause::NotValidYet,
        };
        Some(Defect { file: file.to_owned(), cause })
    }

    /// Verifies the certificate as another agent with the same settings would.
    pub(super) fn find_by_verifying_as_peer(
        own: &OwnCertificate,
        roots: &Arc<TrustedRoots>,
        settings: &AgentTlsSettings,
    ) -> Option<Defect> {
        let ((sent, intermediates), now) = (own.chain.split_first()?, UnixTime::now());
        let mut verified =
            TrustedClientVerifier::mandatory(Arc::clone(roots)).verify_client_cert(sent, intermediates, now).map(drop);
        if settings.is_server {
            verified = verified.and_then(|()| roots.verify_server(sent, intermediates, now));
        }
        let name = settings.server_name();
        let cause = match settings.is_server && settings.verify_server_name && !is_valid_for(sent, &name) {
            true => Cause::MissingServerName(name),
            false => classify_verification_error(&verified.err()?, &own.leaf()?),
        };
        Some(Defect { file: settings.cert_file.clone(), cause })
    }
}

impl fmt::Display for Defect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the certificate in {} ", self.file)?;
        f.write_str(match &self.cause {
            Cause::Expired => "has expired: renew it",
            Cause::NotValidYet => "is not valid yet: check the clock of this host",
            Cause::MissingServerName(name) => {
                return write!(
                    f,
                    "is not valid for {name}, which verify_server_hostname requires: reissue it with subjectAltName=DNS:{name}"
                );
            }
            Cause::MarkedAsCa => "is marked as a CA: reissue it with basicConstraints=CA:FALSE",
            Cause::SignatureAlgorithm => {
                "has an unsupported signature algorithm: reissue it with SHA-256 from a CA with an RSA, P-256 \
                 or P-384 key"
            }
            Cause::KeyUsage => "lacks a required key usage: reissue it with extendedKeyUsage=serverAuth,clientAuth",
            Cause::Version1Issuer => {
                "is an X.509 version 1 certificate that cannot be verified: reissue it as version 3 with a \
                 subjectAltName"
            }
            Cause::UnknownIssuer => {
                "is not signed by a trusted CA: add its CA to ca_file, including any intermediates"
            }
            Cause::Other(cause) => return write!(f, "cannot be verified ({cause}): reissue it"),
        })
    }
}

fn is_valid_for(certificate: &CertificateDer<'_>, name: &str) -> bool {
    match (ParsedCertificate::try_from(certificate), ServerName::try_from(name)) {
        (Ok(parsed), Ok(name)) => verify_server_name(&parsed, &name).is_ok(),
        _ => false,
    }
}

fn classify_verification_error(error: &Error, leaf: &Certificate) -> Cause {
    use CertificateError::{
        BadSignature, InvalidPurpose, InvalidPurposeContext, UnknownIssuer, UnsupportedSignatureAlgorithmContext,
        UnsupportedSignatureAlgorithmForPublicKeyContext,
    };
    let Error::InvalidCertificate(error) = error else { return Cause::Other(error.to_string()) };
    match error {
        _ if leaf.version == 1 => Cause::Version1Issuer,
        _ if leaf.is_ca => Cause::MarkedAsCa,
        UnknownIssuer | BadSignature => Cause::UnknownIssuer,
        InvalidPurpose | InvalidPurposeContext { .. } => Cause::KeyUsage,
        UnsupportedSignatureAlgorithmContext { .. } | UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            Cause::SignatureAlgorithm
        }
        other => Cause::Other(other.to_string()),
    }
}
