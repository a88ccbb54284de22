//! Builds the rustls configurations of port 8300 from the settings, their files and an issued certificate.
//! These functions perform blocking I/O.

use std::sync::Arc;

use agent_core::digest::Digest;
use agent_core::state::tables::UnixMs;
use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, Error, ServerConfig};

use super::{AgentTlsSettings, CaRolloutStatus, ClientAuthRequirement, IssuedCertificate};
use crate::certificate::Certificate;
use crate::clock::TlsClock;
use crate::files::read_certificate_file;
use crate::sites::verify_chain_with_ca;
use crate::trusted_client::TrustedClientVerifier;
use crate::trusted_server::TrustedServerVerifier;
use crate::{
    CertificateDefect, CertificateExpiry, ConfigError, KeyError, MissingSetting, OwnCertificate, RootsError,
    TlsConnector, TrustedRoots, WanTls,
};

/// The sources of certificates. The files in `settings` take precedence over the `issued` certificate.
#[derive(Clone, Debug, Default)]
pub(super) struct CertificateSources {
    pub settings: AgentTlsSettings,
    pub issued: Option<IssuedCertificate>,
    pub clock: TlsClock,
    /// The start of an earlier certificate of this server, if that is later than the start of `issued`.
    pub earlier_start_ms: UnixMs,
}

/// How to connect to servers.
#[derive(Debug, Default)]
pub(super) enum OutgoingTlsMode {
    /// Without TLS.
    #[default]
    Plain,
    /// Tries TLS first. If the remote server has no certificate and so does not speak TLS, connects again without TLS.
    Preferred(Arc<ClientConfig>),
    /// Only with TLS.
    Required(Arc<ClientConfig>),
    /// Connections are blocked, because TLS is required and this server has no CA yet.
    Blocked,
}

/// The TLS state that new connections use.
#[derive(Debug, Default)]
pub(super) struct ActiveTls {
    pub sources: CertificateSources,
    /// The configuration for incoming connections, or `None` if the agent has no certificate.
    pub incoming: Option<Arc<ServerConfig>>,
    pub outgoing: OutgoingTlsMode,
    /// A client configuration that verifies the server and presents no certificate, or `None` without `auto_encrypt`.
    pub anonymous: Option<Arc<ClientConfig>>,
    /// The connector for health checks, or `None` without `enable_agent_tls_for_checks`.
    pub checks: Option<Arc<TlsConnector>>,
    pub demand: ClientAuthRequirement,
    pub expiry: CertificateExpiry,
    pub defect: Option<CertificateDefect>,
    /// See [`super::AgentTls::last_known_time_ms`].
    pub last_known_ms: UnixMs,
    /// A digest of the loaded certificates, for detecting changes.
    pub digest: Option<Digest>,
}

impl CertificateSources {
    pub fn ca_from_file(&self) -> Result<Option<CertificateDer<'static>>, ConfigError> {
        let AgentTlsSettings { cert_file, ca_file, .. } = &self.settings;
        if cert_file.is_empty() || ca_file.is_empty() {
            return Ok(None);
        }
        let own = read_certificate_file(cert_file)?;
        let signer = read_certificate_file(ca_file)?
            .into_iter()
            .find(|authority| verify_chain_with_ca(authority, &own, &*self.clock.0, 0).is_ok());
        signer
            .map(Some)
            .ok_or_else(|| ConfigError::UnknownIssuer { ca_file: ca_file.clone(), cert_file: cert_file.clone() })
    }

    pub fn build_wan_tls(&self) -> Result<Option<WanTls>, ConfigError> {
        let AgentTlsSettings { cert_file, key_file, ca_file, ca_path, .. } = &self.settings;
        let own = match (&self.issued, cert_file.is_empty()) {
            (_, false) => OwnCertificate::read(cert_file, key_file)?,
            (Some(issued), true) => OwnCertificate::from_pem(&issued.chain, &issued.key)?,
            (None, true) => return Ok(None),
        };
        let mut roots = TrustedRoots::read_cas(ca_file, ca_path)?.unwrap_or_else(TrustedRoots::none);
        let mut authority = self.ca_from_file()?;
        if let Some(issued) = &self.issued {
            roots.add_pem(&issued.authority)?;
            let issued = CertificateDer::from_pem_slice(issued.authority.as_bytes());
            authority = authority.or(Some(issued.map_err(RootsError::InvalidPem)?));
        }
        let authority = authority.ok_or(MissingSetting::WanCa)?;
        let roots = self.roots_for_agents(roots, Some(&own));
        Ok(Some(WanTls::new(own, roots, authority)))
    }

    fn last_known_ms(&self, own: Option<&OwnCertificate>) -> UnixMs {
        let leaf = own.and_then(|own| Certificate::read(own.chain.first()?));
        leaf.map_or(0, |leaf| leaf.from_ms).max(self.earlier_start_ms)
    }

    /// The built-in CA dates no certificate in the future, so one that seems to be shows a slow clock. Another CA may
    /// do so on purpose. Its dates are enforced, unless this agent's own certificate is not valid yet either.
    fn roots_for_agents(&self, roots: TrustedRoots, own: Option<&OwnCertificate>) -> TrustedRoots {
        let last_known_ms = self.last_known_ms(own);
        match self.issued.is_some() || self.clock.0.wall_ms() < last_known_ms {
            true => roots.allowing_for_slow_clock(last_known_ms),
            false => roots,
        }
    }

    /// Reads the files that the settings name, and builds the configurations.
    pub fn build_active_tls(self) -> Result<ActiveTls, ConfigError> {
        let settings = &self.settings;
        let own = self.own_certificate()?;
        let strict_roots = self.roots()?;
        let roots = strict_roots.as_deref().map(|roots| Arc::new(self.roots_for_agents(roots.clone(), own.as_ref())));
        // A server without TLS files is allowed to start. It rejects every agent until it has obtained its own
        // certificate.
        let awaits_ca = settings.is_server && !settings.uses_tls_files();
        if settings.verify_incoming && (roots.is_none() || own.is_none()) && !awaits_ca {
            return Err(MissingSetting::IncomingRpcFiles.into());
        }
        let unusable = |error: Error| KeyError::new(error, &settings.cert_file, &settings.key_file);
        let client = |own, roots| self.build_client_config(own, roots).map_err(unusable);
        let holders = self.issued.as_ref().map(|issued| issued.holders);
        let is_required =
            settings.verify_outgoing || settings.verify_server_name || holders == Some(CaRolloutStatus::AllServers);
        let outgoing = match &roots {
            Some(roots) if is_required => OutgoingTlsMode::Required(client(own.as_ref(), roots)?),
            Some(roots) if holders.is_some() => OutgoingTlsMode::Preferred(client(own.as_ref(), roots)?),
            None if is_required && awaits_ca => OutgoingTlsMode::Blocked,
            None if is_required => return Err(MissingSetting::ServerCa.into()),
            _ => OutgoingTlsMode::Plain,
        };
        let anonymous =
            roots.as_ref().filter(|_| settings.asks_for_certificate).map(|roots| client(None, roots)).transpose()?;
        let mut contents = format!("{strict_roots:?}").into_bytes();
        contents.extend(own.iter().flat_map(|own| &own.chain).flat_map(|certificate| certificate.iter()));
        Ok(ActiveTls {
            incoming: own
                .as_ref()
                .map(|own| self.build_server_config(own, roots.as_ref()))
                .transpose()
                .map_err(unusable)?,
            outgoing,
            anonymous,
            demand: match (settings.verify_incoming, self.verifies_server_name()) {
                (false, _) => ClientAuthRequirement::Nothing,
                (true, false) => ClientAuthRequirement::Certificate,
                (true, true) => ClientAuthRequirement::Role,
            },
            expiry: CertificateExpiry {
                certificate_ms: own.as_ref().and_then(OwnCertificate::expiry_ms),
                ca_ms: roots.as_ref().and_then(|roots| {
                    match settings.ca_file.is_empty() && settings.ca_path.is_empty() {
                        true => roots.latest_expiry_ms(),
                        false => roots.earliest_expiry_ms(),
                    }
                }),
                issuer_ms: None,
            },
            defect: own.as_ref().and_then(|own| self.find_own_certificate_defect(own, strict_roots.as_ref())),
            last_known_ms: self.last_known_ms(own.as_ref()),
            digest: Some(Digest::of(&contents)),
            checks: settings.for_checks.then(|| {
                let protocols = settings.protocols.clone();
                let name = settings.check_server_name.clone();
                Arc::new(TlsConnector::from_agent_settings(strict_roots, own, protocols, name))
            }),
            sources: self,
        })
    }

    /// Returns whether a server's certificate must contain the server name.
    ///
    /// With CA files, the `verify_server_name` setting decides, because an external CA might omit the name. Without CA
    /// files, the name is always required, because the built-in CA always includes it.
    fn verifies_server_name(&self) -> bool {
        self.settings.verify_server_name || self.settings.ca_file.is_empty() && self.settings.ca_path.is_empty()
    }

    fn own_certificate(&self) -> Result<Option<OwnCertificate>, ConfigError> {
        let AgentTlsSettings { cert_file, key_file, .. } = &self.settings;
        match (cert_file.is_empty(), key_file.is_empty()) {
            (true, true) => Ok(self
                .issued
                .as_ref()
                .map(|issued| OwnCertificate::from_pem(&issued.chain, &issued.key))
                .transpose()?),
            (false, false) => Ok(Some(OwnCertificate::read(cert_file, key_file)?)),
            (true, false) => Err(MissingSetting::CertFile.into()),
            (false, true) => Err(MissingSetting::KeyFile.into()),
        }
    }

    fn roots(&self) -> Result<Option<Arc<TrustedRoots>>, ConfigError> {
        let mut roots = TrustedRoots::read_cas(&self.settings.ca_file, &self.settings.ca_path)?;
        if let Some(issued) = &self.issued {
            roots.get_or_insert_with(TrustedRoots::none).add_pem(&issued.authority)?;
        }
        Ok(roots.map(Arc::new))
    }

    fn find_own_certificate_defect(
        &self,
        own: &OwnCertificate,
        roots: Option<&Arc<TrustedRoots>>,
    ) -> Option<CertificateDefect> {
        let settings = &self.settings;
        if settings.cert_file.is_empty() {
            return None;
        }
        CertificateDefect::check_validity_period(own, &settings.cert_file).or_else(|| {
            CertificateDefect::check_own_certificate(
                own,
                roots.filter(|_| settings.has_any_verify_setting())?,
                settings,
            )
        })
    }

    /// Builds the server configuration. Clients need not present a certificate, so that a new agent can connect to
    /// request its certificate.
    fn build_server_config(
        &self,
        own: &OwnCertificate,
        roots: Option<&Arc<TrustedRoots>>,
    ) -> Result<Arc<ServerConfig>, Error> {
        let builder = self.settings.protocols.server_config_builder()?;
        let builder = match roots {
            Some(roots) => {
                builder.with_client_cert_verifier(Arc::new(TrustedClientVerifier::optional(Arc::clone(roots))))
            }
            None => builder.with_no_client_auth(),
        };
        let mut config = crate::ciphers::apply_cipher_suite_preference(builder.with_cert_resolver(own.resolver()?));
        config.time_provider = Arc::new(self.clock.clone());
        Ok(Arc::new(config))
    }

    fn build_client_config(
        &self,
        own: Option<&OwnCertificate>,
        roots: &Arc<TrustedRoots>,
    ) -> Result<Arc<ClientConfig>, Error> {
        let algorithms = crate::ring_provider().signature_verification_algorithms;
        let trusted =
            TrustedServerVerifier { roots: Arc::clone(roots), verifies_name: self.verifies_server_name(), algorithms };
        let builder = self
            .settings
            .protocols
            .client_config_builder()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(trusted));
        let mut config = match own {
            Some(own) => builder.with_client_cert_resolver(own.resolver()?),
            None => builder.with_no_client_auth(),
        };
        // Disable resumption, because connections stay open for hours and session tickets would use memory for each
        // server.
        config.resumption = Resumption::disabled();
        config.time_provider = Arc::new(self.clock.clone());
        Ok(Arc::new(config))
    }
}
