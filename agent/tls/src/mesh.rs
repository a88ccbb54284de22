//! mTLS between mesh services. The handshake accepts any certificate, and the caller verifies it afterwards.

use std::sync::Arc;
use std::time::Duration;

use agent_core::state::tables::UnixMs;
use agent_mesh_rules::proxy_policy::{TlsParameters, TlsPolicy};
use agent_runtime::env::Clock;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ServerConfig, SupportedProtocolVersion};

use super::certificate::Certificate;
use super::sites::{AnyCertificateVerifier, unverified_names, verified_leaf_names};
use super::{ConfigError, OwnCertificate, RootsError, TrustedRoots, VerifyError, validity_of};

/// A service's mTLS configuration and trusted roots.
pub struct MeshTls {
    /// The configuration for inbound connections.
    pub incoming: Arc<ServerConfig>,
    /// The configuration for outbound connections.
    pub outgoing: Arc<ClientConfig>,
    roots: MeshRoots,
    /// The start of the validity of the service's own certificate.
    issued_ms: UnixMs,
}

/// The root certificates of one mesh. Each is stored with its expiry time, because path validation does not check a
/// trust anchor's expiry.
pub struct MeshRoots(Vec<(TrustedRoots, UnixMs)>);

impl MeshRoots {
    /// Parses PEM root certificates.
    ///
    /// # Errors
    /// A certificate is malformed.
    pub fn new<'a>(roots: impl IntoIterator<Item = &'a str>) -> Result<MeshRoots, RootsError> {
        let read = |pem: &str| {
            let root = CertificateDer::from_pem_slice(pem.as_bytes())?;
            let (_, until_ms) = validity_of(pem).ok_or(RootsError::NoExpiry)?;
            let mut trusted = TrustedRoots::none();
            trusted.add(&root)?;
            Ok((trusted, until_ms))
        };
        roots.into_iter().map(read).collect::<Result<_, RootsError>>().map(MeshRoots)
    }

    /// Verifies a chain and returns the leaf's names.
    ///
    /// # Errors
    /// The certificate has expired, or its chain does not lead to a trusted root that is still valid.
    pub fn verify_chain_and_get_names(
        &self,
        chain: &[CertificateDer<'_>],
        clock: &dyn Clock,
    ) -> Result<Vec<String>, VerifyError> {
        self.verify_chain_at(chain, clock.wall_ms())
    }

    fn verify_chain_at(&self, chain: &[CertificateDer<'_>], now_ms: UnixMs) -> Result<Vec<String>, VerifyError> {
        let now = UnixTime::since_unix_epoch(Duration::from_millis(now_ms));
        let current = self.0.iter().filter(|(_, until_ms)| now_ms < *until_ms);
        let mut verified = Err(VerifyError::RootsExpired);
        for (root, _) in current {
            verified = verified.or_else(|_| verified_leaf_names(root, chain, now));
        }
        verified
    }
}

impl MeshTls {
    /// Builds the configuration from a PEM chain, key and roots.
    ///
    /// # Errors
    /// A certificate or the key is malformed.
    pub fn new<'a>(
        chain: &str,
        key: &str,
        roots: impl IntoIterator<Item = &'a str>,
        policy: &TlsPolicy,
    ) -> Result<MeshTls, ConfigError> {
        let own = OwnCertificate::from_pem(chain, key)?;
        let roots = MeshRoots::new(roots)?;
        let incoming = build_inbound_config(&own, &policy.incoming)?;
        let outgoing = build_outbound_config(&own, &policy.outgoing)?;
        let issued_ms = latest_start_of_validity(&own.chain);
        Ok(MeshTls { incoming: Arc::new(incoming), outgoing: Arc::new(outgoing), roots, issued_ms })
    }

    /// Verifies a chain and returns the leaf's names.
    ///
    /// After a power cut, a host without a real-time clock may show a time before the service's own certificate was
    /// issued. Such a clock is ignored. The latest `notBefore` time of any local or peer certificate is used instead,
    /// because that time must already have passed.
    ///
    /// # Errors
    /// Fails for the same reasons as [`MeshRoots::verify_chain_and_get_names`].
    pub fn verify_chain_and_get_names(
        &self,
        chain: &[CertificateDer<'_>],
        clock: &dyn Clock,
    ) -> Result<Vec<String>, VerifyError> {
        let now_ms = match clock.wall_ms() {
            wall_ms if wall_ms < self.issued_ms => self.issued_ms.max(latest_start_of_validity(chain)),
            wall_ms => wall_ms,
        };
        self.roots.verify_chain_at(chain, now_ms)
    }
}

fn latest_start_of_validity(chain: &[CertificateDer<'_>]) -> UnixMs {
    chain.iter().filter_map(|der| Certificate::read(der)).map(|certificate| certificate.from_ms).max().unwrap_or(0)
}

/// Returns the leaf certificate's names without verifying the chain. The names must not be trusted.
pub fn unverified_leaf_names(chain: &[CertificateDer<'_>]) -> Vec<String> {
    chain.first().and_then(|first| unverified_names(first).ok()).unwrap_or_default()
}

fn build_inbound_config(own: &OwnCertificate, allowed: &TlsParameters) -> Result<ServerConfig, rustls::Error> {
    let provider = crypto_provider(allowed);
    let verifier = Arc::new(AnyCertificateVerifier(provider.signature_verification_algorithms));
    let builder = ServerConfig::builder_with_provider(provider).with_protocol_versions(&protocol_versions(allowed))?;
    let config = builder.with_client_cert_verifier(verifier).with_single_cert(own.chain.clone(), own.key.clone_key());
    config.map(super::ciphers::apply_cipher_suite_preference)
}

fn build_outbound_config(own: &OwnCertificate, allowed: &TlsParameters) -> Result<ClientConfig, rustls::Error> {
    let provider = crypto_provider(allowed);
    let verifier = Arc::new(AnyCertificateVerifier(provider.signature_verification_algorithms));
    let builder =
        ClientConfig::builder_with_provider(provider).with_protocol_versions(&protocol_versions(allowed))?.dangerous();
    builder.with_custom_certificate_verifier(verifier).with_client_auth_cert(own.chain.clone(), own.key.clone_key())
}

pub(super) fn protocol_versions(allowed: &TlsParameters) -> Vec<&'static SupportedProtocolVersion> {
    [allowed.tls13.then_some(&TLS13), allowed.tls12.then_some(&TLS12)].into_iter().flatten().collect()
}

pub(super) fn crypto_provider(allowed: &TlsParameters) -> Arc<CryptoProvider> {
    let mut provider = super::ciphers::provider();
    let names = &allowed.cipher_suites;
    provider.cipher_suites.retain(|suite| {
        suite.tls13().is_some() || names.is_empty() || names.iter().any(|name| suite.suite().as_str() == Some(name))
    });
    Arc::new(provider)
}

#[cfg(test)]
mod tests {
    use agent_runtime::env::SystemClock;

    use super::*;
    use crate::issue::mesh::create_mesh_root;
    use crate::issue::{CertificateNames, SigningCa, Validity};

    #[test]
    fn a_host_whose_clock_is_behind_still_accepts_current_certificates() {
        let now_ms = SystemClock.wall_ms();
        let day_ms = 86_400_000;
        let days = |from: u64, until: u64| Validity {
            from_ms: now_ms + from * day_ms - day_ms,
            until_ms: now_ms + until * day_ms - day_ms,
        };
        let root = create_mesh_root("mesh", "a.consul", 1, None, days(0, 100)).unwrap();
        let signer = SigningCa::read(root.certificate.as_bytes(), root.key.as_bytes()).unwrap();
        let uris = vec!["spiffe://a.consul/web".to_owned()];
        let names = CertificateNames { common_name: "web".to_owned(), uris, ..CertificateNames::default() };
        let accepts = |own: Validity, other: Validity| {
            let [own, other] = [own, other].map(|validity| signer.issue(&names, validity).unwrap());
            let policy = TlsPolicy::read(&Default::default()).unwrap();
            let tls = MeshTls::new(&own.certificate, &own.key, [root.certificate.as_str()], &policy);
            let chain = [CertificateDer::from_pem_slice(other.certificate.as_bytes()).unwrap()];
            tls.unwrap().verify_chain_and_get_names(&chain, &SystemClock).is_ok()
        };
        // `days(from, until)` is a validity period, and the host's clock says that today is day 1.
        //
        // In the first assertion, the host's own certificate starts on day 10. The host concludes that its clock is
        // behind, and checks other certificates as of day 10 or later. In the second, its own certificate is valid
        // today, so the host trusts its clock.
        let others = [days(9, 12), days(11, 14), days(0, 3)];
        assert_eq!(others.map(|other| accepts(days(10, 13), other)), [true, true, false]);
        assert_eq!(others.map(|other| accepts(days(0, 3), other)), [false, false, true]);
    }

    #[test]
    fn a_leaf_certificate_is_rejected_if_its_root_has_expired() {
        let current = Validity { from_ms: 0, until_ms: SystemClock.wall_ms() + 3_600_000 };
        for (validity, is_accepted) in [(current, true), (Validity { from_ms: 0, until_ms: 1000 }, false)] {
            let root = create_mesh_root("mesh", "a.consul", 1, None, validity).unwrap();
            let signer = SigningCa::read(root.certificate.as_bytes(), root.key.as_bytes()).unwrap();
            let names = CertificateNames {
                common_name: "web".to_owned(),
                uris: vec!["spiffe://a.consul/web".to_owned()],
                ..CertificateNames::default()
            };
            let leaf = signer.issue(&names, current).unwrap();
            let chain = [CertificateDer::from_pem_slice(leaf.certificate.as_bytes()).unwrap()];
            assert_eq!(
                MeshRoots::new([root.certificate.as_str()])
                    .unwrap()
                    .verify_chain_and_get_names(&chain, &SystemClock)
                    .is_ok(),
                is_accepted
            );
        }
    }
}
