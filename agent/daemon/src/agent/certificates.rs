//! Loads the agent's certificates at startup and on reload.

use std::sync::Arc;

use agent_tls::{AgentTls, AgentTlsSettings, PortTls, PortTlsSettings};

use super::{Agent, AgentError, Settings};

/// The certificates for other agents.
pub(super) async fn for_agents(settings: &Settings) -> Result<Arc<AgentTls>, AgentError> {
    let configured = &settings.agent_tls;
    let opened = match AgentTls::open(configured.clone(), settings.issued.clone()).await {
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
            AgentTls::open(without, settings.issued.clone()).await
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
