//! mTLS between datacenters. The TLS handshake accepts any certificate, and the caller verifies the certificate
//! afterwards. The reason is that an invited datacenter is unknown until it presents its invitation.

mod clockless_verification;
mod signed_message;

use std::sync::Arc;

use agent_core::state::tables::UnixMs;
use agent_runtime::env::Clock;
use rustls::client::Resumption;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, DistinguishedName, Error, ServerConfig, SupportedProtocolVersion};

use super::clock::now;
use super::signatures::verifies_signatures;
use super::{ConfigError, OwnCertificate, RootsError, TrustedRoots};

pub use clockless_verification::verify_ignoring_dates;
pub use signed_message::{issuing_root, verify_signed_message};

/// The ALPN protocol between a site and its hub.
pub const SITE_PROTOCOL: &[u8] = b"lictor/2";

/// The ALPN protocol of the WAN pool and of cluster peers.
const WAN_POOL_PROTOCOL: &[u8] = b"lictor/1";

/// Why the certificate chain of a datacenter or a mesh service was not accepted.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum VerifyError {
    /// The chain is empty.
    #[error("no certificate was presented")]
    NoCertificate,
    /// The leaf certificate could not be parsed.
    #[error("the certificate is malformed")]
    Malformed,
    /// The names in the leaf certificate could not be parsed.
    #[error(transparent)]
    UnreadableNames(webpki::Error),
    /// The chain does not lead to a trusted CA, or is not valid at this time.
    #[error(transparent)]
    Rejected(Error),
    /// The trusted CA certificate is invalid, so no chain can be verified.
    #[error(transparent)]
    InvalidCa(Error),
    /// The trusted roots have expired, so no chain can be verified.
    #[error("every root certificate of the mesh has expired")]
    RootsExpired,
}

impl VerifyError {
    /// Whether the certificate has expired, or is not valid yet.
    pub fn is_about_dates(&self) -> bool {
        use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
        matches!(
            self,
            VerifyError::Rejected(Error::InvalidCertificate(
                Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. }
            ))
        )
    }
}

/// A server's WAN certificate, and the CAs that the server trusts.
///
/// These CAs come from the CA files and the built-in CA. A caller with a certificate from one of them needs no
/// invitation.
#[derive(Debug)]
pub struct WanTls {
    own: OwnCertificate,
    roots: TrustedRoots,
    /// The CA of this datacenter's servers.
    pub authority: CertificateDer<'static>,
}

impl WanTls {
    pub(super) fn new(mut own: OwnCertificate, roots: TrustedRoots, authority: CertificateDer<'static>) -> WanTls {
        // Send the CA certificate too, because an invited datacenter knows only the CA's digest.
        if !own.chain.contains(&authority) {
            own.chain.push(authority.clone());
        }
        WanTls { own, roots, authority }
    }

    /// Parses a certificate chain, its key and its CA from PEM. Trusts only that CA.
    ///
    /// # Errors
    /// The chain, the key or the CA is malformed.
    pub fn from_pem(chain: &str, key: &str, ca: &str) -> Result<WanTls, ConfigError> {
        let mut roots = TrustedRoots::none();
        roots.add_pem(ca)?;
        let ca = CertificateDer::from_pem_slice(ca.as_bytes()).map_err(RootsError::InvalidPem)?;
        Ok(WanTls::new(OwnCertificate::from_pem(chain, key)?, roots, ca))
    }

    /// Builds the configuration for inbound connections, with the ALPN protocols of both sites and the WAN pool.
    ///
    /// # Errors
    /// The certificate can't be used.
    pub fn inbound_server_config(&self) -> Result<ServerConfig, Error> {
        let mut config = server_config_accepting_any_client(&self.own, &[&TLS13])?;
        config.alpn_protocols = vec![SITE_PROTOCOL.to_vec(), WAN_POOL_PROTOCOL.to_vec()];
        Ok(config)
    }

    /// Builds the configuration for connections to pool members and cluster peers.
    ///
    /// # Errors
    /// The certificate can't be used.
    pub fn client_config_for_wan_pool(&self) -> Result<ClientConfig, Error> {
        let mut config = client_config_accepting_any_server(&self.own, &[&TLS13])?;
        config.alpn_protocols = vec![WAN_POOL_PROTOCOL.to_vec()];
        Ok(config)
    }

    /// Builds the configuration for a site's connection to its hub.
    ///
    /// # Errors
    /// The certificate can't be used.
    pub fn client_config_for_hub(&self) -> Result<ClientConfig, Error> {
        let mut config = client_config_accepting_any_server(&self.own, &[&TLS13])?;
        config.alpn_protocols = vec![SITE_PROTOCOL.to_vec()];
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    /// Builds the configuration for the hub's end of a TCP tunnel. The certificate chains are exchanged in a second
    /// handshake, which runs inside the tunnel.
    ///
    /// # Errors
    /// The certificate can't be used.
    pub fn tunnel_server_config(&self) -> Result<ServerConfig, Error> {
        let builder = ServerConfig::builder_with_provider(Arc::new(super::ciphers::provider()));
        let builder = builder.with_protocol_versions(&[&TLS13])?.with_no_client_auth();
        let leaf = self.own.chain.iter().take(1).cloned().collect();
        let mut config = builder.with_single_cert(leaf, self.own.key.clone_key())?;
        config.alpn_protocols = vec![SITE_PROTOCOL.to_vec()];
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// Builds the configuration for the site's end of a TCP tunnel. This configuration authenticates neither side,
    /// because a second handshake inside the tunnel authenticates both.
    ///
    /// # Errors
    /// TLS 1.3 is unavailable.
    pub fn tunnel_client_config() -> Result<ClientConfig, Error> {
        let provider = Arc::new(super::ciphers::provider());
        let anyone = Arc::new(AnyCertificateVerifier(provider.signature_verification_algorithms));
        let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13])?.dangerous();
        let mut config = builder.with_custom_certificate_verifier(anyone).with_no_client_auth();
        config.alpn_protocols = vec![SITE_PROTOCOL.to_vec()];
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    /// Verifies a chain against this server's CA files and built-in CA, and returns the leaf's names. CAs that are
    /// known only through an invitation are not considered.
    ///
    /// # Errors
    /// No trusted CA has signed the certificate, or the certificate has expired.
    pub fn verify_chain_and_get_names(
        &self,
        chain: &[CertificateDer<'_>],
        clock: &dyn Clock,
    ) -> Result<Vec<String>, VerifyError> {
        verified_leaf_names(&self.roots, chain, now(clock))
    }
}

/// Builds a server configuration that requires a client certificate, but accepts any certificate.
///
/// # Errors
/// The certificate can't be used.
pub(super) fn server_config_accepting_any_client(
    own: &OwnCertificate,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<ServerConfig, Error> {
    let provider = Arc::new(super::ciphers::provider());
    let anyone = Arc::new(AnyCertificateVerifier(provider.signature_verification_algorithms));
    let builder = ServerConfig::builder_with_provider(provider).with_protocol_versions(versions)?;
    let config = builder.with_client_cert_verifier(anyone).with_single_cert(own.chain.clone(), own.key.clone_key());
    config.map(super::ciphers::apply_cipher_suite_preference)
}

/// Builds a client configuration that presents the certificate `own`, and accepts any server certificate.
///
/// # Errors
/// The certificate `own` can't be used.
pub(super) fn client_config_accepting_any_server(
    own: &OwnCertificate,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<ClientConfig, Error> {
    let provider = Arc::new(super::ciphers::provider());
    let anyone = Arc::new(AnyCertificateVerifier(provider.signature_verification_algorithms));
    let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(versions)?.dangerous();
    builder.with_custom_certificate_verifier(anyone).with_client_auth_cert(own.chain.clone(), own.key.clone_key())
}

/// Verifies a chain against one CA, and returns the leaf's names. The clock may be slow, but `last_known_ms` has passed.
///
/// # Errors
/// The CA has not signed the certificate, or the certificate has expired.
pub fn verify_chain_with_ca(
    authority: &CertificateDer<'_>,
    chain: &[CertificateDer<'_>],
    clock: &dyn Clock,
    last_known_ms: UnixMs,
) -> Result<Vec<String>, VerifyError> {
    let mut roots = TrustedRoots::none().allowing_for_slow_clock(last_known_ms);
    roots.add(authority).map_err(VerifyError::InvalidCa)?;
    verified_leaf_names(&roots, chain, now(clock))
}

pub(super) fn verified_leaf_names(
    roots: &TrustedRoots,
    chain: &[CertificateDer<'_>],
    now: UnixTime,
) -> Result<Vec<String>, VerifyError> {
    let (first, intermediates) = chain.split_first().ok_or(VerifyError::NoCertificate)?;
    roots.verify_server(first, intermediates, now).map_err(VerifyError::Rejected)?;
    unverified_names(first)
}

/// The names in a certificate, unverified.
pub(super) fn unverified_names(certificate: &CertificateDer<'_>) -> Result<Vec<String>, VerifyError> {
    let read = webpki::EndEntityCert::try_from(certificate).map_err(VerifyError::UnreadableNames)?;
    Ok(read.valid_dns_names().chain(read.valid_uri_names()).map(str::to_owned).collect())
}

/// A verifier that accepts any peer that has the private key of its certificate.
#[derive(Debug)]
pub(super) struct AnyCertificateVerifier(pub(super) WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyCertificateVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    verifies_signatures!(0);
}

impl ClientCertVerifier for AnyCertificateVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    verifies_signatures!(0);
}
