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
pub struct CertificateDefect {
    file: String,
    cause: DefectCause,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum DefectCause {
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

impl CertificateDefect {
    /// Returns whether other agents reject the certificate regardless of their clocks and their `ca_file`.
    pub fn is_always_rejected(&self) -> bool {
        matches!(
            self.cause,
            DefectCause::MissingServerName(_) | DefectCause::MarkedAsCa | DefectCause::SignatureAlgorithm
        )
    }

    /// Returns whether the defect is that the certificate has expired or is not valid yet.
    pub(super) fn is_outside_validity_period(&self) -> bool {
        matches!(self.cause, DefectCause::Expired | DefectCause::NotValidYet)
    }

    /// Checks only the validity period of the certificate from `file`.
    pub(super) fn check_validity_period(own: &OwnCertificate, file: &str) -> Option<CertificateDefect> {
        let cause = match own.leaf()?.check_dates(UnixTime::now()).err()? {
            CertificateError::Expired => DefectCause::Expired,
            _ => DefectCause::NotValidYet,
        };
        Some(CertificateDefect { file: file.to_owned(), cause })
    }

    /// Looks for a defect by verifying this agent's certificate, as another agent with the same settings would. Returns
    /// `None` if the certificate passes.
    pub(super) fn check_own_certificate(
        own: &OwnCertificate,
        roots: &Arc<TrustedRoots>,
        settings: &AgentTlsSettings,
    ) -> Option<CertificateDefect> {
        let (sent, intermediates) = own.chain.split_first()?;
        let now = UnixTime::now();
        let mut verified =
            TrustedClientVerifier::mandatory(Arc::clone(roots)).verify_client_cert(sent, intermediates, now).map(drop);
        if settings.is_server {
            verified = verified.and_then(|()| roots.verify_server(sent, intermediates, now));
        }
        let name = settings.server_name();
        let cause = match settings.is_server && settings.verify_server_name && !is_valid_for(sent, &name) {
            true => DefectCause::MissingServerName(name),
            false => classify_verification_error(&verified.err()?, &own.leaf()?),
        };
        Some(CertificateDefect { file: settings.cert_file.clone(), cause })
    }
}

impl fmt::Display for CertificateDefect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the certificate in {} ", self.file)?;
        f.write_str(match &self.cause {
            DefectCause::Expired => "has expired: renew it",
            DefectCause::NotValidYet => "is not valid yet: check the clock of this host",
            DefectCause::MissingServerName(name) => {
                return write!(
                    f,
                    "is not valid for {name}, which verify_server_hostname requires: reissue it with subjectAltName=DNS:{name}"
                );
            }
            DefectCause::MarkedAsCa => "is marked as a CA: reissue it with basicConstraints=CA:FALSE",
            DefectCause::SignatureAlgorithm => {
                "has an unsupported signature algorithm: reissue it with SHA-256 from a CA with an RSA, P-256 \
                 or P-384 key"
            }
            DefectCause::KeyUsage => "lacks a required key usage: reissue it with extendedKeyUsage=serverAuth,clientAuth",
            DefectCause::Version1Issuer => {
                "is an X.509 version 1 certificate that cannot be verified: reissue it as version 3 with a \
                 subjectAltName"
            }
            DefectCause::UnknownIssuer => {
                "is not signed by a trusted CA: add its CA to ca_file, including any intermediates"
            }
            DefectCause::Other(cause) => return write!(f, "cannot be verified ({cause}): reissue it"),
        })
    }
}

fn is_valid_for(certificate: &CertificateDer<'_>, name: &str) -> bool {
    match (ParsedCertificate::try_from(certificate), ServerName::try_from(name)) {
        (Ok(parsed), Ok(name)) => verify_server_name(&parsed, &name).is_ok(),
        _ => false,
    }
}

fn classify_verification_error(error: &Error, leaf: &Certificate) -> DefectCause {
    use CertificateError::{
        BadSignature, InvalidPurpose, InvalidPurposeContext, UnknownIssuer, UnsupportedSignatureAlgorithmContext,
        UnsupportedSignatureAlgorithmForPublicKeyContext,
    };
    let Error::InvalidCertificate(error) = error else { return DefectCause::Other(error.to_string()) };
    match error {
        _ if leaf.version == 1 => DefectCause::Version1Issuer,
        _ if leaf.is_ca => DefectCause::MarkedAsCa,
        UnknownIssuer | BadSignature => DefectCause::UnknownIssuer,
        InvalidPurpose | InvalidPurposeContext { .. } => DefectCause::KeyUsage,
        UnsupportedSignatureAlgorithmContext { .. } | UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            DefectCause::SignatureAlgorithm
        }
        other => DefectCause::Other(other.to_string()),
    }
}
