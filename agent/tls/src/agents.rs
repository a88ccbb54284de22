//! TLS between agents on port 8300: this agent's certificate and trusted CAs, both reloadable.
//!
//! An open connection keeps the configuration with which it was opened. [`AgentTls::subscribe_to_changes`] notifies the
//! connection's task when it should reconnect.
//!
//! The `verify_*` settings apply from the first connection. They do not depend on replicated state or gossip tags.

mod policy;
mod settings;
mod sources;

use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use agent_core::ca::identity::{Principal, SubjectAltName, is_client_or_mesh_certificate};
use agent_core::state::tables::UnixMs;
use agent_node_rules::health::spec::TlsOptions;
use agent_runtime::env::{Clock, Network, Stream, SystemClock};
use agent_runtime::task::spawn_blocking;
use rustls::pki_types::CertificateDer;
use tokio::sync::{Mutex, Notify, watch};

use super::clock::TlsClock;
use super::connector::handshake;
use super::explain::HandshakeError;
use super::inbound_stream::{InboundStream, PlaintextPolicy, VerifiedNames};
use super::{CertificateDefect, CertificateExpiry, ConfigError, ConnectError, TlsConnector, WanTls};
pub use policy::PeerPolicy;
pub use settings::{AgentTlsSettings, RpcLimits};
use sources::{ActiveTls, CertificateSources, OutgoingTlsMode};

/// The authentication required of incoming connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ClientAuthRequirement {
    /// No authentication. Plaintext connections are also accepted.
    #[default]
    Nothing,
    /// A trusted certificate with any name.
    Certificate,
    /// A certificate is required, and its name must identify the connecting agent's role: server or client. The role
    /// matters because only servers can take part in Raft.
    Role,
}

/// A certificate issued by the datacenter's built-in CA. Certificates and the key are PEM-encoded.
#[derive(Clone, PartialEq, Eq)]
pub struct IssuedCertificate {
    /// This agent's certificate, followed by the CA certificate. A joining agent needs the CA certificate in the chain
    /// because it knows only the CA's digest.
    pub chain: String,
    /// The private key of this agent's certificate.
    pub key: String,
    /// The CA certificate, which all agents trust.
    pub authority: String,
    /// How far the servers have gotten in obtaining their own certificates from this CA.
    pub holders: CaRolloutStatus,
}

/// Which servers have a certificate from the built-in CA so far. Servers obtain their certificates one at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CaRolloutStatus {
    /// Every server that may be contacted has a certificate, so connections to servers always use TLS.
    AllServers,
    /// Only the servers that were running when the CA was created are sure to have a certificate.
    ///
    /// A server without a certificate may not support TLS yet. So connections to servers prefer TLS, and require it
    /// only if a `verify_*` setting demands it.
    InitialServers,
}

impl fmt::Debug for IssuedCertificate {
    /// Formats the certificate without its private key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let IssuedCertificate { chain, key: _, authority, holders } = self;
        write!(f, "{chain} of {authority}, which {holders:?} have")
    }
}

/// The certificates in use between agents.
#[derive(Debug, Default)]
pub struct AgentTls {
    in_use: watch::Sender<Arc<ActiveTls>>,
    /// Wakes subscribers after a change. The simulator needs them to wake in a fixed order, and a `watch` channel alone
    /// would wake them in random order.
    changed: Arc<Notify>,
    /// A lock that is held during a change, so that a reload and a renewal cannot undo each other.
    changing: Mutex<()>,
    policy: OnceLock<Arc<dyn PeerPolicy>>,
}

impl AgentTls {
    /// Loads the TLS files at agent startup. `issued` is the certificate stored in the data directory.
    ///
    /// # Errors
    /// A file is unusable, or a required setting is missing.
    pub async fn open(settings: AgentTlsSettings, issued: Option<IssuedCertificate>) -> Result<AgentTls, ConfigError> {
        AgentTls::open_with_clock(settings, issued, Arc::new(SystemClock)).await
    }

    /// Loads the TLS files like [`AgentTls::open`], but verifies other agents' certificates against `clock`.
    ///
    /// # Errors
    /// Fails for the same reasons as [`AgentTls::open`].
    pub async fn open_with_clock(
        settings: AgentTlsSettings,
        issued: Option<IssuedCertificate>,
        clock: Arc<dyn Clock>,
    ) -> Result<AgentTls, ConfigError> {
        let in_use =
            build_active_tls(CertificateSources { settings, issued, clock: TlsClock(clock), earlier_start_ms: 0 })
                .await?;
        if let Some(defect) = &in_use.defect {
            tracing::warn!("this agent's TLS certificate failed validation: {defect}");
        }
        Ok(AgentTls { in_use: watch::Sender::new(Arc::new(in_use)), ..AgentTls::default() })
    }

    /// Reloads the TLS files. Only new connections are affected.
    ///
    /// # Errors
    /// Fails for the same reasons as [`AgentTls::open`], and also if other agents would reject the new certificate. The
    /// old configuration then stays in use.
    pub async fn load(&self, settings: &AgentTlsSettings) -> Result<(), ConfigError> {
        let _changing = self.changing.lock().await;
        self.activate_config(self.build_and_check_config(settings).await?);
        Ok(())
    }

    /// Checks that [`AgentTls::load`] would succeed, without changing anything.
    ///
    /// # Errors
    /// Fails for the same reasons as [`AgentTls::load`].
    pub async fn check_settings(&self, settings: &AgentTlsSettings) -> Result<(), ConfigError> {
        self.build_and_check_config(settings).await.map(drop)
    }

    /// Installs an issued certificate and trusts its CA. A certificate from a file takes precedence.
    ///
    /// # Errors
    /// The certificate is unusable. The old configuration stays in use.
    pub async fn install_issued_certificate(&self, issued: IssuedCertificate) -> Result<(), ConfigError> {
        self.install_backdated_certificate(issued, 0).await
    }

    /// Installs a certificate that this server has issued by a clock that was set back. `earlier_start_ms` is the start
    /// of its certificate from before that.
    ///
    /// # Errors
    /// Fails for the same reasons as [`AgentTls::install_issued_certificate`].
    pub async fn install_backdated_certificate(
        &self,
        issued: IssuedCertificate,
        earlier_start_ms: UnixMs,
    ) -> Result<(), ConfigError> {
        let _changing = self.changing.lock().await;
        let sources =
            CertificateSources { issued: Some(issued), earlier_start_ms, ..self.active_tls().sources.clone() };
        self.activate_config(build_active_tls(sources).await?);
        Ok(())
    }

    /// A time that has passed even if the clock is slow: the start of this agent's certificate, or else zero.
    pub fn last_known_time_ms(&self) -> UnixMs {
        self.active_tls().last_known_ms
    }

    async fn build_and_check_config(&self, settings: &AgentTlsSettings) -> Result<ActiveTls, ConfigError> {
        let old = self.active_tls();
        let new = build_active_tls(CertificateSources { settings: settings.clone(), ..old.sources.clone() }).await?;
        match &new.defect {
            // A defect is a reason why other agents would reject the certificate. A certificate that has expired or is
            // not valid yet is always an error.
            //
            // Any other defect is an error only if the current configuration does not have it. An existing defect may
            // be intentional. For example, clients and servers may have separate CAs.
            Some(defect) if defect.is_outside_validity_period() || new.defect != old.defect => {
                Err(ConfigError::Defect(defect.clone()))
            }
            _ => Ok(new),
        }
    }

    fn activate_config(&self, new: ActiveTls) {
        self.in_use.send_if_modified(|in_use| {
            let is_changed = in_use.digest != new.digest
                || in_use.sources.settings != new.sources.settings
                || in_use.sources.issued != new.sources.issued;
            *in_use = Arc::new(new);
            is_changed
        });
        self.changed.notify_waiters();
    }

    fn active_tls(&self) -> Arc<ActiveTls> {
        Arc::clone(&self.in_use.borrow())
    }

    /// The settings in use.
    pub fn settings(&self) -> AgentTlsSettings {
        self.active_tls().sources.settings.clone()
    }

    /// The limits on incoming connections.
    pub fn limits(&self) -> RpcLimits {
        self.active_tls().sources.settings.limits
    }

    /// Whether this agent's certificate comes from a file.
    pub fn uses_certificate_files(&self) -> bool {
        self.active_tls().sources.settings.uses_tls_files()
    }

    /// The built-in CA that this agent trusts, as PEM.
    pub fn built_in_ca(&self) -> Option<String> {
        self.active_tls().sources.issued.as_ref().map(|issued| issued.authority.clone())
    }

    /// This agent's certificate from the built-in CA, with its secret key.
    pub fn issued_certificate(&self) -> Option<IssuedCertificate> {
        self.active_tls().sources.issued.clone()
    }

    /// The private key of this agent's certificate from the built-in CA, as PEM. The result is secret.
    pub fn issued_certificate_key(&self) -> Option<String> {
        self.active_tls().sources.issued.as_ref().map(|issued| issued.key.clone())
    }

    /// Returns the validity period of this agent's certificate from the built-in CA, if the agent has such a
    /// certificate.
    pub fn issued_certificate_validity(&self) -> Option<(u64, u64)> {
        crate::validity_of(&self.active_tls().sources.issued.as_ref()?.chain)
    }

    /// Returns the expiry times of the certificates in use.
    pub fn expiry(&self) -> CertificateExpiry {
        self.active_tls().expiry
    }

    /// Returns the TLS connector for health checks, or `None` unless `enable_agent_tls_for_checks` is set.
    pub fn health_check_connector(&self) -> Option<Arc<TlsConnector>> {
        self.active_tls().checks.clone()
    }

    /// Reads the CA certificate of this datacenter's servers. Returns `None` if that CA does not come from a file.
    ///
    /// # Errors
    /// The file can't be used.
    pub async fn ca_from_file(&self) -> Result<Option<CertificateDer<'static>>, ConfigError> {
        let in_use = self.active_tls();
        let reading = spawn_blocking(move || in_use.sources.ca_from_file());
        reading.await?
    }

    /// Returns the certificates for WAN connections, or `None` while this server has no certificate.
    ///
    /// # Errors
    /// The files can't be used.
    pub async fn build_wan_tls(&self) -> Result<Option<WanTls>, ConfigError> {
        let in_use = self.active_tls();
        let reading = spawn_blocking(move || in_use.sources.build_wan_tls());
        reading.await?
    }

    /// Returns the caller's verified identity, which determines the messages that the caller may send.
    ///
    /// Returns `None` if the caller's messages are not restricted by its identity. There are two such cases:
    ///
    /// - The settings require no client certificate.
    /// - The settings accept any trusted certificate, and the caller has one. The certificates of client agents and
    ///   mesh services are an exception: those callers are still restricted.
    pub fn principal(&self, proof: &VerifiedNames) -> Option<Principal> {
        let in_use = self.active_tls();
        let AgentTlsSettings { datacenter, domain, .. } = &in_use.sources.settings;
        let names = proof.names().map(|names| names.iter().map(|name| SubjectAltName::from(&**name)));
        match (in_use.demand, names) {
            (ClientAuthRequirement::Nothing, _) => None,
            (ClientAuthRequirement::Certificate | ClientAuthRequirement::Role, None) => Some(Principal::Anonymous),
            (ClientAuthRequirement::Certificate, Some(names)) if !is_client_or_mesh_certificate(names.clone()) => None,
            (ClientAuthRequirement::Certificate | ClientAuthRequirement::Role, Some(names)) => {
                Some(Principal::of_caller(names, domain, datacenter))
            }
        }
    }

    /// Subscribes to changes of the TLS configuration. After a change, the connections that are already open use an
    /// outdated configuration.
    pub fn subscribe_to_changes(&self) -> TlsChanges {
        TlsChanges(self.in_use.subscribe(), Arc::clone(&self.changed))
    }

    /// Wraps an incoming TLS or plaintext connection. Also returns the verified names in the caller's certificate,
    /// which are available after the first read.
    pub fn accept(&self, stream: Box<dyn Stream>) -> (Box<dyn Stream>, VerifiedNames) {
        let Some(config) = self.active_tls().incoming.clone() else { return (stream, VerifiedNames::default()) };
        let accepted = InboundStream::new(stream, Some(config), self.limits().tls_timeout(), PlaintextPolicy::Served);
        let proof = accepted.verified_names();
        (Box::new(accepted), proof)
    }

    /// Opens a connection to a server, with TLS if the settings call for it.
    ///
    /// # Errors
    /// The server is unreachable, or the handshake failed.
    pub async fn connect(&self, network: &dyn Network, to: SocketAddr) -> Result<Box<dyn Stream>, ConnectError> {
        let in_use = self.active_tls();
        connect(self, network, to, &in_use.outgoing, &in_use.sources.settings).await
    }

    /// Opens a TLS connection for requesting a certificate. No client certificate is presented, because an expired
    /// certificate would fail the handshake.
    ///
    /// # Errors
    /// Fails for the same reasons as [`AgentTls::connect`].
    pub async fn connect_anonymously(
        &self,
        network: &dyn Network,
        to: SocketAddr,
    ) -> Result<Box<dyn Stream>, ConnectError> {
        let in_use = self.active_tls();
        let outgoing = in_use.anonymous.clone().map_or(OutgoingTlsMode::Blocked, OutgoingTlsMode::Required);
        connect(self, network, to, &outgoing, &in_use.sources.settings).await
    }
}

/// Reads the TLS files and returns the reason, if any, why other agents would reject the certificate. Blocks.
pub(super) fn find_certificate_defect(settings: &AgentTlsSettings) -> Result<Option<CertificateDefect>, ConfigError> {
    CertificateSources { settings: settings.clone(), ..CertificateSources::default() }
        .build_active_tls()
        .map(|built| built.defect)
}

async fn build_active_tls(sources: CertificateSources) -> Result<ActiveTls, ConfigError> {
    if sources.issued.is_none() && !sources.settings.uses_tls_files() {
        // There are no files to read, so no blocking thread is needed.
        return sources.build_active_tls();
    }
    spawn_blocking(move || sources.build_active_tls()).await?
}

async fn connect(
    tls: &AgentTls,
    network: &dyn Network,
    to: SocketAddr,
    outgoing: &OutgoingTlsMode,
    settings: &AgentTlsSettings,
) -> Result<Box<dyn Stream>, ConnectError> {
    let dial = async || agent_runtime::silence::connect(network, to).await.map_err(ConnectError::Unreachable);
    let config = match outgoing {
        OutgoingTlsMode::Plain => return dial().await,
        OutgoingTlsMode::Blocked => return Err(ConnectError::NoCa),
        OutgoingTlsMode::Preferred(config) | OutgoingTlsMode::Required(config) => Arc::clone(config),
    };
    match handshake(config, dial().await?, &settings.server_name(), &TlsOptions::default()).await {
        Ok(session) => {
            tls.check_peer(session.get_ref().1.peer_certificates().unwrap_or_default())?;
            Ok(Box::new(session))
        }
        Err(HandshakeError::NotTls) if matches!(outgoing, OutgoingTlsMode::Preferred(_)) => dial().await,
        Err(HandshakeError::NotTls) => Err(ConnectError::ServerWithoutTls),
        Err(error) => Err(error.into()),
    }
}

/// Signals when connections should be reopened to use a new TLS configuration.
#[derive(Clone, Debug)]
pub struct TlsChanges(watch::Receiver<Arc<ActiveTls>>, Arc<Notify>);

impl TlsChanges {
    /// Returns whether the configuration has changed.
    pub fn has_changed(&self) -> bool {
        // An error means that the sender is gone, so nothing can change anymore.
        self.0.has_changed().unwrap_or(false)
    }

    /// Waits for the next configuration change.
    pub async fn changed(&mut self) {
        loop {
            let changed = self.1.notified();
            if self.0.borrow_and_update().has_changed() {
                return;
            }
            changed.await;
        }
    }
}
