//! The TLS client of plugins, which applies the `tls_*` settings of a check, notifier or discoverer.
//!
//! Files are read for each handshake, so a renewed certificate needs no reload. Sessions are never resumed, so each
//! connection verifies the certificate that the server has now.

mod session;
#[cfg(test)]
mod tests;
mod verifier;

use std::sync::Arc;
use std::{fs, io};

use agent_core::digest::Digest;
use agent_node_rules::health::spec::TlsOptions;
use agent_node_rules::plugin::tls::{ClientCertificate, PluginTls, ServerTrust};
use agent_runtime::env::Stream;
use agent_runtime::isolated;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::any_server::AcceptAnyServerVerifier;
use crate::certificate::Certificate;
use crate::files::read_certificate_file;
use crate::system_roots::SystemRoots;
use crate::trusted_server::TrustedServerVerifier;
use crate::{
    ConfigError, HandshakeError, KeyError, OwnCertificate, PemError, Protocols, TrustedRoots, can_act_as_ca, handshake,
};
pub use session::Session;
use verifier::PinningVerifier;

/// The maximum size of a PEM file. A system's whole CA bundle has about 250 KB.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Why a plugin's TLS connection failed.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file is unreadable or invalid, or the client certificate does not match its key.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A path is a directory, a pipe or a device, or the file is too large.
    #[error("{0} is not a regular file of at most {FILE_BYTES_MAX} bytes")]
    UnsuitableFile(String),
    /// No thread could be started to read the files.
    #[error("could not read the TLS files: {0}")]
    NoThread(std::io::Error),
    /// `tls_ca_pem` is malformed.
    #[error("tls_ca_pem must contain PEM certificates, each starting with the line -----BEGIN CERTIFICATE-----")]
    InvalidCaPem,
    /// The server hung up without an alert.
    #[error("the server closed the connection during the handshake: check that it uses TLS 1.2 or 1.3 on this port")]
    Closed,
    /// One side rejected the other.
    #[error(transparent)]
    Handshake(HandshakeError),
}

impl From<HandshakeError> for TlsError {
    fn from(error: HandshakeError) -> TlsError {
        use io::ErrorKind::{ConnectionReset, UnexpectedEof};
        match error {
            HandshakeError::ConnectionLost(cause) if matches!(cause.kind(), UnexpectedEof | ConnectionReset) => {
                TlsError::Closed
            }
            error => TlsError::Handshake(error),
        }
    }
}

impl TlsError {
    /// Searches `error` and its sources for a `TlsError` that a [`Session`] has reported.
    pub fn find_in_error_chain<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a TlsError> {
        let mut causes = std::iter::successors(Some(error), |error| (*error).source());
        causes.find_map(|cause| cause.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref())
    }
}

/// Builds the configuration that is used when a check, notifier or discoverer has no TLS settings. This configuration
/// trusts the system's CAs.
///
/// # Errors
/// rustls rejects the protocol versions.
pub async fn default_config() -> Result<Arc<ClientConfig>, ConfigError> {
    let system = SystemRoots::read(crate::ring_provider().signature_verification_algorithms).await;
    let verifier = Arc::new(PinningVerifier::new(Vec::new(), Some(system)));
    let builder = Protocols::default().client_config_builder()?.dangerous();
    let mut config = builder.with_custom_certificate_verifier(verifier).with_no_client_auth();
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Performs the TLS handshake over `stream`. `host` is the name or address that was dialed. `default` is the base
/// configuration, and the plugin's `settings` override parts of it.
///
/// This function reads the files that `settings` names. The caller must first check that the plugin may use them.
///
/// # Errors
/// A file is unusable, or the handshake failed.
pub async fn connect(
    default: &Arc<ClientConfig>,
    settings: Option<&Arc<PluginTls>>,
    stream: Box<dyn Stream>,
    host: &str,
) -> Result<Session, TlsError> {
    let (config, options) = match settings.cloned() {
        None => (Arc::clone(default), TlsOptions::default()),
        Some(settings) => {
            let skip_verify = settings.trust == ServerTrust::Any;
            let options = TlsOptions { server_name: settings.server_name.clone(), skip_verify };
            let default = ClientConfig::clone(default);
            let first_file = settings.files().next().unwrap_or_default().to_owned();
            let config = isolated::run(first_file.as_ref(), move || apply_settings(default, &settings)).await;
            (Arc::new(config.map_err(TlsError::NoThread)??), options)
        }
    };
    Ok(Session::new(handshake(config, stream, host, &options).await?))
}

/// Parses the certificates in `tls_ca_pem`. Lines may be indented.
///
/// # Errors
/// The text has no certificate, or a malformed one.
pub fn parse_ca_pem(pem: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let pem = pem.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let is_valid =
        |all: &Vec<CertificateDer<'_>>| !all.is_empty() && all.iter().all(|der| Certificate::read(der).is_some());
    parsed.ok().filter(is_valid).ok_or(TlsError::InvalidCaPem)
}

/// Applies a plugin's TLS settings to `config`. Blocks on file I/O.
fn apply_settings(mut config: ClientConfig, settings: &PluginTls) -> Result<ClientConfig, TlsError> {
    // Reject special and oversized files before opening any, because opening a pipe would block the thread forever. A
    // missing file is reported later, when it is opened.
    let is_unsuitable =
        |path: &&str| fs::metadata(path).is_ok_and(|file| !file.is_file() || file.len() > FILE_BYTES_MAX);
    if let Some(path) = settings.files().find(is_unsuitable) {
        return Err(TlsError::UnsuitableFile(path.to_owned()));
    }
    let verifier: Option<Arc<dyn ServerCertVerifier>> = match &settings.trust {
        ServerTrust::System => None,
        ServerTrust::Any => Some(Arc::new(AcceptAnyServerVerifier)),
        ServerTrust::Pins(pins) => Some(Arc::new(PinningVerifier::new(pins.clone(), None))),
        ServerTrust::CaFile(path) => Some(Arc::new(verifier_trusting(&read_ca_file(path).map_err(ConfigError::from)?))),
        ServerTrust::CaPem(pem) => Some(Arc::new(verifier_trusting(&parse_ca_pem(pem)?))),
    };
    if let Some(verifier) = verifier {
        config.dangerous().set_certificate_verifier(verifier);
    }
    if let Some(ClientCertificate { cert_file, key_file }) = &settings.client {
        let own = OwnCertificate::read(cert_file, key_file).map_err(ConfigError::from)?;
        config.client_auth_cert_resolver =
            own.resolver().map_err(|error| ConfigError::from(KeyError::new(error, cert_file, key_file)))?;
    }
    config.resumption = Resumption::disabled();
    Ok(config)
}

fn read_ca_file(path: &str) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let certificates = read_certificate_file(path)?;
    if certificates.is_empty() { Err(PemError::NoCertificate { file: path.to_owned() }) } else { Ok(certificates) }
}

/// Returns a verifier that accepts each of `certificates`, and also any certificate whose issuer is a CA in
/// `certificates`.
fn verifier_trusting(certificates: &[CertificateDer<'_>]) -> PinningVerifier {
    let mut roots = TrustedRoots::none();
    for authority in certificates.iter().filter(|certificate| can_act_as_ca(certificate)) {
        // Ignore errors, because a device's certificate may be too nonstandard to be used as a CA. Such a certificate
        // is still pinned below.
        let _ = roots.add(authority);
    }
    let algorithms = crate::ring_provider().signature_verification_algorithms;
    let issuers = TrustedServerVerifier { roots: Arc::new(roots), verifies_name: true, algorithms };
    PinningVerifier::new(
        certificates.iter().map(|certificate| Digest::of(certificate)).collect(),
        Some(Arc::new(issuers)),
    )
}
