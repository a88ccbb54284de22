//! The flags of `agent`: one table of names, configuration keys and help texts.
//!
//! Converts flag values to settings. [`agent_compat::goflag`] parses the command line.

use agent_compat::go::{atoi, quote};
use agent_compat::goflag::{FlagSpec, ParsedFlags};
use serde_json::{Map, Value};

use super::ConfigError;
use super::raw::ConfigDocument;
use super::schema::{self, ValueKind};

/// A flag's name, the configuration key that it sets, and its help text. The key is empty if [`super::load`] reads the
/// flag directly.
struct AgentFlag(&'static str, &'static str, &'static str);

static FLAGS: &[AgentFlag] = &[
    AgentFlag("advertise", "advertise_addr", "Address to advertise to other agents."),
    AgentFlag("advertise-wan", "advertise_addr_wan", "Address to advertise to other datacenters."),
    AgentFlag(
        "allow-write-http-from",
        "http_config.allow_write_http_from",
        "Allow HTTP writes only from this network (CIDR notation). Repeatable.",
    ),
    AgentFlag("alt-domain", "alt_domain", "Additional domain to serve DNS for."),
    AgentFlag("auto-reload-config", "auto_reload_config", "Reload when a configuration file changes."),
    AgentFlag("bind", "bind_addr", "Address to bind for traffic between agents."),
    AgentFlag("bootstrap", "bootstrap", "Let this server elect itself leader of a new cluster."),
    AgentFlag("bootstrap-expect", "bootstrap_expect", "Number of servers to wait for before the first election."),
    AgentFlag("check_output_max_size", "check_output_max_size", "Maximum size of a check's stored output, in bytes."),
    AgentFlag("client", "client_addr", "Addresses for HTTP and DNS, separated by spaces."),
    AgentFlag("config-dir", "", "Directory of .hcl and .json files, read in alphabetical order. Repeatable."),
    AgentFlag("config-file", "", "Configuration file, .hcl or .json. Repeatable; later files override earlier ones."),
    AgentFlag("config-format", "", "Parse every file as 'hcl' or 'json', regardless of its extension."),
    AgentFlag("data-dir", "data_dir", "Directory for the agent's state."),
    AgentFlag("datacenter", "datacenter", "Name of the datacenter."),
    AgentFlag("default-query-time", "default_query_time", "Default wait time of blocking queries."),
    AgentFlag("dev", "", "Run a single in-memory server for development."),
    AgentFlag(
        "disable-host-node-id",
        "disable_host_node_id",
        "Ignored: lictor never derives the node ID from the host.",
    ),
    AgentFlag("disable-keyring-file", "disable_keyring_file", "Keep gossip keys in memory only."),
    AgentFlag("dns-port", "ports.dns", "Port of the DNS server; -1 disables it."),
    AgentFlag("domain", "domain", "Domain to serve DNS for."),
    AgentFlag(
        "enable-local-script-checks",
        "enable_local_script_checks",
        "Run script checks, but only those from configuration files.",
    ),
    AgentFlag(
        "enable-script-checks",
        "enable_script_checks",
        "Run script checks, including those registered over HTTP.",
    ),
    AgentFlag("encrypt", "encrypt", "Gossip encryption key, in base64."),
    AgentFlag("grpc-port", "ports.grpc", "Ignored: lictor has no gRPC server."),
    AgentFlag("grpc-tls-port", "ports.grpc_tls", "Ignored: lictor has no gRPC server."),
    AgentFlag("hcl", "", "Configuration fragment in HCL, applied last. Repeatable."),
    AgentFlag("http-port", "ports.http", "Port of the HTTP API; -1 disables it."),
    AgentFlag("https-port", "ports.https", "Port of the HTTPS API."),
    AgentFlag(
        "join",
        "start_join",
        "Address of an agent to join at startup, or an invitation from `lictor invite`. Repeatable.",
    ),
    AgentFlag("join-wan", "start_join_wan", "Server of another datacenter to join at startup. Repeatable."),
    AgentFlag("log-file", "log_file", "Log file, or log directory if the path ends with a slash."),
    AgentFlag("log-json", "log_json", "Write logs as JSON."),
    AgentFlag("log-level", "log_level", "Lowest level to log: trace, debug, info, warn or err."),
    AgentFlag("log-rotate-bytes", "log_rotate_bytes", "Size in bytes at which the log file is rotated."),
    AgentFlag("log-rotate-duration", "log_rotate_duration", "Age at which the log file is rotated."),
    AgentFlag("log-rotate-max-files", "log_rotate_max_files", "Number of rotated log files to keep; 0 keeps all."),
    AgentFlag("max-query-time", "max_query_time", "Longest time a blocking query may wait."),
    AgentFlag("node", "node_name", "Name of this node, unique among the members."),
    AgentFlag(
        "node-id",
        "node_id",
        "ID of this node, a UUID. By default it is generated and stored in the data directory.",
    ),
    AgentFlag("node-meta", "node_meta", "Metadata of this node as key:value. Repeatable."),
    AgentFlag(
        "non-voting-server",
        "non_voting_server",
        "Not supported: every server is a voter. A server refuses to start with this flag.",
    ),
    AgentFlag("pid-file", "pid_file", "File that holds the process ID while the agent runs."),
    AgentFlag("primary-gateway", "primary_gateways", "Ignored: WAN federation does not use mesh gateways."),
    AgentFlag("profile", "profile", "Resource profile: 'default', or 'edge' for small hosts."),
    AgentFlag("protocol", "protocol", "Ignored: the gossip protocol version is not configurable."),
    AgentFlag("raft-protocol", "raft_protocol", "Ignored: the Raft protocol version is not configurable."),
    AgentFlag(
        "read-replica",
        "read_replica",
        "Not supported: every server is a voter. A server refuses to start with this flag.",
    ),
    AgentFlag("recursor", "recursors", "Upstream DNS server for names outside the domain. Repeatable."),
    AgentFlag("rejoin", "rejoin_after_leave", "Rejoin the previous cluster at startup, even after a graceful leave."),
    AgentFlag("retry-interval", "retry_interval", "Time between two attempts to join."),
    AgentFlag("retry-interval-wan", "retry_interval_wan", "Time between two attempts to join another datacenter."),
    AgentFlag(
        "retry-join",
        "retry_join",
        "Address of an agent to join, an invitation from `lictor invite`, or provider=k8s or provider=mdns with its \
         arguments. Failed joins are retried. Repeatable.",
    ),
    AgentFlag(
        "retry-join-wan",
        "retry_join_wan",
        "Address of a server in another datacenter, or an invitation from that datacenter. Failed joins are retried. \
         Repeatable.",
    ),
    AgentFlag("retry-max", "retry_max", "Maximum number of join attempts; 0 is unlimited."),
    AgentFlag("retry-max-wan", "retry_max_wan", "Ignored: WAN joins are retried indefinitely."),
    AgentFlag(
        "segment",
        "segment",
        "Not supported: lictor has no network segments. The agent refuses to start if a segment is set.",
    ),
    AgentFlag(
        "serf-lan-allowed-cidrs",
        "serf_lan_allowed_cidrs",
        "Accept LAN gossip only from this network (CIDR notation). Repeatable.",
    ),
    AgentFlag("serf-lan-bind", "serf_lan", "Address for LAN gossip."),
    AgentFlag("serf-lan-port", "ports.serf_lan", "Port for LAN gossip."),
    AgentFlag(
        "serf-wan-allowed-cidrs",
        "serf_wan_allowed_cidrs",
        "Accept WAN connections only from this network (CIDR notation). Repeatable.",
    ),
    AgentFlag("serf-wan-bind", "serf_wan", "Address to bind for WAN federation."),
    AgentFlag("serf-wan-port", "ports.serf_wan", "Port for WAN federation."),
    AgentFlag("server", "server", "Run as a server."),
    AgentFlag("server-port", "ports.server", "Port for server RPC and Raft."),
    AgentFlag("syslog", "enable_syslog", "Send logs to syslog."),
    AgentFlag("ui", "ui", "Serve the web UI."),
    AgentFlag("ui-content-path", "ui_content_path", "Path of the web UI; /ui/ by default."),
    AgentFlag("ui-dir", "ui_dir", "Directory with a custom web UI to serve."),
    AgentFlag("validate", "", "Check the configuration files and these flags, and exit without starting."),
];

/// The flag table of `agent`, for [`agent_compat::goflag::parse`].
#[must_use]
pub fn agent_flags() -> Vec<FlagSpec> {
    FLAGS.iter().map(|AgentFlag(name, key, help)| flag_spec_for_key(name, key, help)).collect()
}

/// The flag that sets the configuration key `path`.
pub fn flag_for(path: &str) -> Option<&'static str> {
    FLAGS.iter().find(|flag| flag.1 == path).map(|flag| flag.0)
}

fn flag_spec_for_key(name: &'static str, key: &str, help: &'static str) -> FlagSpec {
    match (name, schema::find_key(key).map(|key| key.kind)) {
        ("dev" | "validate", _) | (_, Some(ValueKind::Bool)) => FlagSpec::bool(name, help),
        ("config-format", _) => FlagSpec::value(name, "string", help),
        ("node-meta", _) => FlagSpec::value(name, "key:value", help).repeated(),
        (_, None | Some(ValueKind::List)) => FlagSpec::value(name, "value", help).repeated(),
        (
            _,
            Some(
                ValueKind::Text | ValueKind::Int | ValueKind::Float | ValueKind::Size | ValueKind::Map | ValueKind::Any,
            ),
        ) => FlagSpec::value(name, "value", help),
    }
}

/// Builds a document from the settings given as flags.
pub(super) fn document_from_flags(given: &ParsedFlags) -> Result<ConfigDocument, ConfigError> {
    let mut document = ConfigDocument::default();
    if !given.positional.is_empty() {
        let all = given.positional.join(" ");
        return Err(ConfigError::new(format!("Unexpected extra arguments: [{all}]")));
    }
    for AgentFlag(name, key, _) in FLAGS {
        let (Some(last), Some(known)) = (given.last(name), schema::find_key(key)) else { continue };
        let value = match known.kind {
            ValueKind::Text | ValueKind::Size => Value::from(last),
            ValueKind::Bool => Value::from(last == "true"),
            ValueKind::Int => Value::from(parse_int_flag(name, last)?),
            ValueKind::List => Value::from(given.all(name).to_vec()),
            ValueKind::Map => key_value_pairs_to_object(given.all(name)),
            ValueKind::Float | ValueKind::Any => continue,
        };
        document.set(key, value);
    }
    Ok(document)
}

fn parse_int_flag(name: &str, text: &str) -> Result<i64, ConfigError> {
    atoi(text).map_err(|error| {
        ConfigError::new(format!("error parsing flags: invalid value {} for flag -{name}: {error}", quote(text)))
    })
}

/// Converts `key:value` strings to an object. A string without a colon has an empty value.
fn key_value_pairs_to_object(texts: &[String]) -> Value {
    let pairs = texts.iter().map(|text| text.split_once(':').unwrap_or((text, "")));
    Value::Object(pairs.map(|(name, value)| (name.to_owned(), Value::from(value))).collect::<Map<_, _>>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::REJECTED_SETTINGS;

    #[test]
    fn the_help_text_labels_all_ignored_and_unsupported_flags_and_no_other_flags() {
        for AgentFlag(name, path, help) in FLAGS {
            let is_rejected = REJECTED_SETTINGS.iter().any(|(rejected, _)| rejected == path);
            let is_ignored =
                !is_rejected && schema::find_key(path).is_some_and(|key| key.tier != schema::KeySupport::Used);
            assert_eq!(
                (help.starts_with("Not supported:"), help.starts_with("Ignored:")),
                (is_rejected, is_ignored),
                "-{name}"
            );
        }
    }
}
