//! The table of all configuration keys, with their types and whether they have an effect.
//!
//! The key names are those of Consul 1.8 and later, including deprecated names. An unknown key causes an error that
//! names the key. A key in [`KeySupport::Ignored`] is type-checked and causes a warning. [`super::raw`] and
//! [`super::checked`] read the values. [`super::unsupported`] rejects restrictive settings that lictor does not
//! implement, and its tests classify all such keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

/// The type of a value. The only conversion that Consul applies is to unwrap a single-item list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Text,
    Bool,
    /// An integer; fractions are truncated.
    Int,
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
pub(crate) enum KeySupport {
    /// The key has an effect.
    Used,
    /// The key has no effect. Setting it to a non-default value causes a warning.
    Ignored,
    /// The key has no effect and causes no warning: the requested behavior always applies, or the key is only a hint.
    NotApplicable,
}

/// A key's entry in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Key {
    pub kind: Kind,
    pub tier: KeySupport,
    /// The default value as a string. Setting the key to this value causes no warning.
    pub default: &'static str,
}

/// A table row: keys that have the same enclosing object, [`Kind`] and [`KeySupport`]. An ignored key may be listed
/// with its default value, as `name=default`.
struct Row(&'static str, Kind, KeySupport, &'static [&'static str]);

use KeySupport::{Ignored, NotApplicable, Used};
use Kind::{Any, Bool, Float, Int, List, Map, Size, Text};

static ROWS: &[Row] = &[
    // Identity and listen addresses.
    Row("", Text, Used, &["bind_addr", "client_addr", "advertise_addr", "advertise_addr_ipv4", "advertise_addr_ipv6"]),
    Row("", Text, Used, &["profile"]),
    Row("", Text, Used, &["datacenter", "data_dir", "node_name", "node_id", "domain", "alt_domain", "pid_file"]),
    Row("", Text, Used, &["advertise_addr_wan", "advertise_addr_wan_ipv4", "advertise_addr_wan_ipv6"]),
    Row("", Text, Used, &["serf_lan", "serf_wan"]),
    Row("", Text, Used, &["primary_datacenter"]),
    Row("", Text, Ignored, &["server_rejoin_age_max=168h"]),
    Row("", Text, Ignored, &["partition=default", "segment", "license_path"]),
    Row("", Text, Used, &["default_intention_policy"]),
    Row("", Map, Used, &["node_meta", "tagged_addresses"]),
    Row("", Bool, Used, &["server", "bootstrap", "auto_reload_config"]),
    Row("", Int, Used, &["bootstrap_expect"]),
    Row("", Bool, Used, &["translate_wan_addrs"]),
    Row("", Bool, Ignored, &["non_voting_server", "read_replica"]),
    Row("addresses", Text, Used, &["dns", "http", "https"]),
    Row("addresses", Text, Ignored, &["grpc", "grpc_tls"]),
    Row("ports", Int, Used, &["dns", "http", "https", "serf_lan", "serf_wan", "server"]),
    Row("ports", Int, Used, &["dns_tls", "dns_https", "dns_quic"]),
    Row("ports", Int, Ignored, &["grpc=-1"]),
    Row("ports", Int, Ignored, &["grpc_tls=8503"]),
    Row("ports", Int, Used, &["sidecar_min_port", "sidecar_max_port"]),
    Row("ports", Int, Ignored, &["expose_min_port=21500", "expose_max_port=21755"]),
    Row("ports", Int, Ignored, &["proxy_min_port=20000", "proxy_max_port=20255"]),
    Row("unix_sockets", Text, Used, &["user", "group", "mode"]),
    Row("locality", Text, Ignored, &["region", "zone"]),
    // Joining and leaving.
    Row("", List, Used, &["retry_join", "start_join", "retry_join_wan", "start_join_wan"]),
    Row("", Bool, Used, &["announce"]),
    Row("", List, Ignored, &["primary_gateways"]),
    Row("", Text, Used, &["retry_interval", "retry_interval_wan", "reconnect_timeout"]),
    Row("", Text, Ignored, &["primary_gateways_interval=30s"]),
    Row("", Int, Used, &["retry_max"]),
    Row("", Int, Ignored, &["retry_max_wan=0", "protocol=2", "raft_protocol=3"]),
    Row("", Bool, Used, &["leave_on_terminate", "skip_leave_on_interrupt", "rejoin_after_leave"]),
    Row("", Text, Ignored, &["reconnect_timeout_wan=72h", "advertise_reconnect_timeout"]),
    // Files, logs, telemetry.
    Row("", Text, Used, &["log_level", "log_file", "log_rotate_duration"]),
    Row("", Int, Used, &["log_rotate_bytes", "log_rotate_max_files"]),
    Row("", Bool, Used, &["log_json", "enable_syslog"]),
    Row("", Bool, Ignored, &["enable_debug"]),
    Row("", Text, Used, &["syslog_facility"]),
    Row("telemetry", Bool, Used, &["disable_hostname", "filter_default"]),
    Row("telemetry", List, Used, &["prefix_filter"]),
    Row("telemetry", Text, Used, &["metrics_prefix"]),
    // In Consul this key enables the Prometheus format, which is always available in lictor.
    Row("telemetry", Text, NotApplicable, &["prometheus_retention_time"]),
    Row("telemetry", Text, Used, &["statsd_address", "statsite_address", "dogstatsd_addr"]),
    Row("telemetry", List, Used, &["dogstatsd_tags"]),
    Row("telemetry", Bool, NotApplicable, &["disable_per_tenancy_usage_metrics"]),
    Row("telemetry", Bool, Ignored, &["enable_host_metrics", "retry_failed_connection=true"]),
    Row(
        "telemetry",
        Text,
        Ignored,
        &["circonus_api_token", "circonus_api_app", "circonus_api_url", "circonus_broker_id"],
    ),
    Row(
        "telemetry",
        Text,
        Ignored,
        &["circonus_broker_select_tag", "circonus_check_display_name", "circonus_check_id"],
    ),
    Row("telemetry", Text, Ignored, &["circonus_check_force_metric_activation", "circonus_check_instance_id"]),
    Row("telemetry", Text, Ignored, &["circonus_check_search_tag", "circonus_check_tags", "circonus_submission_url"]),
    Row("telemetry", Text, Ignored, &["circonus_submission_interval"]),
    // Features that lictor never has: phoning home and remote execution.
    Row("", Bool, NotApplicable, &["disable_anonymous_signature", "disable_update_check", "disable_remote_exec"]),
    Row("", Bool, NotApplicable, &["disable_coordinates", "disable_host_node_id"]),
    Row("", Bool, NotApplicable, &["use_streaming_backend", "enable_central_service_config"]),
    Row("", Bool, Ignored, &["disable_http_unprintable_char_filter", "disable_kv_key_validation"]),
    Row("rpc", Bool, NotApplicable, &["enable_streaming"]),
    Row("", List, Ignored, &["experiments"]),
    Row("cache", Int, Ignored, &["entry_fetch_max_burst=2"]),
    Row("cache", Float, Ignored, &["entry_fetch_rate"]),
    // Checks, sessions, queries.
    Row("", Any, Used, &["service", "services", "check", "checks", "plugin", "plugins"]),
    Row("", Any, Used, &["secret"]),
    Row("", List, Used, &["plugin_trust", "shared_ports"]),
    Row("", Size, Used, &["plugin_memory_max"]),
    Row("", Any, Used, &["notify"]),
    Row("", Text, Used, &["plugin_dir"]),
    Row("", Bool, Used, &["plugin_compile"]),
    Row("", Bool, Used, &["enable_script_checks", "enable_local_script_checks", "discard_check_output"]),
    Row("", Bool, Used, &["enable_agent_tls_for_checks"]),
    Row("", Int, Used, &["check_output_max_size"]),
    Row("", Text, Used, &["check_update_interval", "session_ttl_min", "max_query_time", "default_query_time"]),
    Row("", Text, Ignored, &["discovery_max_stale=0s"]),
    Row("", Any, Used, &["watches", "replicate"]),
    // Site connections.
    Row("wan", Text, Used, &["keep_alive", "hub_policy", "next_ca_file"]),
    Row("wan", List, Used, &["addresses"]),
    Row("wan", Int, Used, &["extra_tcp_port"]),
    Row("remote_write", Text, Used, &["url", "username", "credential_file", "ca_file"]),
    // Actions that a hub is allowed to trigger at a site.
    Row("fleet", Text, Used, &["hub", "dns_policy"]),
    Row("fleet", List, Used, &["template_directories", "usable_plugins", "replaceable_plugins", "http_methods"]),
    Row("fleet", Any, Used, &["commands", "plugin_allow"]),
    Row("fleet", Bool, Used, &["allow_proxies", "allow_agent_api", "allow_diagnostics"]),
    // Updates from the hub.
    Row("fleet", List, Used, &["release_keys"]),
    // The targets that the hub may reach with `site forward`.
    Row("fleet", List, Used, &["forward"]),
    // The audit log.
    Row("audit", Bool, Used, &["enabled"]),
    Row("audit", Any, Used, &["sink"]),
    // Scheduled backups.
    Row("backup", Text, Used, &["interval", "directory", "command"]),
    Row("backup", Int, Used, &["retain"]),
    // Registration of containers as services.
    Row("containers", Text, Used, &["socket", "address", "token"]),
    Row("containers", Bool, Used, &["internal", "explicit"]),
    Row("containers", List, Used, &["tags"]),
    // Service discovery by plugins.
    Row("", Any, Used, &["discover"]),
    // Templates, in consul-template's syntax. The other consul-template blocks have an effect only if a template is
    // defined. The `consul` and `deduplicate` blocks are unnecessary, because the agent knows its own address and needs
    // no query deduplication.
    Row("", Any, Used, &["template", "templates"]),
    Row("", Any, NotApplicable, &["exec", "template_group", "vault", "wait", "consul", "deduplicate"]),
    // DNS.
    Row("", List, Used, &["recursors"]),
    Row("dns_config", Bool, Used, &["only_passing", "enable_truncate", "disable_compression"]),
    Row("dns_config", Bool, Used, &["enable_additional_node_meta_txt"]),
    Row("dns_config", Text, Used, &["node_ttl", "recursor_timeout", "recursor_strategy"]),
    Row("dns_config", Int, Used, &["a_record_limit", "udp_answer_limit"]),
    Row("dns_config", Map, Used, &["service_ttl"]),
    Row("dns_config", Bool, Ignored, &["allow_stale=true", "use_cache", "prefer_namespace"]),
    Row("dns_config", Text, Ignored, &["max_stale=87600h", "cache_max_age"]),
    Row("dns_config.soa", Int, Used, &["refresh", "retry", "expire", "min_ttl"]),
    // HTTP.
    Row("http_config", List, Used, &["block_endpoints", "allow_write_http_from"]),
    Row("http_config", Map, Used, &["response_headers"]),
    Row("http_config", Bool, NotApplicable, &["use_cache"]),
    Row("http_config", Int, Used, &["max_header_bytes"]),
    Row("http_config", Text, Ignored, &["read_timeout", "read_header_timeout", "write_timeout", "idle_timeout"]),
    Row("limits", Size, Used, &["memory"]),
    Row("limits", Int, Used, &["http_max_conns_per_client", "kv_max_value_size", "txn_max_req_len"]),
    Row("limits", Text, Used, &["https_handshake_timeout"]),
    Row("limits", Text, Used, &["rpc_handshake_timeout"]),
    Row("limits", Text, Ignored, &["rpc_client_timeout=60s"]),
    Row("limits", Float, Used, &["rpc_rate"]),
    Row("limits", Int, Used, &["rpc_max_burst", "rpc_max_conns_per_client"]),
    Row("limits.request_limits", Text, Used, &["mode"]),
    Row("limits.request_limits", Float, Used, &["read_rate", "write_rate"]),
    // Web UI.
    Row("", Bool, Used, &["ui"]),
    Row("", Text, Used, &["ui_dir", "ui_content_path"]),
    Row("ui_config", Bool, Used, &["enabled"]),
    Row("ui_config", Text, Used, &["dir", "content_path"]),
    Row("ui_config", Text, Ignored, &["metrics_provider", "metrics_provider_options_json"]),
    Row("ui_config", List, Ignored, &["metrics_provider_files"]),
    Row("ui_config", Map, Ignored, &["dashboard_url_templates"]),
    Row("ui_config.metrics_proxy", Text, Ignored, &["base_url"]),
    Row("ui_config.metrics_proxy", List, Ignored, &["path_allowlist"]),
    Row("ui_config.metrics_proxy", Any, Ignored, &["add_headers"]),
    // Raft.
    Row("performance", Int, Used, &["raft_multiplier"]),
    Row("performance", Text, Used, &["leave_drain_time", "rpc_hold_timeout"]),
    Row("performance", Text, Ignored, &["grpc_keepalive_interval", "grpc_keepalive_timeout"]),
    Row("", Int, Ignored, &["raft_snapshot_threshold=16384", "raft_trailing_logs=10240"]),
    Row("", Text, Ignored, &["raft_snapshot_interval=30s"]),
    Row("", Bool, Ignored, &["raft_prevote_disabled"]),
    Row("raft_boltdb", Bool, NotApplicable, &["nofreelistsync"]),
    Row("raft_logstore", Text, NotApplicable, &["backend"]),
    Row("raft_logstore", Bool, NotApplicable, &["disable_log_cache"]),
    Row("raft_logstore.wal", Int, NotApplicable, &["segment_size_mb"]),
    Row("raft_logstore.boltdb", Bool, NotApplicable, &["no_freelist_sync"]),
    Row("raft_logstore.verification", Bool, NotApplicable, &["enabled"]),
    Row("raft_logstore.verification", Text, NotApplicable, &["interval"]),
    Row("autopilot", Bool, Used, &["cleanup_dead_servers"]),
    Row("autopilot", Text, Used, &["last_contact_threshold", "server_stabilization_time"]),
    Row("autopilot", Int, Used, &["max_trailing_logs", "min_quorum"]),
    // The following autopilot settings are stored and returned, but have no other effect. Consul without its enterprise
    // features behaves the same way.
    Row("autopilot", Bool, Ignored, &["disable_upgrade_migration"]),
    Row("autopilot", Text, Ignored, &["redundancy_zone_tag", "upgrade_version_tag"]),
    // Gossip.
    Row("", Text, Used, &["encrypt"]),
    Row("", Bool, Used, &["encrypt_verify_incoming", "encrypt_verify_outgoing", "disable_keyring_file"]),
    Row("", List, Used, &["serf_lan_allowed_cidrs"]),
    Row("", List, Used, &["serf_wan_allowed_cidrs"]),
    Row("gossip_lan", Text, Used, &["gossip_interval", "probe_interval", "probe_timeout"]),
    Row("gossip_lan", Int, Used, &["gossip_nodes", "retransmit_mult", "suspicion_mult"]),
    Row("gossip_wan", Text, Ignored, &["gossip_interval=500ms", "probe_interval=5s", "probe_timeout=3s"]),
    Row("gossip_wan", Int, Ignored, &["gossip_nodes=3", "retransmit_mult=4", "suspicion_mult=6"]),
    // ACLs. Policies are fetched together with their tokens, and are cached for as long as those tokens.
    Row(
        "acl",
        Bool,
        Used,
        &["enabled", "enable_token_persistence", "enable_key_list_policy", "enable_token_replication"],
    ),
    Row("acl", Text, Used, &["default_policy", "down_policy", "token_ttl", "policy_ttl", "role_ttl"]),
    Row("acl", Text, NotApplicable, &["disabled_ttl"]),
    Row("acl.tokens", Text, Used, &["initial_management", "default", "agent", "agent_recovery", "replication", "dns"]),
    Row("acl.tokens", Text, Used, &["config_file_service_registration", "master", "agent_master"]),
    Row("acl.tokens", Any, Ignored, &["managed_service_provider"]),
    Row("", Text, Used, &["acl_agent_master_token", "acl_agent_token", "acl_datacenter", "acl_master_token"]),
    Row("", Text, Used, &["acl_default_policy", "acl_down_policy", "acl_replication_token", "acl_token", "acl_ttl"]),
    Row("", Text, NotApplicable, &["acl_disabled_ttl"]),
    Row("", Bool, Used, &["acl_enable_key_list_policy", "enable_acl_replication"]),
    Row("", Bool, NotApplicable, &["acl_enforce_version_8"]),
    // TLS.
    Row("", Text, Used, &["certificate_lifetime"]),
    Row("", Text, Used, TLS_FILE_AND_VERSION_KEYS),
    Row("", Text, Used, &["server_name", "tls_cipher_suites"]),
    Row("", Bool, Used, &["verify_incoming", "verify_incoming_https", "verify_incoming_rpc"]),
    Row("", Bool, Used, &["verify_outgoing", "verify_server_hostname"]),
    Row("", Bool, NotApplicable, &["tls_prefer_server_cipher_suites"]),
    Row("tls", Bool, Used, &["enable_agent_tls_for_checks"]),
    Row("tls.defaults", Text, Used, TLS_FILE_AND_VERSION_KEYS),
    Row("tls.defaults", Text, Used, &["tls_cipher_suites"]),
    Row("tls.defaults", Bool, Used, TLS_VERIFY_KEYS),
    Row("tls.defaults", Bool, NotApplicable, &["use_auto_cert"]),
    Row("tls.internal_rpc", Text, Used, TLS_FILE_AND_VERSION_KEYS),
    Row("tls.internal_rpc", Text, Used, &["tls_cipher_suites"]),
    Row("tls.internal_rpc", Bool, Used, TLS_VERIFY_KEYS),
    Row("tls.internal_rpc", Bool, NotApplicable, &["use_auto_cert"]),
    Row("tls.https", Text, Used, TLS_FILE_AND_VERSION_KEYS),
    Row("tls.https", Text, Used, &["tls_cipher_suites"]),
    Row("tls.https", Bool, Used, &["verify_incoming"]),
    Row("tls.https", Bool, NotApplicable, &["verify_outgoing", "verify_server_hostname", "use_auto_cert"]),
    Row("tls.grpc", Text, Ignored, TLS_STRING_KEYS),
    Row("tls.grpc", Bool, Ignored, TLS_BOOL_KEYS),
    Row("auto_encrypt", Bool, Used, &["tls", "allow_tls"]),
    Row("auto_encrypt", List, Used, &["dns_san", "ip_san"]),
    Row("auto_config", Bool, Ignored, &["enabled"]),
    Row("auto_config", Text, Ignored, &["intro_token", "intro_token_file"]),
    Row("auto_config", List, Ignored, &["server_addresses", "dns_sans", "ip_sans"]),
    Row("auto_config", Any, Ignored, &["authorization"]),
    // Service mesh and enterprise.
    Row("connect", Bool, Used, &["enabled"]),
    Row("connect", Bool, Ignored, &["enable_mesh_gateway_wan_federation"]),
    Row("connect", Bool, Used, &["sidecars", "gateways"]),
    Row("connect", Text, Used, &["gateway_key_dir"]),
    Row("connect", Text, NotApplicable, &["ca_provider"]),
    Row("connect", Any, Used, &["ca_config"]),
    Row("config_entries", Any, Used, &["bootstrap"]),
    Row("peering", Bool, Used, &["enabled"]),
    Row("", Bool, NotApplicable, &["enable_xds_load_balancing"]),
    Row("performance", Bool, NotApplicable, &["enable_xds_load_balancing"]),
    Row("xds", Float, Ignored, &["update_max_per_second=250"]),
    Row("", Any, Ignored, &["segments", "snapshot_agent", "cloud", "reporting"]),
];

const TLS_FILE_AND_VERSION_KEYS: &[&str] = &["ca_file", "ca_path", "cert_file", "key_file", "tls_min_version"];
const TLS_STRING_KEYS: &[&str] =
    &["ca_file", "ca_path", "cert_file", "key_file", "tls_min_version", "tls_cipher_suites"];
const TLS_VERIFY_KEYS: &[&str] = &["verify_incoming", "verify_outgoing", "verify_server_hostname"];
const TLS_BOOL_KEYS: &[&str] = &["verify_incoming", "verify_outgoing", "verify_server_hostname", "use_auto_cert"];

/// The keys by full path, and the paths of their enclosing objects.
struct Index {
    keys: BTreeMap<String, Key>,
    groups: BTreeSet<String>,
}

static INDEX: LazyLock<Index> = LazyLock::new(|| {
    let mut index = Index { keys: BTreeMap::new(), groups: BTreeSet::new() };
    for Row(group, kind, tier, names) in ROWS {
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
pub(crate) fn is_duration(path: &str) -> bool {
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
    key(path).is_some_and(|key| key.kind == Kind::Text) && DURATION_KEY_SUFFIXES.iter().any(|end| path.ends_with(end))
}

/// Looks up the key at `path`, such as `ports.http`.
pub(crate) fn key(path: &str) -> Option<Key> {
    INDEX.keys.get(path).copied()
}

/// Whether `path` is an object of keys, such as `ports`.
pub(crate) fn is_group(path: &str) -> bool {
    INDEX.groups.contains(path)
}

/// Returns all keys, sorted by path.
pub(crate) fn all() -> impl Iterator<Item = (&'static str, Key)> {
    INDEX.keys.iter().map(|(path, key)| (path.as_str(), *key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_key_is_listed_twice() {
        let rows: usize = ROWS.iter().map(|row| row.3.len()).sum();
        assert_eq!(rows, INDEX.keys.len());
    }

    #[test]
    fn the_schema_distinguishes_nested_groups_from_leaf_keys() {
        assert!(is_group("dns_config") && is_group("dns_config.soa") && !is_group("dns_config.soa.retry"));
    }
}
