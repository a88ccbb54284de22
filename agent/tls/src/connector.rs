//! The TLS client: builds its configuration and performs the handshake over an open connection.

use std::io;
use std::sync::Arc;

use agent_node_rules::health::spec::TlsOptions;
use agent_runtime::env::Stream;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::{IpAddr, Ipv4Addr, ServerName};
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use tokio_rustls::client::TlsStream;

use super::any_server::AcceptAnyServerVerifier;
use super::config_error::{ConfigError, MISSING_SERVER_CA_MESSAGE};
use super::explain::{HandshakeError, explain_handshake_error};
use super::files::OwnCertificate;
use super::first_bytes_recorder::FirstBytesRecorder;
use super::protocols::Protocols;
use super::roots::TrustedRoots;
use super::system_roots::SystemRoots;
use super::trusted_server::TrustedServerVerifier;

/// A client TLS connection.
pub type Session = TlsStream<FirstBytesRecorder<TcpStream>>;

/// Why a connection to a server could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The client's TLS configuration is unusable.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// TLS is required, and this agent has no CA yet.
    #[error("{MISSING_SERVER_CA_MESSAGE}. If the cluster uses the built-in CA, ignore this error during startup")]
    NoCa,
    /// The TCP connection could not be opened.
    #[error(transparent)]
    Unreachable(io::Error),
    /// TLS is required between agents, and the server responded without TLS.
    #[error("the server does not have TLS enabled: set cert_file and key_file on the server")]
    ServerWithoutTls,
    /// The TLS handshake failed.
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    /// The server's certificate was revoked, or its CA was withdrawn.
    #[error("rejected the server: {0}")]
    Rejected(#[from] agent_core::ca::node_keys::CertificateRejection),
}

/// A client's trusted CAs and certificate. Reads the system's CA bundle when it is first needed.
#[derive(Debug, Default)]
pub struct TlsConnector {
    /// The trusted roots. If `None`, `system_roots` is used.
    roots: Option<Arc<TrustedRoots>>,
    system_roots: OnceCell<Arc<SystemRoots>>,
    identity: Option<OwnCertificate>,
    protocols: Protocols,
    /// The expected server name, unless the options override it. If empty, the dialed host is used.
    server_name: String,
}

impl TlsConnector {
    /// Creates a connector that trusts `roots` instead of the system roots.
    pub fn trusting(roots: TrustedRoots) -> Self {
        TlsConnector { roots: Some(Arc::new(roots)), ..TlsConnector::default() }
    }

    /// Creates a connector from an agent's own TLS settings. Without `roots`, it trusts the system roots.
    pub(super) fn from_agent_settings(
        roots: Option<Arc<TrustedRoots>>,
        identity: Option<OwnCertificate>,
        protocols: Protocols,
        server_name: String,
    ) -> Self {
        TlsConnector { roots, system_roots: OnceCell::new(), identity, protocols, server_name }
    }

    /// Sets the certificate to present to servers that request one.
    #[must_use]
    pub fn with_client_certificate(self, identity: OwnCertificate) -> Self {
        TlsConnector { identity: Some(identity), ..self }
    }

    /// Performs the TLS handshake over `stream`, and offers the `alpn` protocols. `host` is the name or address that
    /// was dialed.
    ///
    /// # Errors
    /// The handshake failed. The error message matches Go's, unless the cause is a limitation specific to lictor.
    pub async fn connect(
        &self,
        stream: TcpStream,
        host: &str,
        options: &TlsOptions,
        alpn: &[&[u8]],
    ) -> Result<Session, ConnectError> {
        let mut config = self.config(options).await?;
        config.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
        // Disable resumption, because the configuration is used for only one session.
        config.resumption = Resumption::disabled();
        let host = if self.server_name.is_empty() { host } else { &self.server_name };
        Ok(handshake(Arc::new(config), stream, host, options).await?)
    }

    /// Builds a client configuration that verifies servers.
    ///
    /// # Errors
    /// Fails for the same reasons as [`TlsConnector::config`].
    pub async fn client_config(&self) -> Result<Arc<ClientConfig>, ConfigError> {
        self.config(&TlsOptions::default()).await.map(Arc::new)
    }

    /// Builds a client configuration that verifies servers, unless `options` disables verification.
    ///
    /// # Errors
    /// The client key is unusable or does not match the client certificate.
    pub async fn config(&self, options: &TlsOptions) -> Result<ClientConfig, ConfigError> {
        let algorithms = crate::ring_provider().signature_verification_algorithms;
        let builder = self.protocols.client_config_builder()?.dangerous();
        let builder = if options.skip_verify {
            builder.with_custom_certificate_verifier(Arc::new(AcceptAnyServerVerifier))
        } else if let Some(roots) = self.roots.clone() {
            builder.with_custom_certificate_verifier(Arc::new(TrustedServerVerifier {
                roots,
                verifies_name: true,
                algorithms,
            }))
        } else {
            let system_roots = self.system_roots.get_or_init(|| SystemRoots::read(algorithms)).await;
            builder.with_custom_certificate_verifier(Arc::clone(system_roots) as _)
        };
        match &self.identity {
            None => Ok(builder.with_no_client_auth()),
            Some(own) => {
                own.resolver().map(|own| builder.with_client_cert_resolver(own)).map_err(ConfigError::ClientCertificate)
            }
        }
    }
}

/// Performs the TLS handshake over `stream`. `host` is the name or address that was dialed. The server is verified
/// against the name in `options`, or against `host` if `options` has no name.
///
/// # Errors
/// Fails for the same reasons as [`TlsConnector::connect`].
pub async fn handshake<S: Stream>(
    config: Arc<ClientConfig>,
    stream: S,
    host: &str,
    options: &TlsOptions,
) -> Result<TlsStream<FirstBytesRecorder<S>>, HandshakeError> {
    let name = server_name(host, options)?;
    let connecting = tokio_rustls::TlsConnector::from(config).connect(name.clone(), FirstBytesRecorder::new(stream));
    connecting.into_fallible().await.map_err(|(error, stream)| explain_handshake_error(error, stream.bytes(), &name))
}

fn server_name(host: &str, options: &TlsOptions) -> Result<ServerName<'static>, HandshakeError> {
    let name = if options.server_name.is_empty() { host } else { &options.server_name };
    // Strip the zone from addresses such as `fe80::1%eth0`. It is meaningless to the server.
    let bare = name.split_once('%').map_or(name, |(address, _)| address);
    match ServerName::try_from(bare.to_owned()) {
        Ok(name) => Ok(name),
        // An invalid name is acceptable if verification is off. Substitute 0.0.0.0, because no SNI is sent for an IP
        // address.
        Err(_) if options.skip_verify => Ok(ServerName::IpAddress(IpAddr::V4(Ipv4Addr::from([0; 4])))),
        Err(_) => Err(HandshakeError::InvalidServerName { name: name.to_owned() }),
    }
}
