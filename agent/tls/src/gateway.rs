//! TLS between a gateway and the clients or services outside the mesh.

use std::sync::Arc;

use agent_mesh_rules::proxy_policy::TlsParameters;
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig};

use super::mesh::{crypto_provider, protocol_versions};
use super::trusted_server::TrustedServerVerifier;
use super::{ConfigError, KeyError, OwnCertificate, TrustedRoots};

/// A certificate resolver that selects the first certificate that is valid for the client's SNI name. If no certificate
/// matches, it selects the first certificate.
#[derive(Debug)]
struct SniCertificateResolver(Vec<(CertificateDer<'static>, Arc<SingleCertAndKey>)>);

impl ResolvesServerCert for SniCertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let name = hello.server_name().and_then(|name| ServerName::try_from(name.to_owned()).ok());
        let is_valid = |leaf: &CertificateDer<'_>, name: &ServerName<'_>| {
            ParsedCertificate::try_from(leaf).is_ok_and(|leaf| verify_server_name(&leaf, name).is_ok())
        };
        let matching = name.and_then(|name| self.0.iter().find(|(leaf, _)| is_valid(leaf, &name)));
        matching.or(self.0.first())?.1.resolve(hello)
    }
}

/// Reads a certificate and its key from PEM.
///
/// # Errors
/// The certificate or the key is malformed, or the two do not match. The error contains no part of the key.
pub fn parse_certificate_and_key(chain: &str, key: &str) -> Result<OwnCertificate, ConfigError> {
    let own = OwnCertificate::from_pem(chain, key).map_err(|_| ConfigError::GatewayPem)?;
    certificate_resolver(&own)?;
    Ok(own)
}

fn certificate_resolver(own: &OwnCertificate) -> Result<Arc<SingleCertAndKey>, KeyError> {
    own.resolver().map_err(|error| KeyError::new(error, "Certificate", "PrivateKey"))
}

/// Builds the TLS configuration of a listener that offers the protocols in `alpn`.
///
/// # Errors
/// A certificate cannot be used, or the parameters allow no handshake.
pub fn server_config(
    certificates: &[OwnCertificate],
    allowed: &TlsParameters,
    alpn: &[&str],
) -> Result<Arc<ServerConfig>, ConfigError> {
    let mut choices = Vec::new();
    for own in certificates {
        choices.extend(own.chain.first().cloned().zip(Some(certificate_resolver(own)?)));
    }
    let builder = ServerConfig::builder_with_provider(crypto_provider(allowed))
        .with_protocol_versions(&protocol_versions(allowed));
    let builder = builder?.with_no_client_auth();
    let mut config = crate::ciphers::apply_cipher_suite_preference(
        builder.with_cert_resolver(Arc::new(SniCertificateResolver(choices))),
    );
    config.alpn_protocols = alpn.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
    Ok(Arc::new(config))
}

/// Builds the TLS configuration for connections to a service. It trusts only the certificates in `ca_pem`.
///
/// # Errors
/// A certificate cannot be used.
pub fn client_config(
    ca_pem: &str,
    own: Option<&OwnCertificate>,
    alpn: Option<&str>,
) -> Result<Arc<ClientConfig>, ConfigError> {
    let mut roots = TrustedRoots::none();
    let provider = Arc::new(super::ciphers::provider());
    roots.add_pem(ca_pem).map_err(ConfigError::GatewayRoots)?;
    let algorithms = provider.signature_verification_algorithms;
    let verifier = Arc::new(TrustedServerVerifier { roots: Arc::new(roots), verifies_name: true, algorithms });
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder?.dangerous().with_custom_certificate_verifier(verifier);
    let mut config = match own {
        Some(own) => builder.with_client_cert_resolver(certificate_resolver(own)?),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols.extend(alpn.map(|protocol| protocol.as_bytes().to_vec()));
    Ok(Arc::new(config))
}
