//! Loads the agent's certificates at startup and on reload.

use std::net::SocketAddr;
use std::sync::Arc;

use agent_cluster::ca::certificate_file::CertificateFile;
use agent_cluster::ca::joining;
use agent_cluster::ca::server_certificate;
use agent_cluster::gossip;
use agent_core::ca::invitation::Invitation;
use agent_raft::recover::SurvivingServer;
use agent_runtime::env::Env;
use agent_tls::{AgentTls, AgentTlsSettings, ConfigError, PortTls, PortTlsSettings};

use super::disks::Disks;
use super::{Agent, AgentError, Settings};

impl Settings {
    /// Loads the agent's stored certificate. If there is none, redeems the invitation. Call before [`Agent::start`].
    ///
    /// # Errors
    /// The data directory is unusable, or no server accepted the invitation.
    pub async fn load_or_obtain_certificate(&mut self, env: &Env, disks: &dyn Disks) -> Result<(), String> {
        let Some(data_dir) = &self.config.data_dir else {
            let error = "joining with an invitation requires -data-dir, where the agent stores its certificate";
            return if self.config.gossip.invitation.is_some() { Err(error.to_owned()) } else { Ok(()) };
        };
        let file = CertificateFile::for_agent(data_dir);
        self.issued = file.load().map_err(|error| error.to_string())?;
        // The agent needs its stored certificate only if it has no other source: neither certificate files nor
        // `auto_encrypt`.
        let is_needed = self.config.agent_tls.cert_file.is_empty() && !self.config.agent_tls.asks_for_certificate;
        if let Some(joined) = self.issued.as_ref().filter(|_| is_needed).and_then(joining::datacenter_of)
            && !joined.eq_ignore_ascii_case(&self.identity.datacenter)
        {
            return Err(format!(
                "this agent joined datacenter {joined} earlier, but is now configured for datacenter {}: set \
                 datacenter = {joined:?}, or use an empty data directory",
                self.identity.datacenter
            ));
        }
        let (None, Some(invitation)) = (&self.issued, &self.config.gossip.invitation) else { return Ok(()) };
        if self.identity.server && self.cluster_conflicts_with_invitation(disks, invitation).await? {
            return Err(format!(
                "could not join with the invitation: this server has its own cluster, and clusters \
                 cannot be merged. Start the server with an empty data directory instead of {}, and without \
                 -bootstrap or -bootstrap-expect=1. \
                 To connect two datacenters, use `lictor invite -wan`",
                data_dir.display()
            ));
        }
        let accepted = joining::redeem_invitation(env, &self.enrollment_identity(), invitation).await;
        let credentials = accepted.map_err(|why| format!("could not join with the invitation: {why}"))?;
        gossip::save_keyring(data_dir, &credentials.gossip_keys).map_err(|error| error.to_string())?;
        file.store(&credentials.agent).map_err(|error| error.to_string())?;
        tracing::info!(datacenter = invitation.datacenter, "obtained an agent certificate");
        self.issued = Some(credentials.agent);
        Ok(())
    }

    /// Whether this server must refuse `invitation`. A server can belong to only one cluster, so it refuses in two
    /// cases:
    ///
    /// - The server has no usable Raft state, and is configured to bootstrap a new cluster.
    /// - The server already belongs to a cluster, and that cluster did not issue the invitation.
    async fn cluster_conflicts_with_invitation(
        &self,
        disks: &dyn Disks,
        invitation: &Invitation,
    ) -> Result<bool, String> {
        // A new server has no log to open.
        if !self.config.data_dir.as_ref().is_some_and(|data_dir| data_dir.join("raft").exists()) {
            return Ok(self.elects_itself);
        }
        let disk =
            disks.open(self.config.data_dir.as_deref()).await.map_err(|error| AgentError::Disk(error).to_string())?;
        let examined = SurvivingServer::examine(Arc::clone(&disk), &self.identity.node_id).await;
        disk.close().await;
        // Treat an unreadable log like a missing one. Refuse the invitation only if this server is configured to
        // bootstrap, because it would then start a cluster of its own. Raft reports the read error when it starts.
        let Ok(SurvivingServer { state, others, .. }) = examined else { return Ok(self.elects_itself) };
        // The state may have no CA to compare: the server may have gone offline before its cluster created one. Compare
        // addresses instead. If the invitation lists one of the server's Raft peers, it comes from the same cluster.
        let is_listed = |address: SocketAddr| {
            invitation.servers.iter().any(|server| SocketAddr::new(server.address, server.server_port) == address)
        };
        let Some(current) = state.agent_ca() else { return Ok(!others.iter().any(|other| is_listed(other.address))) };
        let mut cas = state.former_cas().into_iter().chain([current]);
        Ok(!cas
            .any(|ca| joining::certificate_digest(&ca.certificate).is_ok_and(|digest| digest == invitation.authority)))
    }
}

/// Loads the certificates for connections between agents.
pub(super) async fn load_agent_tls(settings: &Settings, env: &Env) -> Result<Arc<AgentTls>, AgentError> {
    let configured = &settings.config.agent_tls;
    let open = |tls| AgentTls::open_with_clock(tls, settings.issued.clone(), Arc::clone(&env.clock));
    let opened = match open(configured.clone()).await {
        // This configuration verifies no certificates, so unusable certificate files must not keep the agent from
        // starting.
        Err(error) if !configured.has_any_verify_setting() => {
            tracing::error!(%error, "could not read the agent TLS certificates; continuing without them");
            let [cert_file, key_file, ca_file, ca_path] = <[String; 4]>::default();
            let without = AgentTlsSettings {
                cert_file,
                key_file,
                ca_file,
                ca_path,
                gives_certificates: false,
                ..configured.clone()
            };
            open(without).await
        }
        opened => opened,
    };
    opened.map(Arc::new).map_err(|error| AgentError::Tls(error.to_string()))
}

/// Loads the certificates for HTTPS and encrypted DNS. If they are unusable, the agent still starts, but clients cannot
/// use those ports.
pub(super) async fn load_https_tls(settings: &Settings) -> Arc<PortTls> {
    let tls = Arc::new(PortTls::default());
    if !has_tls_port(settings) {
        return tls;
    }
    if let Err(error) = tls.load(&settings.config.https_tls).await {
        tracing::error!(%error, "could not read the certificates for HTTPS and encrypted DNS: fix the certificate \
            files and run `lictor reload`");
    } else if settings.config.https_tls.cert_file.is_empty() && !uses_auto_encrypt_for_https(settings) {
        tracing::error!("no certificate is configured for HTTPS and encrypted DNS: set cert_file and key_file");
    }
    tls
}

/// Whether `auto_encrypt` supplies the HTTPS certificate.
pub(super) fn uses_auto_encrypt_for_https(settings: &Settings) -> bool {
    let is_applicant = settings.config.agent_tls.asks_for_certificate && !settings.identity.server;
    is_applicant && has_tls_port(settings) && settings.config.https_tls.cert_file.is_empty()
}

fn has_tls_port(settings: &Settings) -> bool {
    !settings.config.network.https.is_empty() || !settings.config.network.encrypted_dns.is_empty()
}

impl Agent {
    /// Checks the certificates of a new configuration, and changes nothing.
    pub(super) async fn check_certificates(
        &self,
        agents: &AgentTlsSettings,
        https: &PortTlsSettings,
    ) -> Result<(), ConfigError> {
        if self.has_tls_port() {
            self.api.https_tls.check_settings(https).await?;
        }
        self.api.agent_tls.check_settings(agents).await
    }

    /// Switches to the certificates of a new configuration.
    pub(super) async fn load_certificates(
        &self,
        agents: &AgentTlsSettings,
        https: &PortTlsSettings,
    ) -> Result<(), String> {
        let tls = &self.api.agent_tls;
        if let Some(server) = self.server()
            && agents.has_verify_setting_without_files()
            && !tls.settings().has_verify_setting_without_files()
        {
            server_certificate::ensure_ca_and_issue_certificate(&server.certificate_issuer())
                .await
                .map_err(|error| error.to_string())?;
        }
        if self.has_tls_port() {
            self.api.https_tls.load(https).await.map_err(|error| error.to_string())?;
        }
        tls.load(agents).await.map_err(|error| error.to_string())
    }

    fn has_tls_port(&self) -> bool {
        !self.https.is_empty() || !self.dns.encrypted_dns_addresses().is_empty()
    }
}
