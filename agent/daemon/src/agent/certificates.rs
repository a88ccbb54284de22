//! Loads the agent's certificates at startup and on reload.

use std::sync::Arc;

use agent_cluster::ca::joining;
use agent_cluster::ca::kept::CertificateFile;
use agent_cluster::gossip;
use agent_runtime::env::Env;
use agent_tls::{AgentTls, AgentTlsSettings, PortTls, PortTlsSettings};

use super::{Agent, AgentError, Settings};

impl Settings {
    /// Loads the agent's stored certificate. If there is none, redeems the invitation. Call before [`Agent::start`].
    ///
    /// # Errors
    /// The data directory is unusable, or no server accepted the invitation.
    pub async fn enroll(&mut self, env: &Env) -> Result<(), String> {
        let Some(data_dir) = &self.data_dir else {
            let error = "joining with an invitation requires -data-dir: the invitation is single-use, so the \
                certificate must be stored";
            return if self.invitation.is_some() { Err(error.to_owned()) } else { Ok(()) };
        };
        let file = CertificateFile::below(data_dir);
        self.issued = file.load()?;
        let (None, Some(invitation)) = (&self.issued, &self.invitation) else { return Ok(()) };
        let accepted = joining::accept(env, &self.applicant(), invitation).await;
        let credentials = accepted.map_err(|why| format!("could not join with the invitation: {why}"))?;
        gossip::save_keyring(data_dir, &credentials.gossip_keys)?;
        file.store(&credentials.agent)?;
        tracing::info!(datacenter = invitation.datacenter, "obtained an agent certificate");
        self.issued = Some(credentials.agent);
        Ok(())
    }
}

/// The certificates for other agents.
pub(super) async fn for_agents(settings: &Settings, env: &Env) -> Result<Arc<AgentTls>, AgentError> {
    let configured = &settings.agent_tls;
    let open = |tls| AgentTls::open_with_clock(tls, settings.issued.clone(), Arc::clone(&env.clock));
    let opened = match open(configured.clone()).await {
        // Nothing is verified, so unusable files are no reason to leave this host without its agent.
        Err(error) if !configured.verifies() => {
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
    opened.map(Arc::new).map_err(AgentError::Tls)
}

/// The certificates for HTTPS and encrypted DNS. The agent starts without them; those ports then serve no client.
pub(super) async fn for_https(settings: &Settings) -> Arc<PortTls> {
    let tls = Arc::new(PortTls::default());
    if !has_tls_port(settings) {
        return tls;
    }
    if let Err(error) = tls.load(&settings.https_tls).await {
        tracing::error!(%error, "could not read the certificates for HTTPS and encrypted DNS: fix them and reload");
    } else if settings.https_tls.cert_file.is_empty() && !is_https_automatic(settings) {
        tracing::error!("no certificate is configured for HTTPS and encrypted DNS: set cert_file and key_file");
    }
    tls
}

/// Whether `auto_encrypt` supplies the HTTPS certificate.
pub(super) fn is_https_automatic(settings: &Settings) -> bool {
    let is_applicant = settings.agent_tls.asks_for_certificate && !settings.identity.server;
    is_applicant && has_tls_port(settings) && settings.https_tls.cert_file.is_empty()
}

fn has_tls_port(settings: &Settings) -> bool {
    !settings.https.is_empty() || !settings.encrypted_dns.is_empty()
}

impl Agent {
    /// Checks the certificates of a new configuration, and changes nothing.
    pub(super) async fn check_certificates(
        &self,
        agents: &AgentTlsSettings,
        https: &PortTlsSettings,
    ) -> Result<(), String> {
        if self.has_tls_port() {
            self.api.https_tls.check(https).await?;
        }
        self.api.agent_tls.check(agents).await
    }

    /// Uses the certificates of a new configuration.
    pub(super) async fn load_certificates(
        &self,
        agents: &AgentTlsSettings,
        https: &PortTlsSettings,
    ) -> Result<(), String> {
        let tls = &self.api.agent_tls;
        if let Some(server) = self.server()
            && agents.relies_on_built_in_ca()
            && !tls.settings().relies_on_built_in_ca()
        {
            agent_endpoints::ca::server::prepare(server, tls).await?;
        }
        if self.has_tls_port() {
            self.api.https_tls.load(https).await?;
        }
        tls.load(agents).await
    }

    fn has_tls_port(&self) -> bool {
        !self.https.is_empty() || !self.dns.encrypted_addresses().is_empty()
    }
}
