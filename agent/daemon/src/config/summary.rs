//! Extracts the parts of the configuration that `lictor doctor` checks.

use agent_monitor_rules::doctor::ConfigSummary;
use agent_runtime::env::ListenAddress;

use super::Config;
use super::needs::Needs;

impl Config {
    /// Summarizes the running configuration. `ignored` lists the ignored keys, and `restart_required` lists the changes
    /// that take effect after a restart.
    pub(crate) fn summary(&self, ignored: &[&str], restart_required: &[&str], needs: &Needs) -> ConfigSummary {
        let network = &self.network;
        let gossip = &self.gossip;
        let backup = self.backup.as_ref();
        ConfigSummary {
            ignored: ignored.iter().map(ToString::to_string).collect(),
            restart_required: restart_required.iter().map(ToString::to_string).collect(),
            reload_error: None,
            paths: needs.paths(),
            exposed_api: self.exposed_api(),
            is_networked: self.is_networked(),
            allows_plain_gossip: !gossip.verify_incoming || !gossip.verify_outgoing,
            dns_policy: (!network.dns.is_empty()).then(|| self.fleet.dns_policy.clone()),
            has_tls_port: self.has_tls_port(),
            has_https_file: !self.https_tls.cert_file.is_empty(),
            directories: self.data_dir.iter().chain(backup.map(|backup| &backup.directory)).cloned().collect(),
            is_edge: self.resources.has_flash_card,
            backup_interval: backup.map(|backup| backup.interval).unwrap_or_default(),
        }
    }

    /// The addresses at which other hosts reach the API without a client certificate.
    pub(crate) fn exposed_api(&self) -> Vec<String> {
        let open_https = self.network.https.iter().filter(|_| !self.https_tls.verify_incoming);
        let is_exposed =
            |address: &&ListenAddress| matches!(address, ListenAddress::Tcp(tcp) if !tcp.ip().is_loopback());
        self.network.http.iter().chain(open_https).filter(is_exposed).map(ToString::to_string).collect()
    }

    /// Whether other hosts can reach the ports for traffic between agents.
    pub(crate) fn is_networked(&self) -> bool {
        !self.network.bind.is_loopback() || self.gossip.bind.is_some_and(|address| !address.is_loopback())
    }

    /// Whether this agent's RPC connections require a certificate.
    pub(crate) fn uses_mutual_tls(&self) -> bool {
        if self.server.enabled { self.agent_tls.verify_incoming } else { self.agent_tls.has_any_verify_setting() }
    }

    /// Whether HTTPS or encrypted DNS is enabled.
    pub fn has_tls_port(&self) -> bool {
        !self.network.https.is_empty() || !self.network.encrypted_dns.is_empty()
    }
}
