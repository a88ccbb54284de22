//! Reads the consul-template blocks in the agent's config files. These blocks have the same meaning as in
//! consul-template.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use agent_api::{Address, Target};
use agent_runtime::env::ListenAddress;
use agent_runtime::interfaces::Interface;
use agent_template::Settings;
use agent_template::settings::{ConsulSettings, decode_agent_templates};
use serde_json::{Map, Value};

use super::raw::ConfigDocument;
use super::{Config, ConfigError};

/// The blocks that apply to the `template` blocks.
const SHARED_BLOCKS: [&str; 6] = ["deduplicate", "exec", "template_group", "vault", "wait", "consul"];

/// Returns `None` if there are no templates. In the result, `consul` has an address only if it names another agent.
pub(super) fn read_template_settings(
    document: &ConfigDocument,
    config: &Config,
    host: &[Interface],
    warnings: &mut Vec<String>,
) -> Result<Option<Settings>, ConfigError> {
    let blocks = |key: &str| {
        let mut blocks = document.definitions(key);
        let value = if blocks.len() > 1 { Some(Value::Array(blocks)) } else { blocks.pop() };
        value.map(|value| (key.to_owned(), value))
    };
    let written = document.definitions("templates");
    if written.is_empty() {
        let unused = SHARED_BLOCKS.into_iter().filter_map(blocks);
        warnings.extend(
            unused.map(|(key, _)| format!("{key} has no effect without a template block in this agent's files")),
        );
        return Ok(None);
    }
    let mut keys = Map::from_iter(SHARED_BLOCKS.into_iter().filter_map(blocks));
    keys.insert("template".to_owned(), Value::Array(written));
    let is_remote = names_other_agent(document, config, host)?;
    let mut settings = decode_agent_templates(keys).map_err(ConfigError::new)?;
    warnings.extend(settings.warnings.iter().cloned());
    if !is_remote {
        let used = ConsulSettings { retry: settings.consul.retry, ..ConsulSettings::default() };
        if (ConsulSettings { address: None, ..std::mem::replace(&mut settings.consul, used.clone()) }) != used {
            warnings.push(
                "consul.token, consul.token_file, consul.auth and consul.ssl have no effect, because the templates \
                 read from this agent: remove them, or set consul.address to another agent"
                    .to_owned(),
            );
        }
    }
    Ok(Some(settings))
}

/// Whether `consul.address` is set to anything but one of this agent's own HTTP listeners.
fn names_other_agent(document: &ConfigDocument, config: &Config, host: &[Interface]) -> Result<bool, ConfigError> {
    let blocks = document.definitions("consul");
    let text = match blocks.iter().rev().find_map(|block| block.get("address")) {
        None | Some(Value::Null) => return Ok(false),
        Some(Value::String(text)) if text.is_empty() => return Ok(false),
        Some(Value::String(text)) => text,
        Some(_) => return Err(ConfigError::new("consul.address must be a string, such as \"10.0.0.1:8500\"")),
    };
    let address = Address::parse(text, false).map_err(|error| ConfigError::new(format!("consul.address: {error}")))?;
    let network = &config.network;
    let extra = network.http_extra_loopback.map(ListenAddress::Tcp);
    Ok(!network.http.iter().chain(&network.https).chain(&extra).any(|listener| reaches(&address, listener, host)))
}

/// Whether a connection to `address` ends at `listener`. No host name is resolved, except `localhost`.
fn reaches(address: &Address, listener: &ListenAddress, host: &[Interface]) -> bool {
    match (&address.target, listener) {
        (Target::Unix(path), ListenAddress::Unix(own)) => Path::new(path) == own,
        (Target::Tcp(target), ListenAddress::Tcp(own)) => {
            let target =
                target.strip_prefix("localhost:").map_or_else(|| target.clone(), |port| format!("127.0.0.1:{port}"));
            let is_local = |ip: IpAddr| ip.is_loopback() || host.iter().any(|interface| interface.address == ip);
            target.parse::<SocketAddr>().is_ok_and(|target| {
                target.port() == own.port()
                    && (target.ip() == own.ip() || own.ip().is_unspecified() && is_local(target.ip()))
            })
        }
        (Target::Unix(_), ListenAddress::Tcp(_)) | (Target::Tcp(_), ListenAddress::Unix(_)) => false,
    }
}

#[cfg(test)]
mod tests {
    use crate::config::{Format, LoadedConfig, build_loaded_config, decode};

    const TEMPLATE: &str = r#"template { contents = "x" destination = "/x/out" }"#;

    fn load(hcl: &str) -> Result<LoadedConfig, String> {
        let text = format!(r#"data_dir = "/x" bind_addr = "127.0.0.1" {hcl}"#);
        let document = decode("case.hcl", &text, Format::Hcl).expect("known keys");
        build_loaded_config(&document, false, &[], Vec::new()).map_err(|error| error.to_string())
    }

    #[test]
    fn only_the_address_of_another_agent_is_used() {
        for (address, listeners, is_other) in [
            ("127.0.0.1:8500", "", false),
            ("http://localhost:8500/", "", false),
            ("127.0.0.2:8500", r#"client_addr = "0.0.0.0""#, false),
            ("unix:///x/api", r#"addresses { http = "unix:///x/api" }"#, false),
            ("127.0.0.1:8500", "ports { http = 8510 }", true),
            ("127.0.0.2:8500", "", true),
            ("10.0.0.9:8500", r#"client_addr = "0.0.0.0""#, true),
            ("consul.internal:8500", "", true),
        ] {
            let loaded = load(&format!(r#"{listeners} consul {{ address = "{address}" }} {TEMPLATE}"#)).unwrap();
            assert_eq!(loaded.templates.unwrap().consul.address.is_some(), is_other, "{address} {listeners}");
        }
    }

    #[test]
    fn the_block_of_another_agent_must_be_valid_and_may_have_a_token() {
        let with = |rest: &str| load(&format!(r#"acl {{ enabled = true }} consul {{ {rest} }} {TEMPLATE}"#)).err();
        assert_eq!(with(r#"address = "10.0.0.9:8500" token = "t""#), None);
        assert!(with(r#"address = "10.0.0.9:8500" namespace = "a""#).unwrap().contains("consul.namespace"));
        assert!(with(r#"address = "ftp://a""#).unwrap().contains("consul.address"));
    }

    #[test]
    fn the_block_of_this_agent_must_be_valid() {
        let error = load(&format!(r#"consul {{ namespace = "a" }} {TEMPLATE}"#)).err();
        assert!(error.unwrap().contains("consul.namespace"));
    }

    #[test]
    fn a_setting_without_effect_causes_a_warning() {
        let template = |rest: &str| format!(r#"template {{ contents = "x" {rest} }}"#);
        let beside_template = |block: &str| format!("{block} {TEMPLATE}");
        for (hcl, expected) in [
            (r#"exec { command = "app" }"#.to_owned(), "exec has no effect without a template"),
            (r#"consul { address = "10.0.0.9:8500" }"#.to_owned(), "consul has no effect without a template"),
            (beside_template(r#"consul { token = "t" }"#), "because the templates read from this agent"),
            (beside_template("consul { retry { attempts = 3 } }"), "consul.retry"),
            (beside_template(r#"consul { transport { dial_timeout = "1s" } }"#), "consul.transport has no effect"),
            (
                beside_template(r#"vault { address = "http://v" token = "t" grace = "5s" }"#),
                "vault.grace has no effect",
            ),
            (beside_template("deduplicate { enabled = true }"), "deduplicate has no effect"),
            (beside_template(r#"exec { command = "app" timeout = "5s" }"#), "exec.timeout has no effect"),
            (template("error_fatal = true"), "template.error_fatal has no effect"),
            (template(r#"exec { command = "a" splay = "5s" }"#), "template.exec.splay has no effect"),
        ] {
            let warnings = load(&hcl).unwrap().warnings;
            assert!(warnings.iter().any(|warning| warning.contains(expected)), "{hcl}: {warnings:?}");
        }
        assert_eq!(
            load(&beside_template(r#"consul { address = "localhost:8500" }"#)).unwrap().warnings,
            load("").unwrap().warnings
        );
    }

    #[test]
    fn disabled_retries_do_not_become_a_busy_loop() {
        let loaded = load(&format!(r#"consul {{ address = "10.0.0.9:8500" retry {{ enabled = false }} }} {TEMPLATE}"#));
        let delay = loaded.unwrap().templates.unwrap().consul.retry.delay_after_failures(100);
        assert!(delay.is_some_and(|delay| !delay.is_zero()), "{delay:?}");
    }
}
