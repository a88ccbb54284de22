//! mTLS between datacenters. The TLS handshake accepts any certificate, and the caller verifies it afterwards: an
//! invited datacenter is unknown until it presents its invitation.

use std::sync::Arc;

use agent_runtime::env::Clock;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::version::TLS13;
use rustls::{ClientConfig, DistinguishedName, Error, ServerConfig, SupportedProtocolVersion};

use super::clock::now;
use super::signatures::verifies_signatures;
use super::{OwnCertificate, TrustedRoots};

/// What both sides call the protocol.
const PROTOCOL: &[u8] = b"lictor/1";

/// What a server proves to other data centres, and whom it believes without an invitation.
#[derive(Debug)]
pub struct WanTls {
    own: OwnCertificate,
    roots: TrustedRoots,
    /// What proves the servers of this data centre.
    pub authority: CertificateDer<'static>,
}

impl WanTls {
    pub(super) fn new(mut own: OwnCertificate, roots: TrustedRoots, authority: CertificateDer<'static>) -> WanTls {
        // Who comes by an invitation knows the authority by its digest alone.
        if !own.chain.contains(&authority) {
            own.chain.push(authority.clone());
        }
        WanTls { own, roots, authority }
    }

    /// For data centres that connect.
    ///
    /// # Errors
    /// The certificate can't be used.
    pub fn incoming(&self) -> Result<ServerConfig, Error> {
        let mut config = incoming(&self.own, &[&TLS13])?;
        config.alpn_protocols = vec![PROTOCOL.to_vec()];
        Ok(config)
    }

    /// For data centres that are connected to.
    ///
    /// # Errors
    /// The certificate can't be used.
    pub fn outgoing(&self) -> Result<ClientConfig, Error> {
        let mut config = outgoing(&self.own, &[&TLS13])?;
        config.alpn_protocols = vec![PROTOCOL.to_vec()];
        Ok(config)
    }

    /// The names that a certificate is valid for, if an authority has signed it that this server trusts anyway.
    ///
    /// # Errors
    /// None has; or it has expired.
    pub fn names(&self, chain: &[CertificateDer<'_>], clock: &dyn Clock) -> Result<Vec<String>, String> {
        names_by(&self.roots, chain, now(clock))
    }
}

/// For whoever connects and has a certificate.
///
/// # Errors
/// Ours can't be used.
pub(super) fn incoming(
    own: &OwnCertificate,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<ServerConfig, Error> {
    let provider = Arc::new(ring::default_provider());
    let anyone = Arc::new(AnyAgent(provider.signature_verification_algorithms));
    let builder = ServerConfig::builder_with_provider(provider).with_protocol_versions(versions)?;
    builder.with_client_cert_verifier(anyone).with_single_cert(own.chain.clone(), own.key.clone_key())
}

/// For whoever is connected to, whatever certificate he has.
///
/// # Errors
/// Ours can't be used.
pub(super) fn outgoing(
    own: &OwnCertificate,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<ClientConfig, Error> {
    let provider = Arc::new(ring::default_provider());
    let anyone = Arc::new(AnyAgent(provider.signature_verification_algorithms));
    let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(versions)?.dangerous();
    builder.with_custom_certificate_verifier(anyone).with_client_auth_cert(own.chain.clone(), own.key.clone_key())
}

/// The names that a certificate is valid for, by this authority alone.
///
/// # Errors
/// It has not signed the certificate; or that has expired.
pub fn verify_with_ca(
    authority: &CertificateDer<'_>,
    chain: &[CertificateDer<'_>],
    clock: &dyn Clock,
) -> Result<Vec<String>, String> {
    let mut roots = TrustedRoots::none();
    roots.add(authority).map_err(|error| error.to_string())?;
    names_by(&roots, chain, now(clock))
}

pub(super) fn names_by(
    roots: &TrustedRoots,
    chain: &[CertificateDer<'_>],
    now: UnixTime,
) -> Result<Vec<String>, String> {
    let (first, intermediates) = chain.split_first().ok_or("no certificate was presented")?;
    roots.verify_server(first, intermediates, now).map_err(|error| error.to_string())?;
    names_on(first)
}

/// The names that are written on a certificate, whoever has signed it.
pub(super) fn names_on(certificate: &CertificateDer<'_>) -> Result<Vec<String>, String> {
    let read = webpki::EndEntityCert::try_from(certificate).map_err(|error| error.to_string())?;
    Ok(read.valid_dns_names().chain(read.valid_uri_names()).map(str::to_owned).collect())
}

/// Takes everybody who has the key of the certificate that he shows.
#[derive(Debug)]
pub(super) struct AnyAgent(pub(super) WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyAgent {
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

impl ClientCertVerifier for AnyAgent {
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
