//! TLS for a listening port: its certificate and the trusted client CAs, both reloadable.

use std::sync::Arc;
use std::time::Duration;

use agent_runtime::env::{self, BoxFuture, ListenAddress, Listener, Stream};
use agent_runtime::task::spawn_blocking;
use arc_swap::ArcSwapOption;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{Error, ServerConfig};
use tokio::sync::Mutex;

use super::inbound_stream::{InboundStream, PlaintextPolicy};
use super::trusted_client::TrustedClientVerifier;
use super::{
    CertificateDefect, CertificateExpiry, ConfigError, IssuedCertificate, KeyError, MissingSetting, OwnCertificate,
    Protocols, TrustedRoots,
};

/// The TLS settings of a listening port. An empty string means unset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortTlsSettings {
    /// The file with the certificate and any intermediates.
    pub cert_file: String,
    /// The file with the private key.
    pub key_file: String,
    /// A file with the CA certificates for verifying clients.
    pub ca_file: String,
    /// A directory of CA certificate files.
    pub ca_path: String,
    /// Whether clients must present a certificate from a CA in `ca_file` or `ca_path`.
    pub verify_incoming: bool,
    /// The allowed versions and cipher suites.
    pub protocols: Protocols,
    /// The TLS handshake timeout.
    pub handshake_timeout: Duration,
}

/// The TLS state of one port. Open connections keep their original configuration.
#[derive(Debug, Default)]
pub struct PortTls {
    /// The active TLS configuration. `None` while there is no usable certificate, in which case all clients are
    /// rejected.
    in_use: ArcSwapOption<ActiveConfig>,
    /// The sources of the certificate. The lock is held during each update, so that a reload and a renewal cannot undo
    /// each other.
    ///
    /// `None` until the settings are loaded. An issued certificate cannot be installed before that, because the port
    /// would accept clients without knowing `verify_incoming`.
    sources: Mutex<Option<CertificateSources>>,
}

/// The sources of the certificate. Files take precedence.
#[derive(Clone, Debug)]
struct CertificateSources {
    settings: PortTlsSettings,
    issued: Option<IssuedCertificate>,
}

#[derive(Debug)]
struct ActiveConfig {
    config: Arc<ServerConfig>,
    expiry: CertificateExpiry,
    names: Vec<String>,
    defect: Option<CertificateDefect>,
}

impl PortTls {
    /// Loads the TLS files for new connections. Without a certificate, the port rejects all clients until
    /// [`PortTls::install_issued`] provides one.
    ///
    /// # Errors
    /// A file is unusable. The old configuration stays in use.
    pub async fn load(&self, settings: &PortTlsSettings) -> Result<(), ConfigError> {
        let mut sources = self.sources.lock().await;
        let issued = sources.as_ref().and_then(|sources| sources.issued.clone());
        self.set_certificate_sources(&mut sources, CertificateSources { settings: settings.clone(), issued }).await
    }

    /// Checks that [`PortTls::load`] would succeed, without changing anything.
    ///
    /// # Errors
    /// Fails for the same reasons as [`PortTls::load`].
    pub async fn check_settings(&self, settings: &PortTlsSettings) -> Result<(), ConfigError> {
        let issued = self.sources.lock().await.as_ref().and_then(|sources| sources.issued.clone());
        self.build(CertificateSources { settings: settings.clone(), issued }).await.map(drop)
    }

    /// Installs a certificate from `auto_encrypt`. A certificate from a file takes precedence.
    ///
    /// # Errors
    /// Fails for the same reasons as [`PortTls::load`].
    pub async fn install_issued(&self, issued: IssuedCertificate) -> Result<(), ConfigError> {
        let mut sources = self.sources.lock().await;
        let settings = sources.as_ref().ok_or(ConfigError::PortNotLoaded)?.settings.clone();
        self.set_certificate_sources(&mut sources, CertificateSources { settings, issued: Some(issued) }).await
    }

    /// Returns the expiry times of the certificates in use.
    pub fn expiry(&self) -> CertificateExpiry {
        self.in_use.load().as_ref().map(|in_use| in_use.expiry).unwrap_or_default()
    }

    /// Returns the DNS names and IP addresses of the certificate in use.
    pub fn certificate_names(&self) -> Vec<String> {
        self.in_use.load().as_ref().map(|in_use| in_use.names.clone()).unwrap_or_default()
    }

    async fn set_certificate_sources(
        &self,
        sources: &mut Option<CertificateSources>,
        changed: CertificateSources,
    ) -> Result<(), ConfigError> {
        self.in_use.store(self.build(changed.clone()).await?.map(Arc::new));
        *sources = Some(changed);
        Ok(())
    }

    async fn build(&self, sources: CertificateSources) -> Result<Option<ActiveConfig>, ConfigError> {
        let built = spawn_blocking(move || sources.build()).await;
        match (built??, self.in_use.load().is_some()) {
            (None, true) => Err(MissingSetting::PortCertificate.into()),
            (Some(ActiveConfig { defect: Some(defect), .. }), true) => Err(ConfigError::Defect(defect)),
            (built, _) => Ok(built),
        }
    }

    /// Wraps a listener in TLS. Plaintext clients are sent `refusal`.
    pub fn wrap_listener(
        self: &Arc<Self>,
        listener: Box<dyn Listener>,
        handshake_timeout: Duration,
        refusal: &'static str,
    ) -> Box<dyn Listener> {
        Box::new(TlsListener { listener, tls: Arc::clone(self), handshake_timeout, refusal })
    }

    /// Builds a TLS configuration for another listener. That listener always presents this port's current certificate,
    /// even after a reload. It offers `protocol` through ALPN and requests no client certificate.
    ///
    /// # Errors
    /// rustls supports none of the TLS versions that `protocols` allows.
    pub fn build_config_with_same_certificate(
        self: &Arc<Self>,
        protocol: &[u8],
        protocols: &Protocols,
    ) -> Result<Arc<ServerConfig>, Error> {
        let builder = protocols.server_config_builder()?.with_no_client_auth();
        let certificate: Arc<dyn ResolvesServerCert> = Arc::<PortTls>::clone(self);
        let mut config = crate::ciphers::apply_cipher_suite_preference(builder.with_cert_resolver(certificate));
        config.alpn_protocols = vec![protocol.to_vec()];
        Ok(Arc::new(config))
    }
}

impl ResolvesServerCert for PortTls {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.in_use.load().as_ref()?.config.cert_resolver.resolve(hello)
    }
}

struct TlsListener {
    listener: Box<dyn Listener>,
    tls: Arc<PortTls>,
    handshake_timeout: Duration,
    refusal: &'static str,
}

impl Listener for TlsListener {
    fn accept(&self) -> BoxFuture<'_, std::io::Result<env::AcceptedStream>> {
        Box::pin(async move {
            let (stream, peer) = self.listener.accept().await?;
            let config = self.tls.in_use.load().as_ref().map(|in_use| Arc::clone(&in_use.config));
            let secured =
                InboundStream::new(stream, config, self.handshake_timeout, PlaintextPolicy::Refused(self.refusal));
            Ok((Box::new(secured) as Box<dyn Stream>, peer))
        })
    }

    fn local_address(&self) -> ListenAddress {
        self.listener.local_address()
    }

    fn is_tls(&self) -> bool {
        true
    }

    fn limit_unsent_bytes(&self, bytes: u32) -> std::io::Result<()> {
        self.listener.limit_unsent_bytes(bytes)
    }
}

/// Checks that the TLS files are usable and that the certificate is within its validity period. Blocks.
pub(super) fn check_port_certificate(settings: &PortTlsSettings) -> Result<(), ConfigError> {
    let built = CertificateSources { settings: settings.clone(), issued: None }.build()?;
    built.and_then(|built| built.defect).map_or(Ok(()), |defect| Err(ConfigError::Defect(defect)))
}

impl CertificateSources {
    /// Builds the port's TLS configuration from the files that the settings name. Returns `None` if there is no
    /// certificate.
    fn build(&self) -> Result<Option<ActiveConfig>, ConfigError> {
        let PortTlsSettings { cert_file, key_file, ca_file, ca_path, verify_incoming, protocols, .. } = &self.settings;
        let own = match (cert_file.is_empty(), key_file.is_empty(), &self.issued) {
            (false, false, _) => OwnCertificate::read(cert_file, key_file)?,
            (true, true, Some(issued)) => OwnCertificate::from_pem(&issued.chain, &issued.key)?,
            (true, true, None) => return Ok(None),
            _ => return Err(MissingSetting::PortCertificate.into()),
        };
        let issuer_ms = (!cert_file.is_empty()).then(|| crate::roots::issuer_expiry_ms(&own.chain, ca_file, ca_path));
        let mut expiry =
            CertificateExpiry { certificate_ms: own.expiry_ms(), ca_ms: None, issuer_ms: issuer_ms.flatten() };
        let builder = protocols.server_config_builder()?;
        let builder = if *verify_incoming {
            let roots = TrustedRoots::read_cas(ca_file, ca_path)?;
            let roots = roots.ok_or(MissingSetting::ClientCa)?;
            expiry.ca_ms = roots.earliest_expiry_ms();
            builder.with_client_cert_verifier(Arc::new(TrustedClientVerifier::mandatory(Arc::new(roots))))
        } else {
            builder.with_no_client_auth()
        };
        let resolver = own.resolver().map_err(|error| KeyError::new(error, cert_file, key_file))?;
        let mut config = crate::ciphers::apply_cipher_suite_preference(builder.with_cert_resolver(resolver));
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let defect = CertificateDefect::check_validity_period(&own, cert_file).filter(|_| !cert_file.is_empty());
        let names = own.chain.first().map(crate::certificate::dns_names_and_addresses).unwrap_or_default();
        Ok(Some(ActiveConfig { config: Arc::new(config), expiry, names, defect }))
    }
}

#[cfg(test)]
mod tests;
