//! Extracts the parts of the configuration that `lictor doctor` checks.

use agent_core::doctor::ConfigSummary;
use agent_runtime::env::ListenAddress;

use super::Config;
use super::needs::Needs;

impl Config {
    /// Summarizes the running configuration. `ignored` lists the ignored keys, and `restart_required` lists the changes
    /// that take effect after a restart.
    pub(crate) fn summary(&self, ignored: &[&str], restart_required: &[&str], needs: &Needs) -> ConfigSummary {
        let (network, gossip, backup) = (&self.network, &self.gossip, self.backup.as_ref());
        let open_https = network.https.iter().filter(|_| !self.https_tls.verify_incoming);
        let is_exposed =
            |address: &&ListenAddress| matches!(address, ListenAddress::Tcp(tcp) if !tcp.ip().is_loopback());
        ConfigSummary {
            ignored: ignored.iter().map(ToString::to_string).collect(),
            restart_required: restart_required.iter().map(ToString::to_string).collect(),
            reload_error: None,
            paths: needs.paths(),
            exposed_api: network.http.iter().chain(open_https).filter(is_exposed).map(ToString::to_string).collect(),
            is_networked: !network.bind.is_loopback() || gossip.bind.is_some_and(|address| !address.is_loopback()),
            allows_plain_gossip: !gossip.verify_incoming || !gossip.verify_outgoing,
            dns_policy: (!network.dns.is_empty()).then(|| self.fleet.dns_policy.clone()),
            has_remote_scripts: self.checks.scripts_from_http,
            has_tls_port: self.has_tls_port(),
            has_https_file: !self.https_tls.cert_file.is_empty(),
            directories: self.data_dir.iter().chain(backup.map(|backup| &backup.directory)).cloned().collect(),
            is_edge: self.resources.has_flash_card,
            backup_interval: backup.map(|backup| backup.interval).unwrap_or_default(),
        }
    }

    /// Whether HTTPS or encrypted DNS is enabled.
    pub fn has_tls_port(&self) -> bool {
        !self.network.https.is_empty() || !self.network.encrypted_dns.is_empty()
    }
}
