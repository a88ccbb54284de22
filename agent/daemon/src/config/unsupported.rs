//! Rejects restrictive settings that lictor does not implement.
//!
//! Any other setting that has no effect only causes a warning. The tests classify every setting that has no effect.

use agent_compat::go::error_list;
use agent_compat::{duration, hcl};
use agent_http::message::decode::field_of;
use serde_json::Value;

use super::raw::ConfigDocument;
use super::{Config, ConfigError, schema};

/// Consul's default for `server_rejoin_age_max`. A Consul server whose stored data is older than this refuses to
/// rejoin.
const DEFAULT_SERVER_REJOIN_AGE_MAX_NS: i64 = 168 * duration::HOUR;

/// Consul's default for `dns_config.max_stale`, which means no limit.
const DEFAULT_MAX_STALE_NS: i64 = 87_600 * duration::HOUR;

/// The settings that can be rejected, each with the condition for its rejection as worded in the reference manual.
pub const REJECTED_SETTINGS: [(&str, &str); 11] = [
    ("partition", "unless it is `default`"),
    ("segment", "unless it is empty"),
    ("segments", "if it names a segment"),
    ("non_voting_server", "if true on a server"),
    ("read_replica", "if true on a server"),
    ("server_rejoin_age_max", "if below 168h on a server"),
    ("auto_config.enabled", "if true"),
    ("dns_config.allow_stale", "if false while DNS is served"),
    ("dns_config.max_stale", "if below 87600h while DNS is served"),
    (
        "consul",
        "if it sets `token` or `token_file` on an agent with ACLs and templates, unless `address` names another agent",
    ),
    ("connect.ca_provider", "unless it is `consul`, on a server with the mesh enabled"),
];

/// Fails if the configuration requests a restriction that this agent would not enforce.
pub(super) fn reject_unenforced_restrictions(
    document: &ConfigDocument,
    config: &Config,
    templates: Option<&agent_template::Settings>,
) -> Result<(), ConfigError> {
    let text = |key: &str| document.text(key).unwrap_or_default();
    let is_on = |key: &str| document.bool(key) == Some(true);
    let block_sets = |key: &str, field: &str| {
        let is_set = |value: &Value| *value != false && value != "";
        document.definitions(key).iter().any(|block| field_of(block, field).is_some_and(is_set))
    };
    let is_server = config.server.enabled;
    let templates_use_token =
        config.access.enabled && templates.is_some_and(|templates| templates.consul.address.is_none());
    let limits_rejoin =
        duration::parse(text("server_rejoin_age_max")).is_ok_and(|age| age < DEFAULT_SERVER_REJOIN_AGE_MAX_NS);
    let serves_dns = !config.network.dns.is_empty() || !config.network.encrypted_dns.is_empty();
    let limits_staleness = duration::parse(text("dns_config.max_stale")).is_ok_and(|age| age < DEFAULT_MAX_STALE_NS);

    let dns_may_be_stale = "DNS answers from the newest data that the agent has, also during an outage; use \
                            /v1/health/service for reads that must be current";
    let isolate = "run a separate datacenter to isolate these agents";
    let every_server_votes = "lictor has no non-voting servers; run this agent as a client if it must not vote";
    let template_token =
        "set token in each template block, or set consul.address if the token belongs to another agent";
    let restrictions = [
        ("partition", !matches!(text("partition"), "" | "default"), isolate),
        ("segment", !text("segment").is_empty(), isolate),
        ("segments", block_sets("segments", "name"), isolate),
        ("non_voting_server", is_server && is_on("non_voting_server"), every_server_votes),
        ("read_replica", is_server && is_on("read_replica"), every_server_votes),
        (
            "server_rejoin_age_max",
            is_server && limits_rejoin,
            "to keep a retired server from rejoining, delete its data directory",
        ),
        ("auto_config.enabled", is_on("auto_config.enabled"), "use `lictor invite` to give this agent its credentials"),
        (
            "dns_config.allow_stale",
            serves_dns && document.bool("dns_config.allow_stale") == Some(false),
            dns_may_be_stale,
        ),
        ("dns_config.max_stale", serves_dns && limits_staleness, dns_may_be_stale),
        ("consul.token", templates_use_token && block_sets("consul", "token"), template_token),
        ("consul.token_file", templates_use_token && block_sets("consul", "token_file"), template_token),
    ];
    let requested = restrictions.iter().filter(|(_, is_requested, _)| *is_requested);
    let errors: Vec<String> =
        requested.map(|(key, _, remedy)| format!("{key} is not supported and must be removed: {remedy}")).collect();
    if errors.is_empty() { Ok(()) } else { Err(ConfigError::new(error_list(&errors))) }
}

/// Whether a setting inside a block may restrict access, and so must not be ignored. In doubt, it does.
pub(super) fn may_restrict(path: &str, value: &Value) -> bool {
    match path.split_once('.').unwrap_or_default() {
        ("telemetry", "prefix_filter" | "filter_default") => true,
        ("dns_config", "enable_additional_node_meta_txt") | ("connect" | "peering" | "ui_config", "enabled") => {
            *value != true
        }
        ("acl" | "audit" | "auto_config" | "auto_encrypt" | "tls", _) => *value != false,
        ("ports", _) => value.as_i64().is_none_or(|port| port <= 0),
        ("autopilot" | "backup" | "cache" | "dns_config" | "gossip_lan" | "gossip_wan" | "locality", _)
        | ("performance" | "raft_boltdb" | "raft_logstore" | "rpc" | "telemetry" | "xds", _)
        | ("wan", "addresses" | "extra_tcp_port" | "keep_alive") => false,
        _ => true,
    }
}

/// Whether the text of a configuration file may restrict access. In doubt, a known setting does.
pub(super) fn text_may_restrict(text: &str) -> bool {
    const HARMLESS_PREFIXES: [&str; 12] = [
        "advertise_",
        "bootstrap",
        "check",
        "data_dir",
        "datacenter",
        "log_",
        "node_",
        "recursors",
        "retry_",
        "service",
        "template",
        "watches",
    ];
    let Ok(Value::Object(settings)) = hcl::parse(text) else {
        // A syntax error must not hide the most important settings.
        let mut keys = text.split(['\n', '{', ',']).filter_map(|line| line.split(['=', ':']).next());
        return keys.any(|key| {
            let key = key.trim().trim_matches('"');
            ["acl", "encrypt", "tls"].contains(&key) || key.starts_with("acl_") || key.starts_with("verify_")
        });
    };
    settings.iter().any(|(key, value)| {
        let key = key.to_ascii_lowercase();
        let restricts = |(field, value): (&String, &Value)| may_restrict(&format!("{key}.{field}"), value);
        let block = value.as_array().filter(|blocks| blocks.len() == 1).map_or(value, |blocks| &blocks[0]);
        (schema::find_key(&key).is_some() || schema::has_nested_keys(&key))
            && !HARMLESS_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
            && block.as_object().is_none_or(|fields| fields.iter().any(restricts))
    })
}

#[cfg(test)]
mod tests;
