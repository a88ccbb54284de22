//! Lets a site's server report an invalid configuration to its hub, with its last valid connection settings.
//!
//! The invalid files may have been meant to forbid something. The stored settings therefore permit nothing, and no
//! agent runs with them.

use std::collections::BTreeMap;
use std::path::Path;

use agent_compat::goflag::ParsedFlags;
use agent_compat::hcl;
use agent_local::persist::adoption::own_directory;
use agent_monitor_rules::alert::settings::SensitivePluginConfig;
use agent_runtime::interfaces;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::raw::ConfigDocument;
use super::{LoadedConfig, build_loaded_config, files, schema};
use crate::repair::files::stored_connection_settings;

const KEYS: &str = "server node_name datacenter domain bind_addr advertise_addr serf_wan ports.serf_wan \
    serf_wan_allowed_cidrs retry_join_wan start_join_wan wan.keep_alive wan.proxy wan.no_proxy fleet.hub \
    ca_file ca_path cert_file key_file verify_incoming verify_outgoing verify_server_hostname tls_min_version \
    tls.defaults tls.internal_rpc";

/// The settings that `KEYS` names, directly or by their block.
fn keys() -> impl Iterator<Item = &'static str> {
    let is_listed = |path: &str| KEYS.split(' ').any(|listed| listed == path);
    schema::all()
        .map(|(path, _)| path)
        .filter(move |path| is_listed(path) || path.rsplit_once('.').is_some_and(|(block, _)| is_listed(block)))
}

/// The settings with which a server dials its hub. They may hold the password of a proxy.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct ConnectionSettings(BTreeMap<String, Value>);

impl std::fmt::Debug for ConnectionSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

impl ConnectionSettings {
    pub(super) fn of(document: &ConfigDocument) -> ConnectionSettings {
        ConnectionSettings(keys().filter_map(|key| Some((key.to_owned(), document.value(key)?.clone()))).collect())
    }
}

/// Loads the stored settings. Returns `None` unless the data directory is that of a site's server.
pub(crate) fn load(given: &ParsedFlags) -> Option<LoadedConfig> {
    let written = || readable_sources(given).iter().rev().find_map(|text| find_data_dir(text));
    let data_dir = given.last("data-dir").map(str::to_owned).or_else(written)?;
    load_from(&own_directory(data_dir.into()))
}

/// Like [`load`], for a known data directory.
pub(crate) fn load_from(data_dir: &Path) -> Option<LoadedConfig> {
    let ConnectionSettings(mut stored) = stored_connection_settings(data_dir)?;
    let mut document = ConfigDocument::default();
    document.set("data_dir", data_dir.to_str()?.into());
    for key in keys() {
        stored.remove(key).into_iter().for_each(|value| document.set(key, value));
    }
    build_loaded_config(&document, false, &interfaces::all(), Vec::new()).ok()
}

/// Returns a configuration error as one line without the configured values, which may be secrets.
pub(crate) fn redact(given: &ParsedFlags, error: &str) -> String {
    redact_values(&readable_sources(given).join("\n"), error)
}

fn redact_values(sources: &str, error: &str) -> String {
    let mut values = Vec::new();
    for line in sources.lines() {
        let parts = Vec::from_iter(line.split('"'));
        let is_key = |position: usize| parts.get(position + 1).is_some_and(|next| next.trim_start().starts_with(':'));
        values
            .extend((1..parts.len()).step_by(2).filter(|position| !is_key(*position)).map(|position| parts[position]));
        values.extend(line.split('=').skip(1).filter_map(|rest| rest.split_whitespace().next()));
    }
    // The error must still name its file.
    values.retain(|value| !(value.starts_with('/') && Path::new(value).is_dir()));
    let named = Vec::from_iter(values.into_iter().map(|value| (String::new(), value.to_owned())));
    SensitivePluginConfig::default().redact(error, &named)
}

fn readable_sources(given: &ParsedFlags) -> Vec<String> {
    let paths = given.all("config-file").iter().chain(given.all("config-dir"));
    paths.flat_map(|path| files::readable_texts(path.as_ref())).chain(given.all("hcl").iter().cloned()).collect()
}

/// Finds `data_dir` in a source, even if another line has a syntax error.
fn find_data_dir(text: &str) -> Option<String> {
    let of = |text: &str| Some(hcl::parse(text).ok()?.get("data_dir")?.as_str()?.to_owned());
    let of_line = |line: &str| of(line).or_else(|| of(&format!("{{{}}}", line.trim_end().trim_end_matches(','))));
    if hcl::parse(text).is_ok() { of(text) } else { text.lines().find_map(of_line) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_data_directory_is_found_despite_a_syntax_error() {
        for text in ["# data_dir = \"/old\"\ndata_dir = \"/x\"\nacl {", "{\r\n \"data_dir\": \"/x\",\r\n \"acl\" }"] {
            assert_eq!(find_data_dir(text).as_deref(), Some("/x"), "{text}");
        }
    }

    #[test]
    fn an_error_keeps_its_keys_and_loses_its_values() {
        let sources = "encrypt = unquoted\n\"log_levle\": \"two words\"\ntoken = \"unfinished";
        let shown = redact_values(sources, "encrypt log_levle: unquoted, two words,\nunfinished");
        assert!(shown.starts_with("encrypt log_levle: ") && !shown.contains("un") && !shown.contains("two"), "{shown}");
    }
}
