//! Audits the settings that have no effect. Every new setting of this kind must be classified here. The audit covers
//! flags too, because flags set the same keys.

use std::collections::BTreeSet;

use crate::config::schema::{self, KeySupport};
use crate::config::{Format, LoadedConfig, build_loaded_config, decode};

/// The restrictive settings that lictor rejects as unsupported, each with an example configuration that enables it.
const REJECTED_SETTING_EXAMPLES: [(&str, &str); 11] = [
    ("partition", r#"partition = "team""#),
    ("segment", r#"segment = "a""#),
    ("segments", r#"segments = [{ name = "a" }]"#),
    ("non_voting_server", "non_voting_server = true"),
    ("read_replica", "read_replica = true"),
    ("server_rejoin_age_max", r#"server_rejoin_age_max = "6h""#),
    ("auto_config.enabled", "auto_config { enabled = true }"),
    ("dns_config.allow_stale", "dns_config { allow_stale = false }"),
    ("dns_config.max_stale", r#"dns_config { max_stale = "5s" }"#),
    ("consul", r#"acl { enabled = true } consul { token = "t" } template { contents = "x" }"#),
    ("connect.ca_provider", r#"connect { enabled = true ca_provider = "vault" }"#),
];

/// Settings of a listener or subsystem that lictor does not have.
const UNIMPLEMENTED_FEATURE_SETTINGS: &str = "
    addresses.grpc addresses.grpc_tls ports.grpc ports.grpc_tls ports.expose_min_port ports.expose_max_port
    ports.proxy_min_port ports.proxy_max_port tls.grpc.ca_file tls.grpc.ca_path tls.grpc.cert_file
    tls.grpc.key_file tls.grpc.tls_min_version tls.grpc.tls_cipher_suites tls.grpc.verify_incoming
    tls.grpc.verify_outgoing tls.grpc.verify_server_hostname tls.grpc.use_auto_cert tls.defaults.use_auto_cert
    tls.internal_rpc.use_auto_cert tls.https.use_auto_cert tls.https.verify_outgoing
    tls.https.verify_server_hostname auto_config.intro_token auto_config.intro_token_file
    auto_config.server_addresses auto_config.dns_sans auto_config.ip_sans auto_config.authorization
    ui_config.metrics_provider ui_config.metrics_provider_options_json ui_config.metrics_provider_files
    ui_config.dashboard_url_templates ui_config.metrics_proxy.base_url ui_config.metrics_proxy.path_allowlist
    ui_config.metrics_proxy.add_headers telemetry.circonus_api_token telemetry.circonus_api_app
    telemetry.circonus_api_url telemetry.circonus_broker_id telemetry.circonus_broker_select_tag
    telemetry.circonus_check_display_name telemetry.circonus_check_id
    telemetry.circonus_check_force_metric_activation telemetry.circonus_check_instance_id
    telemetry.circonus_check_search_tag telemetry.circonus_check_tags telemetry.circonus_submission_url
    telemetry.circonus_submission_interval cache.entry_fetch_max_burst cache.entry_fetch_rate
    dns_config.use_cache dns_config.cache_max_age dns_config.prefer_namespace xds.update_max_per_second
    snapshot_agent cloud reporting license_path primary_gateways primary_gateways_interval
    connect.enable_mesh_gateway_wan_federation performance.grpc_keepalive_interval
    performance.grpc_keepalive_timeout enable_xds_load_balancing performance.enable_xds_load_balancing
    telemetry.disable_per_tenancy_usage_metrics raft_boltdb.nofreelistsync deduplicate";

/// Settings that can be ignored safely, because lictor's behavior always matches their strictest value.
const ALWAYS_STRICT_SETTINGS: &str = "
    disable_anonymous_signature disable_update_check disable_remote_exec disable_host_node_id enable_debug
    experiments disable_http_unprintable_char_filter acl_enforce_version_8 acl.disabled_ttl acl_disabled_ttl
    acl.tokens.managed_service_provider http_config.use_cache discovery_max_stale";

/// Tuning and metadata that do not affect what a caller may do.
const TUNING_AND_METADATA_SETTINGS: &str = "
    locality.region locality.zone retry_max_wan protocol raft_protocol reconnect_timeout_wan
    disable_kv_key_validation telemetry.prometheus_retention_time
    telemetry.enable_host_metrics telemetry.retry_failed_connection disable_coordinates use_streaming_backend
    enable_central_service_config rpc.enable_streaming limits.rpc_client_timeout raft_snapshot_threshold
    raft_trailing_logs raft_snapshot_interval raft_prevote_disabled tls_prefer_server_cipher_suites
    raft_logstore.backend raft_logstore.disable_log_cache raft_logstore.wal.segment_size_mb
    raft_logstore.boltdb.no_freelist_sync raft_logstore.verification.enabled raft_logstore.verification.interval
    autopilot.disable_upgrade_migration autopilot.redundancy_zone_tag autopilot.upgrade_version_tag
    gossip_wan.gossip_interval gossip_wan.probe_interval gossip_wan.probe_timeout gossip_wan.gossip_nodes
    gossip_wan.retransmit_mult gossip_wan.suspicion_mult http_config.read_timeout http_config.read_header_timeout
    http_config.write_timeout http_config.idle_timeout";

/// Settings that take effect only if the configuration has a `template` block.
const TEMPLATE_ONLY_SETTINGS: &str = "exec template_group vault wait";

#[test]
fn every_unsupported_setting_is_listed_as_either_accepted_or_rejected() {
    let keys: BTreeSet<&str> =
        schema::all().filter(|(_, key)| key.tier != KeySupport::Used).map(|(path, _)| path).collect();
    let accepted =
        [UNIMPLEMENTED_FEATURE_SETTINGS, ALWAYS_STRICT_SETTINGS, TUNING_AND_METADATA_SETTINGS, TEMPLATE_ONLY_SETTINGS];
    let classified = accepted
        .into_iter()
        .flat_map(str::split_whitespace)
        .chain(REJECTED_SETTING_EXAMPLES.map(|(key, _)| key))
        .collect();
    assert_eq!(keys.symmetric_difference(&classified).collect::<Vec<_>>(), Vec::<&&str>::new());
}

#[test]
fn an_unsupported_or_invalid_restrictive_setting_causes_an_error_that_names_it() {
    let invalid = [
        ("default_intention_policy", r#"default_intention_policy = "denied""#),
        ("request_limits.mode", r#"limits { request_limits { mode = "on" } }"#),
        ("leaf cert TTL", r#"connect { enabled = true ca_config { leaf_cert_ttl = "10m" } }"#),
        ("PrivateKeyBits", "connect { enabled = true ca_config { private_key_bits = 384 } }"),
        ("bootstrap[0]", r#"config_entries { bootstrap { kind = "service-intentions" name = "*" sorces = [] } }"#),
    ];
    for (key, hcl) in REJECTED_SETTING_EXAMPLES.into_iter().chain(invalid) {
        let error = load_server(hcl).expect_err(key);
        assert!(error.contains(key), "{error}");
    }
}

#[test]
fn unsupported_settings_are_accepted_with_harmless_values() {
    let hcl = r#"partition = "default" segment = "" segments = [] read_replica = false audit { enabled = false }
        dns_config { allow_stale = true max_stale = "87600h" }
        server_rejoin_age_max = "8760h" connect { ca_provider = "vault" } tls { grpc { verify_incoming = true } }"#;
    assert_eq!(load_server(hcl).err(), None);
}

#[test]
fn the_acl_token_ttl_is_the_shorter_of_token_ttl_and_policy_ttl() {
    let loaded = load_server(r#"acl { token_ttl = "1h" policy_ttl = "5s" }"#).expect("a valid configuration");
    assert_eq!(loaded.config.access.token_ttl.as_secs(), 5);
}

fn load_server(hcl: &str) -> Result<LoadedConfig, String> {
    let text = format!(r#"data_dir = "/x" bind_addr = "127.0.0.1" server = true {hcl}"#);
    let document = decode("case.hcl", &text, Format::Hcl).expect("known keys");
    build_loaded_config(&document, false, &[], Vec::new()).map_err(|error| error.to_string())
}

#[test]
fn the_reference_lists_every_rejected_setting() {
    assert_eq!(super::REJECTED_SETTINGS.map(|(key, _)| key), REJECTED_SETTING_EXAMPLES.map(|(key, _)| key));
}
