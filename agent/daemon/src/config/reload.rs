//! Separates the changes that a reload applies from the changes that require a restart.
//!
//! [`ReloadableConfig`] lists the reloadable values. Service and check definitions are always reloadable and are not
//! part of [`Config`]. [`super::restart`] names the other changes.

use std::collections::BTreeMap;

use agent_cluster::acl::AgentTokens;
use agent_local::discovery::DiscovererDeclarations;
use agent_local::plugin::PluginDeclarations;
use agent_monitor_rules::alert::settings::NotifierDeclarations;
use agent_query_rules::dns::DnsConfig;
use agent_runtime::telemetry::Level;
use agent_tls::{AgentTlsSettings, PortTlsSettings};

use super::validated_config::Config;
use super::{FleetLimits, SharedResources};

/// The settings that a reload applies; all other settings require a restart. Destructure this struct without `..` when
/// applying it, so that no field is missed.
#[derive(Clone, Debug, PartialEq)]
pub struct ReloadableConfig {
    /// Metadata of the node.
    pub node_meta: BTreeMap<String, String>,
    /// The lowest level to log.
    pub log_level: Level,
    /// Whether check output is discarded.
    pub discard_check_output: bool,
    /// The name prefixes of metrics to report.
    pub metrics_allow: Vec<String>,
    /// The name prefixes of metrics to drop.
    pub metrics_block: Vec<String>,
    /// The maximum number of connections per client address; zero for no limit.
    pub http_conns_per_client_max: usize,
    /// DNS policy, domains and recursors.
    pub dns: DnsConfig,
    /// The `discover` blocks.
    pub discover: DiscovererDeclarations,
    /// Plugins by name.
    pub plugins: PluginDeclarations,
    /// TLS settings of the HTTPS port. Every reload rereads the certificate files.
    pub https_tls: PortTlsSettings,
    /// TLS settings for traffic between agents. Every reload rereads the certificate files.
    pub agent_tls: AgentTlsSettings,
    /// The agent's own tokens.
    pub tokens: AgentTokens,
    /// The `notify` blocks, by name.
    pub notifiers: NotifierDeclarations,
    /// The actions that a hub is allowed to trigger on this node.
    pub fleet: FleetLimits,
    /// The `secret` blocks and `shared_ports`.
    pub shared: SharedResources,
}

impl ReloadableConfig {
    /// Extracts the reloadable settings from a configuration.
    #[must_use]
    pub fn of(config: &Config) -> ReloadableConfig {
        ReloadableConfig {
            node_meta: config.identity.node_meta.clone(),
            log_level: config.log.level,
            discard_check_output: config.checks.discard_output,
            metrics_allow: config.telemetry.allow.clone(),
            metrics_block: config.telemetry.block.clone(),
            http_conns_per_client_max: config.limits.http_conns_per_client_max,
            discover: config.discover.clone(),
            dns: config.dns.clone(),
            plugins: config.plugins.declared.clone(),
            https_tls: config.https_tls.clone(),
            agent_tls: config.agent_tls.clone(),
            tokens: config.access.tokens.clone(),
            notifiers: config.notifiers.clone(),
            fleet: config.fleet.clone(),
            shared: config.shared.clone(),
        }
    }

    fn apply_to_config(self, config: &mut Config) {
        let ReloadableConfig {
            node_meta,
            log_level,
            discard_check_output,
            metrics_allow,
            metrics_block,
            http_conns_per_client_max,
            discover,
            dns,
            plugins,
            https_tls,
            agent_tls,
            tokens,
            notifiers,
            fleet,
            shared,
        } = self;
        config.identity.node_meta = node_meta;
        config.log.level = log_level;
        config.checks.discard_output = discard_check_output;
        config.telemetry.allow = metrics_allow;
        config.telemetry.block = metrics_block;
        config.limits.http_conns_per_client_max = http_conns_per_client_max;
        config.discover = discover;
        config.dns = dns;
        config.plugins.declared = plugins;
        config.https_tls = https_tls;
        config.agent_tls = agent_tls;
        config.access.tokens = tokens;
        config.notifiers = notifiers;
        config.fleet = fleet;
        config.shared = shared;
    }
}

/// Returns the running configuration `old`, with all reloadable settings taken from `new`.
#[must_use]
pub fn config_after_reload(old: &Config, new: &Config) -> Config {
    let mut config = old.clone();
    ReloadableConfig::of(new).apply_to_config(&mut config);
    // Keep the old values of these two TLS settings, because the HTTPS listener and the enrollment task are created
    // only at startup. The other TLS settings are reloadable.
    config.https_tls.handshake_timeout = old.https_tls.handshake_timeout;
    config.agent_tls.asks_for_certificate = old.agent_tls.asks_for_certificate;
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reload_applies_only_the_changes_to_reloadable_settings() {
        let old = Config::dev_for_tests("a");
        let mut new = Config::dev_for_tests("b");
        new.log.level = Level::Warn;
        new.identity.node_meta.insert("rack".to_owned(), "2".to_owned());
        new.limits.http_conns_per_client_max = 3;
        new.telemetry.block = vec!["consul.runtime".to_owned()];

        let config = config_after_reload(&old, &new);

        new.identity.node_name = "a".to_owned();
        assert_eq!(config, new);
    }
}
