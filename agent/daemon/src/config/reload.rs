//! Separates the changes that a reload applies from the changes that require a restart.
//!
//! [`ReloadableConfig`] lists the reloadable values. Service and check definitions are always reloadable and are not
//! part of [`Config`].

use std::collections::BTreeMap;

use agent_cluster::acl::AgentTokens;
use agent_core::alert::settings::NotifierDeclarations;
use agent_core::dns::DnsConfig;
use agent_local::discovery::DiscovererDeclarations;
use agent_local::plugin::PluginDeclarations;
use agent_runtime::telemetry::Level;
use agent_tls::{AgentTlsSettings, PortTlsSettings};

use super::validated_config::{Config, HttpSettings};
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

/// The outcome of comparing two configurations.
#[derive(Clone, Debug, PartialEq)]
pub struct ReloadDiff {
    /// The old configuration, with all reloadable settings taken from the new configuration.
    pub config: Config,
    /// The changed settings that require a restart. Each gets a warning.
    pub ignored: Vec<&'static str>,
}

/// Compares the running configuration with a newly loaded one.
#[must_use]
pub fn diff_for_reload(old: &Config, new: &Config) -> ReloadDiff {
    let mut config = old.clone();
    ReloadableConfig::of(new).apply_to_config(&mut config);
    // Keep the old values of these two TLS settings, because the HTTPS listener and the enrollment task are created
    // only at startup. The other TLS settings are reloadable.
    config.https_tls.handshake_timeout = old.https_tls.handshake_timeout;
    config.agent_tls.asks_for_certificate = old.agent_tls.asks_for_certificate;
    let ignored = changed_setting_groups(&config, new);
    ReloadDiff { config, ignored }
}

/// Returns the names of the setting groups in which two configurations differ. `Config` is destructured, so that a new
/// group cannot be forgotten.
fn changed_setting_groups(config: &Config, new: &Config) -> Vec<&'static str> {
    let Config {
        identity,
        network,
        server,
        autopilot,
        dev: _,
        auto_reload,
        data_dir,
        pid_file,
        dns,
        limits,
        rates,
        access,
        https_tls,
        agent_tls,
        certificate_lifetime,
        http: HttpSettings { response_headers, block_endpoints, allow_write_http_from, translate_wan_addrs },
        web_ui,
        checks,
        plugins,
        containers,
        discover: _,
        backup,
        audit,
        notifiers: _,
        fleet: _,
        release_keys,
        shared: _,
        runs_sidecars,
        gateways,
        mesh_authority,
        mesh_entries,
        mesh_switches,
        resources,
        log,
        leave,
        gossip,
        wan,
        telemetry,
        unix_sockets,
    } = config;
    let groups = [
        ("the node's name, ID, datacenter or addresses", *identity != new.identity),
        ("addresses and ports", *network != new.network),
        ("server", *server != new.server),
        ("autopilot (use `lictor operator autopilot set-config` on a running cluster)", *autopilot != new.autopilot),
        ("auto_reload_config", *auto_reload != new.auto_reload),
        ("data_dir", *data_dir != new.data_dir),
        ("pid_file", *pid_file != new.pid_file),
        ("DNS settings", *dns != new.dns),
        ("limits and blocking query timeouts", *limits != new.limits),
        ("http_config.response_headers", *response_headers != new.http.response_headers),
        ("http_config.block_endpoints", *block_endpoints != new.http.block_endpoints),
        ("http_config.allow_write_http_from", *allow_write_http_from != new.http.allow_write_http_from),
        ("translate_wan_addrs", *translate_wan_addrs != new.http.translate_wan_addrs),
        ("ui_config", *web_ui != new.web_ui),
        (
            "auto_encrypt.tls and limits.https_handshake_timeout",
            *https_tls != new.https_tls || *agent_tls != new.agent_tls,
        ),
        ("certificate_lifetime", *certificate_lifetime != new.certificate_lifetime),
        ("check settings", *checks != new.checks),
        ("plugin_trust, plugin_memory_max, plugin_dir and plugin_compile", *plugins != new.plugins),
        ("fleet.release_keys", *release_keys != new.release_keys),
        ("containers", *containers != new.containers),
        ("backup", *backup != new.backup),
        ("audit", *audit != new.audit),
        ("connect.sidecars", *runs_sidecars != new.runs_sidecars),
        ("connect.gateways and connect.gateway_key_dir", *gateways != new.gateways),
        (
            "connect.ca_config (use `lictor connect ca set-config` on a running cluster)",
            *mesh_authority != new.mesh_authority,
        ),
        ("config_entries (use `lictor config write` on a running cluster)", *mesh_entries != new.mesh_entries),
        ("limits.request_limits, limits.rpc_rate and limits.rpc_max_burst", *rates != new.rates),
        ("default_intention_policy, peering.enabled and connect.enabled", *mesh_switches != new.mesh_switches),
        ("profile", *resources != new.resources),
        ("log settings", *log != new.log),
        ("leave settings", *leave != new.leave),
        ("gossip and join settings", *gossip != new.gossip),
        ("WAN federation settings", *wan != new.wan),
        ("telemetry", *telemetry != new.telemetry),
        ("acl settings other than tokens", *access != new.access),
        ("unix_sockets", *unix_sockets != new.unix_sockets),
    ];
    groups.into_iter().filter(|(_, differs)| *differs).map(|(name, _)| name).collect()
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

        let ReloadDiff { config, ignored } = diff_for_reload(&old, &new);

        assert_eq!(ignored, ["the node's name, ID, datacenter or addresses"]);
        assert_eq!(
            (ReloadableConfig::of(&config), config.identity.node_name.as_str()),
            (ReloadableConfig::of(&new), "a")
        );
    }

    #[test]
    fn an_unchanged_config_has_an_empty_diff() {
        let config = Config::dev_for_tests("a");
        let same = ReloadDiff { config: config.clone(), ignored: Vec::new() };
        assert_eq!(diff_for_reload(&config, &config), same);
    }
}
