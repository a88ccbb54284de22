//! The table of all configuration keys, with their types and whether they have an effect.
//!
//! The key names are those of Consul 1.8 and later, including deprecated names. An unknown key causes an error that
//! names the key. A key in [`KeySupport::Ignored`] is type-checked and causes a warning. `super::raw` and
//! [`super::validated_config`] read the values. `super::unsupported` rejects restrictive settings that lictor does
//! not implement, and its tests classify all such keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

/// The type of a configuration value. Consul does not convert between types, except that it unwraps a single-item list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueKind {
    /// A string.
    Text,
    /// A boolean.
    Bool,
    /// An integer; fractions are truncated.
    Int,
    /// A number.
    Float,
    /// A byte size: an integer, or a string with a unit such as `32MiB`.
    Size,
    /// A list of strings.
    List,
    /// An object with string values.
    Map,
    /// An object or a list of objects whose content this table does not describe.
    Any,
}

/// How the agent treats a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeySupport {
    /// The key has an effect.
    Used,
    /// The key has no effect. Setting it to a non-default value causes a warning.
    Ignored,
    /// The key has no effect and causes no warning: the requested behavior always applies, or the key is only a hint.
    NotApplicable,
}

/// The schema of one configuration key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Key {
    /// The type of the key's value.
    pub kind: ValueKind,
    /// Whether the key takes effect.
    pub tier: KeySupport,
    /// The default value as a string. Setting the key to this value causes no warning.
    pub default: &'static str,
}

/// A table row: keys that have the same enclosing object, [`ValueKind`] and [`KeySupport`]. An ignored key may be
/// listed with its default value, as `name=default`.
struct SchemaRow(&'static str, ValueKind, KeySupport, &'static [&'static str]);

use KeySupport::{Ignored, NotApplicable, Used};
use ValueKind::{Any, Bool, Float, Int, List, Map, Size, Text};

static SCHEMA_ROWS: &[SchemaRow] = &[
    // Identity and listen addresses.
    SchemaRow(
        "",
        Text,
        Used,
        &["bind_addr", "client_addr", "advertise_addr", "advertise_addr_ipv4", "advertise_addr_ipv6"],
    ),
    SchemaRow("", Text, Used, &["profile"]),
    SchemaRow("", Text, Used, &["datacenter", "data_dir", "node_name", "node_id", "domain", "alt_domain", "pid_file"]),
    SchemaRow("", Text, Used, &["advertise_addr_wan", "advertise_addr_wan_ipv4", "advertise_addr_wan_ipv6"]),
    SchemaRow("", Text, Used, &["serf_lan", "serf_wan"]),
    SchemaRow("", Text, Used, &["primary_datacenter"]),
    SchemaRow("", Text, Ignored, &["server_rejoin_age_max=168h"]),
    SchemaRow("", Text, Ignored, &["partition=default", "segment", "license_path"]),
    SchemaRow("", Text, Used, &["default_intention_policy"]),
    SchemaRow("", Map, Used, &["node_meta", "tagged_addresses"]),
    SchemaRow("", Bool, Used, &["server", "bootstrap", "auto_reload_config"]),
    SchemaRow("", Int, Used, &["bootstrap_expect"]),
    SchemaRow("", Bool, Used, &["translate_wan_addrs"]),
    SchemaRow("", Bool, Ignored, &["non_voting_server", "read_replica"]),
    SchemaRow("addresses", Text, Used, &["dns", "http", "https"]),
    SchemaRow("addresses", Text, Ignored, &["grpc", "grpc_tls"]),
    SchemaRow("ports", Int, Used, &["dns", "http", "https", "serf_lan", "serf_wan", "server"]),
    SchemaRow("ports", Int, Used, &["dns_tls", "dns_https", "dns_quic"]),
    SchemaRow("ports", Int, Ignored, &["grpc=-1"]),
    SchemaRow("ports", Int, Ignored, &["grpc_tls=8503"]),
    SchemaRow("ports", Int, Used, &["sidecar_min_port", "sidecar_max_port"]),
    SchemaRow("ports", Int, Ignored, &["expose_min_port=21500", "expose_max_port=21755"]),
    SchemaRow("ports", Int, Ignored, &["proxy_min_port=20000", "proxy_max_port=20255"]),
    SchemaRow("unix_sockets", Text, Used, &["user", "group", "mode"]),
    SchemaRow("locality", Text, Ignored, &["region", "zone"]),
    // Joining and leaving.
    SchemaRow("", List, Used, &["retry_join", "start_join", "retry_join_wan", "start_join_wan"]),
    SchemaRow("", Bool, Used, &["announce"]),
    SchemaRow("", List, Ignored, &["primary_gateways"]),
    SchemaRow("", Text, Used, &["retry_interval", "retry_interval_wan", "reconnect_timeout"]),
    SchemaRow("", Text, Ignored, &["primary_gateways_interval=30s"]),
    SchemaRow("", Int, Used, &["retry_max"]),
    SchemaRow("", Int, Ignored, &["retry_max_wan=0", "protocol=2", "raft_protocol=3"]),
    SchemaRow("", Bool, Used, &["leave_on_terminate", "skip_leave_on_interrupt", "rejoin_after_leave"]),
    SchemaRow("", Text, Ignored, &["reconnect_timeout_wan=72h"]),
    SchemaRow("", Text, Used, &["advertise_reconnect_timeout"]),
    // Files, logs, telemetry.
    SchemaRow("", Text, Used, &["log_level", "log_file", "log_rotate_duration"]),
    SchemaRow("", Int, Used, &["log_rotate_bytes", "log_rotate_max_files"]),
    SchemaRow("", Bool, Used, &["log_json", "enable_syslog"]),
    SchemaRow("", Bool, Ignored, &["enable_debug"]),
    SchemaRow("", Text, Used, &["syslog_facility"]),
    SchemaRow("telemetry", Bool, Used, &["disable_hostname", "filter_default"]),
    SchemaRow("telemetry", List, Used, &["prefix_filter"]),
    SchemaRow("telemetry", Text, Used, &["metrics_prefix"]),
    // In Consul this key enables the Prometheus format, which is always available in lictor.
    SchemaRow("telemetry", Text, NotApplicable, &["prometheus_retention_time"]),
    SchemaRow("telemetry", Text, Used, &["statsd_address", "statsite_address", "dogstatsd_addr"]),
    SchemaRow("telemetry", List, Used, &["dogstatsd_tags"]),
    SchemaRow("telemetry", Bool, NotApplicable, &["disable_per_tenancy_usage_metrics"]),
    SchemaRow("telemetry", Bool, Ignored, &["enable_host_metrics", "retry_failed_connection=true"]),
    SchemaRow(
        "telemetry",
        Text,
        Ignored,
        &["circonus_api_token", "circonus_api_app", "circonus_api_url", "circonus_broker_id"],
    ),
    SchemaRow(
        "telemetry",
        Text,
        Ignored,
        &["circonus_broker_select_tag", "circonus_check_display_name", "circonus_check_id"],
    ),
    SchemaRow("telemetry", Text, Ignored, &["circonus_check_force_metric_activation", "circonus_check_instance_id"]),
    SchemaRow(
        "telemetry",
        Text,
        Ignored,
        &["circonus_check_search_tag", "circonus_check_tags", "circonus_submission_url"],
    ),
    SchemaRow("telemetry", Text, Ignored, &["circonus_submission_interval"]),
    // Features that lictor never has: phoning home and remote execution.
    SchemaRow("", Bool, NotApplicable, &["disable_anonymous_signature", "disable_update_check", "disable_remote_exec"]),
    SchemaRow("", Bool, NotApplicable, &["disable_coordinates", "disable_host_node_id"]),
    SchemaRow("", Bool, NotApplicable, &["use_streaming_backend", "enable_central_service_config"]),
    SchemaRow("", Bool, Ignored, &["disable_http_unprintable_char_filter", "disable_kv_key_validation"]),
    SchemaRow("rpc", Bool, NotApplicable, &["enable_streaming"]),
    SchemaRow("", List, Ignored, &["experiments"]),
    SchemaRow("cache", Int, Ignored, &["entry_fetch_max_burst=2"]),
    SchemaRow("cache", Float, Ignored, &["entry_fetch_rate"]),
    // Services, checks, plugins, secrets, sessions, queries, watches and replication.
    SchemaRow("", Any, Used, &["service", "services", "check", "checks", "plugin", "plugins"]),
    SchemaRow("", Any, Used, &["secret"]),
    SchemaRow("", List, Used, &["plugin_trust", "shared_ports"]),
    SchemaRow("", Size, Used, &["plugin_memory_max"]),
    SchemaRow("", Any, Used, &["notify"]),
    SchemaRow("", Text, Used, &["plugin_dir"]),
    SchemaRow("", Bool, Used, &["plugin_compile"]),
    SchemaRow("", Bool, Used, &["enable_script_checks", "enable_local_script_checks", "discard_check_output"]),
    SchemaRow("", Bool, Used, &["enable_agent_tls_for_checks"]),
    SchemaRow("", Int, Used, &["check_output_max_size"]),
    SchemaRow("", Text, Used, &["check_update_interval", "session_ttl_min", "max_query_time", "default_query_time"]),
    SchemaRow("", Text, Ignored, &["discovery_max_stale=0s"]),
    SchemaRow("", Any, Used, &["watches", "replicate"]),
    // Site connections.
    SchemaRow("wan", Text, Used, &["keep_alive", "hub_policy", "next_ca_file", "proxy", "no_proxy"]),
    SchemaRow("wan", List, Used, &["addresses"]),
    SchemaRow("wan", Int, Used, &["extra_tcp_port"]),
    SchemaRow("remote_write", Text, Used, &["url", "username", "credential_file", "ca_file"]),
    SchemaRow("remote_write", Map, Used, &["headers"]),
    // Actions that a hub is allowed to trigger at a site.
    SchemaRow("fleet", Text, Used, &["invitation", "hub", "dns_policy"]),
    SchemaRow("fleet", List, Used, &["template_directories", "usable_plugins", "replaceable_plugins", "http_methods"]),
    SchemaRow("fleet", Any, Used, &["commands", "plugin_allow"]),
    SchemaRow("fleet", Bool, Used, &["allow_proxies", "allow_agent_api", "allow_diagnostics", "allow_repair"]),
    // Updates from the hub.
    SchemaRow("fleet", List, Used, &["release_keys"]),
    // The targets that the hub may reach with `site forward`.
    SchemaRow("fleet", List, Used, &["forward"]),
    // The audit log.
    SchemaRow("audit", Bool, Used, &["enabled"]),
    SchemaRow("audit", Any, Used, &["sink"]),
    // Scheduled backups.
    SchemaRow("backup", Text, Used, &["interval", "directory", "command"]),
    SchemaRow("backup", Int, Used, &["retain"]),
    // Registration of containers as services.
    SchemaRow("containers", Text, Used, &["socket", "address", "token"]),
    SchemaRow("containers", Bool, Used, &["internal", "explicit"]),
    SchemaRow("containers", List, Used, &["tags"]),
    // Service discovery by plugins.
    SchemaRow("", Any, Used, &["discover"]),
    // Templates, in consul-template's syntax. The other consul-template blocks have an effect only if a template is
    // defined. The `deduplicate` block only causes a warning.
    SchemaRow("", Any, Used, &["template", "templates"]),
    SchemaRow("", Any, NotApplicable, &["exec", "template_group", "vault", "wait", "consul", "deduplicate"]),
    // DNS.
    SchemaRow("", List, Used, &["recursors"]),
    SchemaRow("dns_config", Bool, Used, &["only_passing", "enable_truncate", "disable_compression"]),
    SchemaRow("dns_config", Bool, Used, &["enable_additional_node_meta_txt"]),
    SchemaRow("dns_config", Text, Used, &["node_ttl", "recursor_timeout", "recursor_strategy"]),
    SchemaRow("dns_config", Int, Used, &["a_record_limit", "udp_answer_limit"]),
    SchemaRow("dns_config", Map, Used, &["service_ttl"]),
    SchemaRow("dns_config", Bool, Ignored, &["allow_stale=true", "use_cache", "prefer_namespace"]),
    SchemaRow("dns_config", Text, Ignored, &["max_stale=87600h", "cache_max_age"]),
    SchemaRow("dns_config.soa", Int, Used, &["refresh", "retry", "expire", "min_ttl"]),
    // HTTP.
    SchemaRow("http_config", List, Used, &["block_endpoints", "allow_write_http_from", "allowed_hosts"]),
    SchemaRow("http_config", Map, Used, &["response_headers"]),
    SchemaRow("http_config", Bool, NotApplicable, &["use_cache"]),
    SchemaRow("http_config", Int, Used, &["max_header_bytes"]),
    SchemaRow("http_config", Text, Ignored, &["read_timeout", "read_header_timeout", "write_timeout", "idle_timeout"]),
    SchemaRow("limits", Size, Used, &["memory"]),
    SchemaRow("limits", Int, Used, &["http_max_conns_per_client", "kv_max_value_size", "txn_max_req_len"]),
    SchemaRow("limits", Text, Used, &["https_handshake_timeout"]),
    SchemaRow("limits", Text, Used, &["rpc_handshake_timeout"]),
    SchemaRow("limits", Text, Ignored, &["rpc_client_timeout=60s"]),
    SchemaRow("limits", Float, Used, &["rpc_rate"]),
    SchemaRow("limits", Int, Used, &["rpc_max_burst", "rpc_max_conns_per_client"]),
    SchemaRow("limits.request_limits", Text, Used, &["mode"]),
    SchemaRow("limits.request_limits", Float, Used, &["read_rate", "write_rate"]),
    // Web UI.
    SchemaRow("", Bool, Used, &["ui"]),
    SchemaRow("", Text, Used, &["ui_dir", "ui_content_path"]),
    SchemaRow("ui_config", Bool, Used, &["enabled"]),
    SchemaRow("ui_config", Text, Used, &["dir", "content_path"]),
    SchemaRow("ui_config", Text, Ignored, &["metrics_provider", "metrics_provider_options_json"]),
    SchemaRow("ui_config", List, Ignored, &["metrics_provider_files"]),
    SchemaRow("ui_config", Map, Ignored, &["dashboard_url_templates"]),
    SchemaRow("ui_config.metrics_proxy", Text, Ignored, &["base_url"]),
    SchemaRow("ui_config.metrics_proxy", List, Ignored, &["path_allowlist"]),
    SchemaRow("ui_config.metrics_proxy", Any, Ignored, &["add_headers"]),
    // Raft.
    SchemaRow("performance", Int, Used, &["raft_multiplier"]),
    SchemaRow("performance", Text, Used, &["leave_drain_time", "rpc_hold_timeout"]),
    SchemaRow("performance", Text, Ignored, &["grpc_keepalive_interval", "grpc_keepalive_timeout"]),
    SchemaRow("", Int, Ignored, &["raft_snapshot_threshold=16384", "raft_trailing_logs=10240"]),
    SchemaRow("", Text, Ignored, &["raft_snapshot_interval=30s"]),
    SchemaRow("", Bool, Ignored, &["raft_prevote_disabled"]),
    SchemaRow("raft_boltdb", Bool, NotApplicable, &["nofreelistsync"]),
    SchemaRow("raft_logstore", Text, NotApplicable, &["backend"]),
    SchemaRow("raft_logstore", Bool, NotApplicable, &["disable_log_cache"]),
    SchemaRow("raft_logstore.wal", Int, NotApplicable, &["segment_size_mb"]),
    SchemaRow("raft_logstore.boltdb", Bool, NotApplicable, &["no_freelist_sync"]),
    SchemaRow("raft_logstore.verification", Bool, NotApplicable, &["enabled"]),
    SchemaRow("raft_logstore.verification", Text, NotApplicable, &["interval"]),
    SchemaRow("autopilot", Bool, Used, &["cleanup_dead_servers"]),
    SchemaRow("autopilot", Text, Used, &["last_contact_threshold", "server_stabilization_time"]),
    SchemaRow("autopilot", Int, Used, &["max_trailing_logs", "min_quorum"]),
    // The following autopilot settings are stored and returned, but have no other effect. Consul without its enterprise
    // features behaves the same way.
    SchemaRow("autopilot", Bool, Ignored, &["disable_upgrade_migration"]),
    SchemaRow("autopilot", Text, Ignored, &["redundancy_zone_tag", "upgrade_version_tag"]),
    // Gossip.
    SchemaRow("", Text, Used, &["encrypt"]),
    SchemaRow("", Bool, Used, &["encrypt_verify_incoming", "encrypt_verify_outgoing", "disable_keyring_file"]),
    SchemaRow("", List, Used, &["serf_lan_allowed_cidrs"]),
    SchemaRow("", List, Used, &["serf_wan_allowed_cidrs"]),
    SchemaRow("gossip_lan", Text, Used, &["gossip_interval", "probe_interval", "probe_timeout"]),
    SchemaRow("gossip_lan", Int, Used, &["gossip_nodes", "retransmit_mult", "suspicion_mult"]),
    SchemaRow("gossip_wan", Text, Ignored, &["gossip_interval=500ms", "probe_interval=5s", "probe_timeout=3s"]),
    SchemaRow("gossip_wan", Int, Ignored, &["gossip_nodes=3", "retransmit_mult=4", "suspicion_mult=6"]),
    // ACLs. Policies are fetched together with their tokens, and are cached for as long as those tokens.
    SchemaRow(
        "acl",
        Bool,
        Used,
        &[
            "enabled",
            "enable_token_persistence",
            "enable_key_list_policy",
            "enable_token_replication",
            "enable_dns_token",
        ],
    ),
    SchemaRow("acl", Text, Used, &["default_policy", "down_policy", "token_ttl", "policy_ttl", "role_ttl"]),
    SchemaRow("acl", Text, NotApplicable, &["disabled_ttl"]),
    SchemaRow(
        "acl.tokens",
        Text,
        Used,
        &["initial_management", "default", "agent", "agent_recovery", "replication", "dns"],
    ),
    SchemaRow("acl.tokens", Text, Used, &["config_file_service_registration", "master", "agent_master"]),
    SchemaRow("acl.tokens", Any, Ignored, &["managed_service_provider"]),
    SchemaRow("", Text, Used, &["acl_agent_master_token", "acl_agent_token", "acl_datacenter", "acl_master_token"]),
    SchemaRow(
        "",
        Text,
        Used,
        &["acl_default_policy", "acl_down_policy", "acl_replication_token", "acl_token", "acl_ttl"],
    ),
    SchemaRow("", Text, NotApplicable, &["acl_disabled_ttl"]),
    SchemaRow("", Bool, Used, &["acl_enable_key_list_policy", "enable_acl_replication"]),
    SchemaRow("", Bool, NotApplicable, &["acl_enforce_version_8"]),
    // TLS.
    SchemaRow("", Text, Used, &["certificate_lifetime"]),
    SchemaRow("", Text, Used, TLS_FILE_AND_VERSION_KEYS),
    SchemaRow("", Text, Used, &["server_name", "tls_cipher_suites"]),
    SchemaRow("", Bool, Used, &["verify_incoming", "verify_incoming_https", "verify_incoming_rpc"]),
    SchemaRow("", Bool, Used, &["verify_outgoing", "verify_server_hostname"]),
    SchemaRow("", Bool, NotApplicable, &["tls_prefer_server_cipher_suites"]),
    SchemaRow("tls", Bool, Used, &["enable_agent_tls_for_checks"]),
    SchemaRow("tls.defaults", Text, Used, TLS_FILE_AND_VERSION_KEYS),
    SchemaRow("tls.defaults", Text, Used, &["tls_cipher_suites"]),
    SchemaRow("tls.defaults", Bool, Used, TLS_VERIFY_KEYS),
    SchemaRow("tls.defaults", Bool, NotApplicable, &["use_auto_cert"]),
    SchemaRow("tls.internal_rpc", Text, Used, TLS_FILE_AND_VERSION_KEYS),
    SchemaRow("tls.internal_rpc", Text, Used, &["tls_cipher_suites"]),
    SchemaRow("tls.internal_rpc", Bool, Used, TLS_VERIFY_KEYS),
    SchemaRow("tls.internal_rpc", Bool, NotApplicable, &["use_auto_cert"]),
    SchemaRow("tls.https", Text, Used, TLS_FILE_AND_VERSION_KEYS),
    SchemaRow("tls.https", Text, Used, &["tls_cipher_suites"]),
    SchemaRow("tls.https", Bool, Used, &["verify_incoming"]),
    SchemaRow("tls.https", Bool, NotApplicable, &["verify_outgoing", "verify_server_hostname", "use_auto_cert"]),
    SchemaRow("tls.grpc", Text, Ignored, TLS_STRING_KEYS),
    SchemaRow("tls.grpc", Bool, Ignored, TLS_BOOL_KEYS),
    SchemaRow("auto_encrypt", Bool, Used, &["tls", "allow_tls"]),
    SchemaRow("auto_encrypt", List, Used, &["dns_san", "ip_san"]),
    SchemaRow("auto_config", Bool, Ignored, &["enabled"]),
    SchemaRow("auto_config", Text, Ignored, &["intro_token", "intro_token_file"]),
    SchemaRow("auto_config", List, Ignored, &["server_addresses", "dns_sans", "ip_sans"]),
    SchemaRow("auto_config", Any, Ignored, &["authorization"]),
    // Service mesh and enterprise.
    SchemaRow("connect", Bool, Used, &["enabled"]),
    SchemaRow("connect", Bool, Ignored, &["enable_mesh_gateway_wan_federation"]),
    SchemaRow("connect", Bool, Used, &["sidecars", "gateways"]),
    SchemaRow("connect", Text, Used, &["gateway_key_dir"]),
    SchemaRow("connect", Text, NotApplicable, &["ca_provider"]),
    SchemaRow("connect", Any, Used, &["ca_config"]),
    SchemaRow("config_entries", Any, Used, &["bootstrap"]),
    SchemaRow("peering", Bool, Used, &["enabled"]),
    SchemaRow("", Bool, NotApplicable, &["enable_xds_load_balancing"]),
    SchemaRow("performance", Bool, NotApplicable, &["enable_xds_load_balancing"]),
    SchemaRow("xds", Float, Ignored, &["update_max_per_second=250"]),
    SchemaRow("", Any, Ignored, &["segments", "snapshot_agent", "cloud", "reporting"]),
];

const TLS_FILE_AND_VERSION_KEYS: &[&str] = &["ca_file", "ca_path", "cert_file", "key_file", "tls_min_version"];
const TLS_STRING_KEYS: &[&str] =
    &["ca_file", "ca_path", "cert_file", "key_file", "tls_min_version", "tls_cipher_suites"];
const TLS_VERIFY_KEYS: &[&str] = &["verify_incoming", "verify_outgoing", "verify_server_hostname"];
const TLS_BOOL_KEYS: &[&str] = &["verify_incoming", "verify_outgoing", "verify_server_hostname", "use_auto_cert"];

/// The keys by full path, and the paths of their enclosing objects.
struct KeyIndex {
    keys: BTreeMap<String, Key>,
    groups: BTreeSet<String>,
}

static KEY_INDEX: LazyLock<KeyIndex> = LazyLock::new(|| {
    let mut index = KeyIndex { keys: BTreeMap::new(), groups: BTreeSet::new() };
    for SchemaRow(group, kind, tier, names) in SCHEMA_ROWS {
        for name in *names {
            let (name, default) = name.split_once('=').unwrap_or((name, if *kind == Bool { "false" } else { "" }));
            let path = if group.is_empty() { name.to_owned() } else { format!("{group}.{name}") };
            index.keys.insert(path, Key { kind: *kind, tier: *tier, default });
        }
        let mut around = "";
        while around.len() < group.len() {
            let from = if around.is_empty() { 0 } else { around.len() + 1 };
            around = group[from..].find('.').map_or(group, |length| &group[..from + length]);
            index.groups.insert(around.to_owned());
        }
    }
    index
});

/// Whether the string setting at `path` is a duration, based on its name.
pub fn is_duration(path: &str) -> bool {
    const DURATION_KEY_SUFFIXES: [&str; 13] = [
        "_interval",
        "_timeout",
        "_time",
        "_duration",
        "_threshold",
        "_stale",
        "_ttl",
        "_ttl_min",
        "_max_age",
        ".interval",
        "_interval_wan",
        "keep_alive",
        "_lifetime",
    ];
    find_key(path).is_some_and(|key| key.kind == ValueKind::Text)
        && DURATION_KEY_SUFFIXES.iter().any(|end| path.ends_with(end))
}

/// Looks up the key at `path`, such as `ports.http`.
pub fn find_key(path: &str) -> Option<Key> {
    KEY_INDEX.keys.get(path).copied()
}

/// Whether `path` names a block that contains other configuration keys, such as `ports`.
pub fn has_nested_keys(path: &str) -> bool {
    KEY_INDEX.groups.contains(path)
}

/// Returns all keys, sorted by path.
pub fn all() -> impl Iterator<Item = (&'static str, Key)> {
    KEY_INDEX.keys.iter().map(|(path, key)| (path.as_str(), *key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_schema_lists_no_config_key_twice() {
        let rows: usize = SCHEMA_ROWS.iter().map(|row| row.3.len()).sum();
        assert_eq!(rows, KEY_INDEX.keys.len());
    }

    #[test]
    fn the_schema_distinguishes_nested_groups_from_leaf_keys() {
        assert!(
            has_nested_keys("dns_config")
                && has_nested_keys("dns_config.soa")
                && !has_nested_keys("dns_config.soa.retry")
        );
    }
}
