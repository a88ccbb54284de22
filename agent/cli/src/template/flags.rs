//! consul-template's flags, and the configuration keys that they set.

use agent_compat::goflag::{FlagArgument, FlagSpec, ParsedFlags};
use agent_template::settings::parse_template_flag;
use serde_json::{Map, Value, json};

pub const FLAGS: &[FlagSpec] = &[
    FlagSpec::value(
        "config",
        "path",
        "Configuration file or directory. May be given several times; later values override earlier ones.",
    )
    .repeated(),
    FlagSpec::value(
        "consul-addr",
        "address",
        "Address of the agent. The default is 127.0.0.1:8500. Environment: CONSUL_HTTP_ADDR.",
    ),
    FlagSpec::value(
        "consul-auth",
        "user[:password]",
        "Basic authentication credentials for a proxy in front of the agent.",
    ),
    FlagSpec::bool("consul-retry", "Retry when the agent is unreachable. The default is true."),
    FlagSpec::value("consul-retry-attempts", "int", "Maximum number of retries; 0 is unlimited. The default is 12."),
    FlagSpec::value(
        "consul-retry-backoff",
        "duration",
        "Initial retry backoff, doubled after each attempt. The default is 250ms.",
    ),
    FlagSpec::value("consul-retry-max-backoff", "duration", "Maximum retry backoff. The default is 1m."),
    FlagSpec::bool("consul-ssl", "Connect to the agent over TLS."),
    FlagSpec::value("consul-ssl-ca-cert", "file", "CA certificate file to trust."),
    FlagSpec::value("consul-ssl-ca-path", "directory", "Directory of CA certificates to trust."),
    FlagSpec::value("consul-ssl-cert", "file", "Client certificate, for agents that require one."),
    FlagSpec::value("consul-ssl-key", "file", "Private key of the client certificate."),
    FlagSpec::value("consul-ssl-server-name", "name", "Host name that the agent's certificate must be valid for."),
    FlagSpec::bool("consul-ssl-verify", "Verify the agent's certificate. The default is true."),
    FlagSpec::value("consul-token", "token", "ACL token to send. Environment: CONSUL_HTTP_TOKEN."),
    FlagSpec::value("consul-token-file", "file", "File to read the ACL token from."),
    FlagSpec::value("consul-transport-dial-keep-alive", "duration", "Ignored: accepted for compatibility."),
    FlagSpec::value("consul-transport-dial-timeout", "duration", "Ignored: accepted for compatibility."),
    FlagSpec::bool("consul-transport-disable-keep-alives", "Ignored: accepted for compatibility."),
    FlagSpec::value("consul-transport-max-idle-conns-per-host", "int", "Ignored: accepted for compatibility."),
    FlagSpec::value("consul-transport-tls-handshake-timeout", "duration", "Ignored: accepted for compatibility."),
    FlagSpec::bool("dedup", "Ignored: accepted for compatibility."),
    FlagSpec::value("default-left-delimiter", "text", "Left delimiter of template actions. The default is {{."),
    FlagSpec::value("default-right-delimiter", "text", "Right delimiter of template actions. The default is }}."),
    FlagSpec::bool("dry", "Print the rendered output without writing files or running commands."),
    FlagSpec::value(
        "exec",
        "command",
        "Command to run as a child process once all templates are rendered. The process is reloaded when a rendered \
         file changes, and receives the signals sent to lictor.",
    ),
    FlagSpec::value(
        "exec-env-allowlist",
        "pattern",
        "Pass only these environment variables to the child process. May be given several times.",
    )
    .repeated(),
    FlagSpec::value(
        "exec-env-custom",
        "NAME=value",
        "An additional environment variable for the child process. May be given several times.",
    )
    .repeated(),
    FlagSpec::value(
        "exec-env-denylist",
        "pattern",
        "Environment variables to withhold from the child process. May be given several times.",
    )
    .repeated(),
    FlagSpec::bool("exec-env-pristine", "Do not let the child process inherit the environment."),
    FlagSpec::value("exec-kill-signal", "signal", "Signal that stops the child process. The default is SIGINT."),
    FlagSpec::value(
        "exec-kill-timeout",
        "duration",
        "Time to wait for the child process to stop before killing it. The default is 30s.",
    ),
    FlagSpec::value(
        "exec-reload-signal",
        "signal",
        "Signal to send to the child process when files change. By default, the process is restarted instead.",
    ),
    FlagSpec::value("exec-splay", "duration", "Maximum random delay before signaling the child process."),
    FlagSpec::value(
        "kill-signal",
        "signal",
        "Signal that makes `lictor template` shut down gracefully. The default is SIGINT.",
    ),
    FlagSpec::value("log-file", "file", "Also log to this file, or to this directory if the path ends with a slash."),
    FlagSpec::value("log-level", "level", "Log level: trace, debug, info, warn or err. The default is warn."),
    FlagSpec::value(
        "log-rotate-bytes",
        "int",
        "Size in bytes at which the log file is rotated. The default is 0, no limit.",
    ),
    FlagSpec::value("log-rotate-duration", "duration", "Age at which the log file is rotated. The default is 24h."),
    FlagSpec::value(
        "log-rotate-max-files",
        "int",
        "Number of rotated log files to keep: 0 keeps all (default), -1 keeps none.",
    ),
    FlagSpec::value("max-stale", "duration", "Maximum staleness of data read from a follower. The default is 2s."),
    FlagSpec::bool("once", "Render all templates once and exit."),
    FlagSpec::bool("parse-only", "Parse the templates and exit."),
    FlagSpec::value("pid-file", "file", "File to write the process ID to."),
    FlagSpec::value("reload-signal", "signal", "Signal that reloads the configuration. The default is SIGHUP."),
    FlagSpec::value("retry", "duration", "Alias of -consul-retry-backoff."),
    FlagSpec::bool("syslog", "Send messages to syslog too."),
    FlagSpec::value("syslog-facility", "name", "Syslog facility. The default is LOCAL0."),
    FlagSpec::value("syslog-name", "name", "Syslog tag. The default is consul-template."),
    FlagSpec::value(
        "template",
        "source:destination:command",
        "A template file, its destination, and a command to run after a change. May be given several times.",
    )
    .repeated(),
    FlagSpec::bool("template-error-fatal", "Exit when a template fails. The default is true."),
    FlagSpec::bool("v", "Print the version."),
    FlagSpec::value("vault-addr", "address", "Address of Vault, with its scheme. Environment: VAULT_ADDR."),
    FlagSpec::value(
        "vault-agent-token-file",
        "file",
        "File with the Vault token, which is read again when it changes.",
    ),
    FlagSpec::value("vault-client-user-agent", "text", "User-Agent header of requests to Vault."),
    FlagSpec::value(
        "vault-default-lease-duration",
        "duration",
        "Refresh interval of secrets without a lease. The default is 5m.",
    ),
    FlagSpec::value("vault-namespace", "name", "Vault namespace. Environment: VAULT_NAMESPACE."),
    FlagSpec::bool(
        "vault-renew-token",
        "Renew the Vault token. The default is true, unless -vault-agent-token-file is set.",
    ),
    FlagSpec::bool("vault-retry", "Retry failed requests to Vault. The default is true."),
    FlagSpec::value("vault-retry-attempts", "int", "Maximum number of retries; 0 is unlimited. The default is 12."),
    FlagSpec::value("vault-retry-backoff", "duration", "Initial retry backoff. The default is 250ms."),
    FlagSpec::value("vault-retry-max-backoff", "duration", "Maximum retry backoff. The default is 1m."),
    FlagSpec::bool("vault-ssl", "Use TLS if the Vault address has no scheme. The default is true."),
    FlagSpec::value("vault-ssl-ca-cert", "file", "CA certificate file to trust. Environment: VAULT_CACERT."),
    FlagSpec::value("vault-ssl-ca-path", "directory", "Directory of CA certificates. Environment: VAULT_CAPATH."),
    FlagSpec::value("vault-ssl-cert", "file", "Client certificate for Vault. Environment: VAULT_CLIENT_CERT."),
    FlagSpec::value("vault-ssl-key", "file", "Private key of the client certificate. Environment: VAULT_CLIENT_KEY."),
    FlagSpec::value("vault-ssl-server-name", "name", "Host name that Vault's certificate must be valid for."),
    FlagSpec::bool("vault-ssl-verify", "Verify Vault's certificate. The default is true."),
    FlagSpec::value("vault-token", "token", "Vault token. Environment: VAULT_TOKEN."),
    FlagSpec::value("vault-transport-dial-keep-alive", "duration", "Ignored: accepted for compatibility."),
    FlagSpec::value("vault-transport-dial-timeout", "duration", "Ignored: accepted for compatibility."),
    FlagSpec::bool("vault-transport-disable-keep-alives", "Ignored: accepted for compatibility."),
    FlagSpec::value("vault-transport-max-idle-conns-per-host", "int", "Ignored: accepted for compatibility."),
    FlagSpec::value("vault-transport-tls-handshake-timeout", "duration", "Ignored: accepted for compatibility."),
    FlagSpec::bool("vault-unwrap-token", "Unwrap the Vault token before using it."),
    FlagSpec::bool("version", "Print the version."),
    FlagSpec::value(
        "wait",
        "min[:max]",
        "Write a file only after its data has been unchanged for min, but wait no longer than max. The default for \
        max is 4 times min.",
    ),
];

/// Pairs of a flag and the configuration key that it sets. Flags that are not listed here have no effect or are handled
/// elsewhere.
const CONFIG_KEYS_BY_FLAG: &[(&str, &[&str])] = &[
    ("consul-addr", &["consul", "address"]),
    ("consul-retry", &["consul", "retry", "enabled"]),
    ("consul-retry-attempts", &["consul", "retry", "attempts"]),
    ("consul-retry-backoff", &["consul", "retry", "backoff"]),
    ("consul-retry-max-backoff", &["consul", "retry", "max_backoff"]),
    ("consul-ssl", &["consul", "ssl", "enabled"]),
    ("consul-ssl-ca-cert", &["consul", "ssl", "ca_cert"]),
    ("consul-ssl-ca-path", &["consul", "ssl", "ca_path"]),
    ("consul-ssl-cert", &["consul", "ssl", "cert"]),
    ("consul-ssl-key", &["consul", "ssl", "key"]),
    ("consul-ssl-server-name", &["consul", "ssl", "server_name"]),
    ("consul-ssl-verify", &["consul", "ssl", "verify"]),
    ("consul-token", &["consul", "token"]),
    ("consul-token-file", &["consul", "token_file"]),
    ("default-left-delimiter", &["default_delimiters", "left"]),
    ("default-right-delimiter", &["default_delimiters", "right"]),
    ("exec", &["exec", "command"]),
    ("exec-env-allowlist", &["exec", "env", "allowlist"]),
    ("exec-env-custom", &["exec", "env", "custom"]),
    ("exec-env-denylist", &["exec", "env", "denylist"]),
    ("exec-env-pristine", &["exec", "env", "pristine"]),
    ("exec-kill-signal", &["exec", "kill_signal"]),
    ("exec-kill-timeout", &["exec", "kill_timeout"]),
    ("exec-reload-signal", &["exec", "reload_signal"]),
    ("exec-splay", &["exec", "splay"]),
    ("kill-signal", &["kill_signal"]),
    ("log-file", &["log_file", "path"]),
    ("log-level", &["log_level"]),
    ("log-rotate-bytes", &["log_file", "log_rotate_bytes"]),
    ("log-rotate-duration", &["log_file", "log_rotate_duration"]),
    ("log-rotate-max-files", &["log_file", "log_rotate_max_files"]),
    ("max-stale", &["max_stale"]),
    ("once", &["once"]),
    ("parse-only", &["parse_only"]),
    ("pid-file", &["pid_file"]),
    ("reload-signal", &["reload_signal"]),
    ("retry", &["consul", "retry", "backoff"]),
    ("syslog", &["syslog", "enabled"]),
    ("syslog-facility", &["syslog", "facility"]),
    ("syslog-name", &["syslog", "name"]),
    ("template-error-fatal", &["template_error_fatal"]),
    ("vault-addr", &["vault", "address"]),
    ("vault-agent-token-file", &["vault", "vault_agent_token_file"]),
    ("vault-client-user-agent", &["vault", "client_user_agent"]),
    ("vault-default-lease-duration", &["vault", "default_lease_duration"]),
    ("vault-namespace", &["vault", "namespace"]),
    ("vault-renew-token", &["vault", "renew_token"]),
    ("vault-retry", &["vault", "retry", "enabled"]),
    ("vault-retry-attempts", &["vault", "retry", "attempts"]),
    ("vault-retry-backoff", &["vault", "retry", "backoff"]),
    ("vault-retry-max-backoff", &["vault", "retry", "max_backoff"]),
    ("vault-ssl", &["vault", "ssl", "enabled"]),
    ("vault-ssl-ca-cert", &["vault", "ssl", "ca_cert"]),
    ("vault-ssl-ca-path", &["vault", "ssl", "ca_path"]),
    ("vault-ssl-cert", &["vault", "ssl", "cert"]),
    ("vault-ssl-key", &["vault", "ssl", "key"]),
    ("vault-ssl-server-name", &["vault", "ssl", "server_name"]),
    ("vault-ssl-verify", &["vault", "ssl", "verify"]),
    ("vault-token", &["vault", "token"]),
    ("vault-unwrap-token", &["vault", "unwrap_token"]),
    ("wait", &["wait"]),
];

/// Converts the flags to configuration keys.
pub fn config_from_flags(flags: &ParsedFlags) -> Result<Map<String, Value>, String> {
    // An empty `vault` block enables the VAULT_* environment variables.
    let mut keys = Map::from_iter([("vault".to_owned(), json!({}))]);
    for (flag, path) in CONFIG_KEYS_BY_FLAG {
        let values = flags.all(flag);
        let Some(last) = values.last() else { continue };
        let spec = FLAGS.iter().find(|spec| spec.name == *flag);
        let value = match spec.map(|spec| (spec.takes, spec.repeatable)) {
            Some((FlagArgument::Bool, _)) => Value::Bool(last == "true"),
            Some((_, true)) => json!(values),
            _ => json!(last),
        };
        set_nested_key(&mut keys, path, value);
    }
    if let Some(auth) = flags.last("consul-auth") {
        let (user, password) = auth.split_once(':').unwrap_or((auth, ""));
        set_nested_key(&mut keys, &["consul", "auth"], json!({"username": user, "password": password}));
    }
    let templates: Vec<Value> =
        flags.all("template").iter().map(|written| parse_template_flag(written)).collect::<Result<_, _>>()?;
    if !templates.is_empty() {
        keys.insert("template".to_owned(), Value::Array(templates));
    }
    Ok(keys)
}

fn set_nested_key(keys: &mut Map<String, Value>, path: &[&str], value: Value) {
    match path {
        [] => {}
        [last] => _ = keys.insert((*last).to_owned(), value),
        [first, rest @ ..] => {
            let inner = keys.entry(*first).or_insert_with(|| json!({}));
            if let Value::Object(inner) = inner {
                set_nested_key(inner, rest, value);
            }
        }
    }
}
