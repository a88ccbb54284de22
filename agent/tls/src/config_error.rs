//! Errors that occur while building a TLS configuration from settings, certificates and keys.

use tokio::task::JoinError;

use crate::{CertificateDefect, KeyError, PemError, RootsError};

pub(crate) const MISSING_SERVER_CA_MESSAGE: &str =
    "verify_outgoing needs a CA to verify servers: set ca_file or ca_path, or join with an invitation";

/// Why a TLS configuration could not be built.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum ConfigError {
    /// A certificate or a key could not be read.
    #[error(transparent)]
    Pem(#[from] PemError),
    /// The trusted CAs could not be loaded.
    #[error(transparent)]
    Roots(#[from] RootsError),
    /// The certificate and its private key cannot be used together.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// A required setting is missing.
    #[error(transparent)]
    MissingSetting(#[from] MissingSetting),
    /// rustls rejects the versions, the cipher suites or the certificate.
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
    /// The certificate loads, but the other side of a connection would reject it.
    #[error("{0}")]
    Defect(CertificateDefect),
    /// The client certificate of a [`crate::TlsConnector`] and its private key cannot be used together.
    #[error("could not use the client certificate: {0}")]
    ClientCertificate(rustls::Error),
    /// The CA file does not contain the issuer of this agent's certificate.
    #[error("no CA in {ca_file} has signed the certificate in {cert_file}")]
    UnknownIssuer { ca_file: String, cert_file: String },
    /// The certificate or the key of a gateway is malformed.
    #[error("Certificate and PrivateKey must be valid PEM")]
    GatewayPem,
    /// The CAs that a gateway trusts are malformed.
    #[error("could not read CAFile: {0}")]
    GatewayRoots(RootsError),
    /// An issued certificate could not be installed, because the HTTPS port's TLS settings have not been loaded.
    #[error("the HTTPS settings could not be loaded")]
    PortNotLoaded,
    /// The task that reads the files panicked or was canceled.
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// A setting that other TLS settings require.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MissingSetting {
    /// `cert_file` is missing, although `key_file` is set.
    #[error("key_file is set, but cert_file is not: set both")]
    CertFile,
    /// The key that belongs to `cert_file`.
    #[error("cert_file is set, but key_file is not: set both")]
    KeyFile,
    /// The certificate and key of a listening port.
    #[error("no TLS certificate is configured: set cert_file and key_file")]
    PortCertificate,
    /// The CA for verifying the clients of a listening port.
    #[error("verify_incoming needs a CA to verify clients: set ca_file or ca_path")]
    ClientCa,
    /// The CA, certificate or key for verifying other agents.
    #[error("verify_incoming needs ca_file (or ca_path), cert_file and key_file")]
    IncomingRpcFiles,
    /// The CA for verifying servers.
    #[error("{MISSING_SERVER_CA_MESSAGE}")]
    ServerCa,
    /// The CA that this datacenter presents to other datacenters.
    #[error("WAN federation requires this datacenter's CA certificate: set ca_file")]
    WanCa,
}
