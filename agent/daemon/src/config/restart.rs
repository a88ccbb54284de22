//! Finds the changed settings that a reload cannot apply, and decides which of them make the reload fail.
//!
//! The rows of `settings.txt` say which settings require a restart. Each of those counts as a restriction unless
//! `HARMLESS_PREFIXES` lists it, so a new setting is safe without an entry here. `agent/reload.rs` reports the result.

use std::collections::BTreeMap;
use std::fmt;

use agent_core::ca::pinned::PinnedCa;
use agent_gossip::Key;
use agent_runtime::interfaces::Interface;
use agent_tls::Protocols;
use serde_json::Value;

use super::raw::ConfigDocument;
use super::{Config, SETTING_DESCRIPTIONS, build};

/// The settings that decide neither who has access, nor what is permitted, protected or audited.
const HARMLESS_PREFIXES: &str = "node_name node_id datacenter data_dir pid_file profile auto_reload_config \
    advertise_addr tagged_addresses translate_wan_addrs ports.sidecar_ bootstrap performance. autopilot. backup. \
    start_join retry_join retry_interval retry_max rejoin_after_leave leave_on_terminate skip_leave_on_interrupt \
    reconnect_timeout advertise_reconnect_timeout gossip_lan. wan.keep_alive wan.addresses remote_write. \
    check_output_max_size check_update_interval containers.address containers.internal containers.tags plugin_dir \
    plugin_memory_max connect.ca_config default_query_time max_query_time session_ttl_min ui_config.content_path \
    ui_content_path limits.memory log_ enable_syslog syslog_facility telemetry.metrics_prefix \
    telemetry.disable_hostname telemetry.stats telemetry.dogstatsd_";

/// The settings that only initialize replicated state, with the command that changes that state.
const INITIAL_VALUE_COMMANDS: [(&str, &str); 3] = [
    ("autopilot.", "operator autopilot set-config"),
    ("connect.ca_config", "connect ca set-config"),
    ("config_entries.", "config write"),
];

/// The gossip key is compared with the keyring instead. See [`GossipKeyChange`].
const GOSSIP_KEY: &str = "encrypt";

type WrittenValues = BTreeMap<&'static str, Value>;

/// The settings that an agent reads only when it starts.
#[derive(Clone, PartialEq)]
pub struct StartupSettings {
    /// The values as they are written, with the content of secrets.
    values: WrittenValues,
    is_dev: bool,
    /// The content of `wan.next_ca_file`.
    next_ca: Option<PinnedCa>,
    /// The TLS versions and cipher suites of encrypted DNS, if it is enabled. Those of the other ports are reloadable.
    dns_protocols: Option<Protocols>,
}

impl fmt::Debug for StartupSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.values.keys()).finish()
    }
}

/// The names of the changed settings that take effect only after a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PendingChanges {
    /// The settings that control access, whether the change tightens or relaxes them. They make a reload fail.
    pub restrictions: Vec<&'static str>,
    /// The other settings. Each gets a warning.
    pub others: Vec<&'static str>,
}

impl StartupSettings {
    pub(super) fn of(document: &ConfigDocument, config: &Config) -> StartupSettings {
        let keys = keys_that_need_restart().filter(|key| *key != GOSSIP_KEY);
        StartupSettings {
            values: keys.filter_map(|key| Some((key, document.value(key)?.clone()))).collect(),
            is_dev: config.dev,
            next_ca: config.wan.fleet.next_ca.clone(),
            dns_protocols: (!config.network.encrypted_dns.is_empty()).then(|| config.https_tls.protocols.clone()),
        }
    }

    /// Compares the settings of a running agent with `new`. Reads the files that changed settings name, so it blocks.
    pub(crate) fn changes_to(&self, new: &StartupSettings, host: &[Interface]) -> PendingChanges {
        let changed = keys_that_need_restart().filter(|key| self.values.get(key) != new.values.get(key));
        let (mut others, mut restrictions): (Vec<_>, Vec<_>) = changed.partition(|key| is_harmless(key));
        for keys in [&mut others, &mut restrictions] {
            if !keys.is_empty() && self.is_equivalent_in(keys, new, host) {
                keys.clear();
            }
        }
        if self.next_ca != new.next_ca && !restrictions.contains(&"wan.next_ca_file") {
            restrictions.push("wan.next_ca_file");
        }
        if let (Some(running), Some(wanted)) = (&self.dns_protocols, &new.dns_protocols) {
            if running.tls13_only != wanted.tls13_only {
                restrictions.push("tls_min_version (for encrypted DNS)");
            }
            if running.cipher_suites != wanted.cipher_suites {
                restrictions.push("tls_cipher_suites (for encrypted DNS)");
            }
        }
        PendingChanges { restrictions, others }
    }

    /// Whether `new` only spells `keys` differently, as with an alias or a stated default.
    fn is_equivalent_in(&self, keys: &[&str], new: &StartupSettings, host: &[Interface]) -> bool {
        let kept = new.values.iter().filter(|(key, _)| !keys.contains(key));
        let restored = self.values.iter().filter(|(key, _)| keys.contains(key));
        let reverted = build_from(kept.chain(restored), new.is_dev, host);
        reverted.is_some() && reverted == build_from(new.values.iter(), new.is_dev, host)
    }
}

impl PendingChanges {
    /// The error of a reload that has left restrictions unapplied, if there are any.
    pub(crate) fn error(&self) -> Option<String> {
        let names = Vec::from_iter(self.restrictions.iter().map(|key| describe(key))).join(", ");
        (!names.is_empty())
            .then(|| format!("the changes to {names} are not in effect: restart the agent to apply them"))
    }

    /// The warnings about the other settings.
    pub(crate) fn warnings(&self) -> impl Iterator<Item = String> {
        self.others.iter().map(|key| format!("changes to {} take effect only after a restart", describe(key)))
    }
}

/// What the value of `encrypt` requires of a running agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GossipKeyChange {
    /// Nothing: the key is unchanged, removed or installed.
    None,
    /// A restart would install the key.
    NeedsRestart,
    /// A restart would ignore the key, because the stored keyring takes precedence.
    NeedsKeyringCommand,
}

impl GossipKeyChange {
    /// `accepted` is the last value of `encrypt` that required nothing, and `installed` is the agent's keyring.
    pub(crate) fn of(accepted: Option<&Key>, installed: &[Key], new: &Config) -> GossipKeyChange {
        let is_stored = !installed.is_empty() && new.gossip.keyring_file && new.data_dir.is_some();
        match new.gossip.key.as_ref().filter(|key| accepted != Some(key) && !installed.contains(key)) {
            None => GossipKeyChange::None,
            Some(_) if is_stored => GossipKeyChange::NeedsKeyringCommand,
            Some(_) => GossipKeyChange::NeedsRestart,
        }
    }
}

/// A test verifies this column against the settings that a reload applies.
fn keys_that_need_restart() -> impl Iterator<Item = &'static str> {
    let names_of = |row: &'static str| {
        let mut cells = row.split('|').map(str::trim);
        let names = cells.next()?;
        (cells.nth(1)? == "no").then_some(names)
    };
    SETTING_DESCRIPTIONS.lines().filter_map(names_of).flat_map(str::split_whitespace)
}

fn is_harmless(key: &str) -> bool {
    HARMLESS_PREFIXES.split(' ').any(|prefix| key.starts_with(prefix))
}

fn describe(key: &str) -> String {
    match INITIAL_VALUE_COMMANDS.iter().find(|(prefix, _)| key.starts_with(prefix)) {
        Some((_, command)) => format!("{key} (use `lictor {command}` on a running cluster)"),
        None => key.to_owned(),
    }
}

fn build_from<'a>(
    values: impl Iterator<Item = (&'a &'static str, &'a Value)>,
    is_dev: bool,
    host: &[Interface],
) -> Option<Config> {
    let mut document = ConfigDocument::default();
    values.for_each(|(key, value)| document.set(key, value.clone()));
    build::build_config(&document, is_dev, host, &mut Vec::new()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Format, LoadedConfig, build_loaded_config, decode};

    fn load(text: &str) -> LoadedConfig {
        let text = format!("data_dir = \"/x\" bind_addr = \"127.0.0.1\" {text}");
        build_loaded_config(&decode("test", &text, Format::Hcl).unwrap(), false, &[], Vec::new()).unwrap()
    }

    #[test]
    fn a_change_is_named_by_its_setting_unless_it_has_no_effect() {
        let dns = "ports { dns_tls = 853 }";
        for (old, new, restrictions, others) in [
            ("", r#"log_level = "warn" tls_min_version = "TLSv1_3""#, "", ""),
            ("", r#"acl { enabled = true default_policy = "deny" }"#, "acl.enabled acl.default_policy", ""),
            ("enable_script_checks = true", "log_json = true", "enable_script_checks", "log_json"),
            ("", r#"retry_join = ["a"] acl { enabled = false }"#, "", "retry_join"),
            ("ui = true", "ui_config { enabled = true }", "", ""),
            ("ports { serf_wan = 8302 }", "", "ports.serf_wan", ""),
            (dns, &format!("{dns} tls_min_version = \"TLSv1_3\""), "tls_min_version (for encrypted DNS)", ""),
        ] {
            let changes = load(old).startup.changes_to(&load(new).startup, &[]);
            assert_eq!([changes.restrictions.join(" "), changes.others.join(" ")], [restrictions, others], "{new}");
        }
    }

    #[test]
    fn the_settings_that_control_access_are_restrictions() {
        let names = "acl. acl_ audit. plugin_trust plugin_compile enable_script_checks enable_local_script_checks \
            http_config. bind_addr client_addr addresses. ports.http serf_ encrypt unix_sockets. \
            default_intention_policy fleet. wan.hub_policy limits.r auto_encrypt. peering. connect.enabled \
            connect.gateway";
        for prefix in names.split(' ') {
            let keys = Vec::from_iter(keys_that_need_restart().filter(|key| key.starts_with(prefix)));
            assert!(!keys.is_empty() && !keys.iter().any(|key| is_harmless(key)), "{prefix}: {keys:?}");
        }
        for prefix in HARMLESS_PREFIXES.split(' ') {
            assert!(keys_that_need_restart().any(|key| key.starts_with(prefix)), "{prefix}");
        }
    }

    #[test]
    fn a_new_gossip_key_needs_a_restart_only_if_no_stored_keyring_overrides_it() {
        let [old, new] = [1, 2].map(|byte| Key::new(&[byte; 32]).unwrap());
        let mut config = load("").config;
        config.gossip.key = Some(new.clone());
        let only_old = std::slice::from_ref(&old);
        assert_eq!(GossipKeyChange::of(None, &[], &config), GossipKeyChange::NeedsRestart);
        assert_eq!(GossipKeyChange::of(Some(&old), only_old, &config), GossipKeyChange::NeedsKeyringCommand);
        assert_eq!(GossipKeyChange::of(Some(&new), only_old, &config), GossipKeyChange::None);
        assert_eq!(GossipKeyChange::of(Some(&old), &[new], &config), GossipKeyChange::None);
        config.gossip.keyring_file = false;
        assert_eq!(GossipKeyChange::of(Some(&old), only_old, &config), GossipKeyChange::NeedsRestart);
    }
}
