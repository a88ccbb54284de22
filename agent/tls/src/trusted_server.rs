//! Accepts servers whose certificate is signed by a trusted CA, or is itself trusted.

use std::sync::Arc;

use agent_core::ca::identity::{SubjectAltName, is_client_or_mesh_certificate};
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error};

use super::certificate::{Certificate, dns_names_and_uris};
use super::roots::TrustedRoots;
use super::signatures::verifies_signatures;

/// The minimum RSA key size whose signatures can be verified, in bits.
pub(super) const RSA_BITS_MIN: usize = 2048;

/// Verifies server certificates as Go does, within the limits of `algorithms`.
#[derive(Debug)]
pub struct TrustedServerVerifier {
    pub roots: Arc<TrustedRoots>,
    /// Whether the certificate must match the dialed host name.
    pub verifies_name: bool,
    pub algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for TrustedServerVerifier {
    fn verify_server_cert(
        &self,
        sent: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let certificate = Certificate::read(sent).ok_or(CertificateError::BadEncoding)?;
        if self.verifies_name && certificate.version < 3 {
            return Err(Error::General(format!(
                "x509: a version {} certificate has no subject alternative names, so the hostname cannot be verified",
                certificate.version
            )));
        }
        self.roots.verify_server(sent, intermediates, now)?;
        if self.verifies_name {
            verify_server_name(&ParsedCertificate::try_from(sent)?, name)?;
        } else if is_client_or_mesh_certificate(
            dns_names_and_uris(sent).iter().map(|name| SubjectAltName::from(&**name)),
        ) {
            return Err(Error::General(
                "x509: the certificate was issued to a client agent or a service, not to a server".to_owned(),
            ));
        }
        match certificate.rsa_bits {
            Some(bits) if bits < RSA_BITS_MIN => Err(Error::General(format!(
                "x509: the server's RSA key has {bits} bits, but at least {RSA_BITS_MIN} are required"
            ))),
            _ => Ok(ServerCertVerified::assertion()),
        }
    }

    verifies_signatures!(algorithms);
}
