//! The validated settings of a `notify` block. This module also redacts the secrets in those settings from error
//! messages.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use agent_compat::sort::CompactSort;
use agent_compat::url::UrlParts;
use agent_core::filter::{Filter, FilterError, RecordKind};
use agent_core::state::tables::Check;
use agent_node_rules::plugin::tls::PluginTls;
use agent_node_rules::secret::HIDDEN;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// A config value with at least this many bytes is assumed to be a secret, and is redacted from error messages.
///
/// Redacting a short value, such as `on`, would also blank out parts of ordinary words. A shorter value is therefore
/// redacted only if its key suggests a credential, such as `password`.
const SECRET_VALUE_BYTES_MIN: usize = 6;

/// The notifiers of one server, by name.
pub type NotifierDeclarations = BTreeMap<String, NotifierSettings>;

/// One `notify` block.
#[derive(Clone, Debug, PartialEq)]
pub struct NotifierSettings {
    /// The name of the plugin that delivers the messages.
    pub plugin: String,
    /// The plugin's config.
    pub config: SensitivePluginConfig,
    /// The TLS settings of the plugin's connections; `None` for the defaults.
    pub tls: Option<Arc<PluginTls>>,
    /// What the notifier watches: health checks, sites or rollouts.
    pub sources: AlertSources,
    /// The filter that selects the checks.
    pub filter: CheckFilter,
    /// The delays and the queue size.
    pub policy: AlertPolicy,
}

impl NotifierSettings {
    /// Returns the filter for the checks that the notifier watches. The filter selects no checks if the `checks` source
    /// is disabled.
    pub(super) fn effective_filter(&self) -> CheckFilter {
        if self.sources.checks { self.filter.clone() } else { CheckFilter(None) }
    }
}

/// The part of a `notify` block that decides which messages are queued. It has no secrets, and is replicated.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NotifierRules {
    plugin: String,
    sources: AlertSources,
    filter: String,
    policy: AlertPolicy,
}

impl From<&NotifierSettings> for NotifierRules {
    fn from(settings: &NotifierSettings) -> NotifierRules {
        let filter = settings.filter.0.as_ref().map(|(text, _)| text.clone()).unwrap_or_default();
        NotifierRules { plugin: settings.plugin.clone(), sources: settings.sources, filter, policy: settings.policy }
    }
}

impl NotifierRules {
    /// Returns settings that can queue messages, but not deliver them. `None` if this version rejects the filter.
    pub(super) fn into_settings(self) -> Option<NotifierSettings> {
        let NotifierRules { plugin, sources, filter, policy } = self;
        let filter = CheckFilter::compile(&filter).ok()?;
        let config = SensitivePluginConfig::default();
        Some(NotifierSettings { plugin, config, tls: None, sources, filter, policy })
    }
}

/// The kinds of problems for which a notifier raises alerts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct AlertSources {
    /// Whether to watch the health checks of this datacenter.
    pub checks: bool,
    /// Whether to watch for sites that are not connected to this hub.
    pub offline_sites: bool,
    /// Whether to watch for sites that report problems.
    pub unhealthy_sites: bool,
    /// Whether to watch for checks at sites that are in the warning state.
    pub site_warnings: bool,
    /// Whether to watch for sites at which all nodes of one kind have left.
    pub missing_nodes: bool,
    /// Whether to watch for rollouts that fail.
    pub rollouts: bool,
    /// Whether to watch the findings of this datacenter's agents.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub findings: bool,
    /// Whether to watch the findings that sites report.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub site_findings: bool,
    /// The monthly traffic budget of each site. A site that exceeds it raises an alert. `None` if the notifier does not
    /// watch traffic.
    pub traffic_budget_bytes: Option<u64>,
}

impl Default for AlertSources {
    fn default() -> AlertSources {
        AlertSources {
            checks: true,
            offline_sites: false,
            unhealthy_sites: false,
            site_warnings: false,
            missing_nodes: false,
            rollouts: false,
            findings: false,
            site_findings: false,
            traffic_budget_bytes: None,
        }
    }
}

/// The valid entries of the `sources` setting.
const SOURCE_NAMES: [&str; 9] = [
    "checks",
    "offline-sites",
    "unhealthy-sites",
    "rollouts",
    "site-traffic",
    "site-warnings",
    "missing-nodes",
    "findings",
    "site-findings",
];

/// Why the `sources` setting is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AlertSourcesError {
    /// The `sources` list is empty or contains an unknown name.
    #[error("sources must list one or more of {}", SOURCE_NAMES.join(", "))]
    EmptyOrUnknown,
    /// The `site-traffic` source is listed without `traffic_budget_mb`, or `traffic_budget_mb` is set without that
    /// source.
    #[error("the source \"site-traffic\" and traffic_budget_mb need each other: set both or neither")]
    TrafficBudget,
}

impl AlertSources {
    /// Reads the `sources` and `traffic_budget_mb` settings.
    ///
    /// # Errors
    /// The list is empty, has an unknown name, or is inconsistent with `traffic_budget_mb`. See
    /// [`AlertSourcesError`].
    pub fn parse(names: &[String], traffic_budget_mb: Option<u64>) -> Result<AlertSources, AlertSourcesError> {
        if names.is_empty() || names.iter().any(|name| !SOURCE_NAMES.contains(&name.as_str())) {
            return Err(AlertSourcesError::EmptyOrUnknown);
        }
        let [
            checks,
            offline_sites,
            unhealthy_sites,
            rollouts,
            site_traffic,
            site_warnings,
            missing_nodes,
            findings,
            site_findings,
        ] = SOURCE_NAMES.map(|known| names.iter().any(|name| name == known));
        if site_traffic != traffic_budget_mb.is_some() {
            return Err(AlertSourcesError::TrafficBudget);
        }
        let traffic_budget_bytes = traffic_budget_mb.map(|megabytes| megabytes.saturating_mul(1_000_000));
        Ok(AlertSources {
            checks,
            offline_sites,
            unhealthy_sites,
            site_warnings,
            missing_nodes,
            rollouts,
            findings,
            site_findings,
            traffic_budget_bytes,
        })
    }

    /// Whether the notifier needs the state of the sites.
    pub fn watches_sites(self) -> bool {
        self.offline_sites
            || self.unhealthy_sites
            || self.site_warnings
            || self.missing_nodes
            || self.site_findings
            || self.rollouts
            || self.traffic_budget_bytes.is_some()
    }
}

/// The settings that decide when messages are queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct AlertPolicy {
    /// How long a failure must last before it is reported (`for`).
    pub delay: Duration,
    /// How long a recovery or a drop in severity must last before it is reported. This delay suppresses messages about
    /// flapping.
    pub flap_window: Duration,
    /// The capacity of the queue, in messages. A full queue still accepts recovery messages, but no other messages.
    pub queue_size: u64,
    /// How long a site must be disconnected before it counts as failing. This delay gives all sites time to reconnect
    /// after a hub server has restarted.
    pub offline_after: Duration,
}

impl Default for AlertPolicy {
    fn default() -> AlertPolicy {
        AlertPolicy {
            delay: Duration::from_secs(30),
            flap_window: Duration::from_secs(120),
            queue_size: 1000,
            offline_after: Duration::from_secs(120),
        }
    }
}

/// A compiled filter for health checks. Filters with the same text are equal.
#[derive(Clone, Debug)]
pub struct CheckFilter(Option<(String, Filter)>);

impl CheckFilter {
    /// Compiles a filter. An empty filter selects every check.
    ///
    /// # Errors
    /// The expression is invalid.
    pub fn compile(text: &str) -> Result<CheckFilter, FilterError> {
        Ok(CheckFilter(Some((text.to_owned(), Filter::compile(RecordKind::Checks, text)?))))
    }

    /// Whether the filter selects `check`.
    pub fn matches(&self, check: &Check) -> bool {
        self.0.as_ref().is_some_and(|(_, filter)| filter.matches(check))
    }
}

impl PartialEq for CheckFilter {
    fn eq(&self, other: &CheckFilter) -> bool {
        self.0.as_ref().map(|(text, _)| text) == other.0.as_ref().map(|(text, _)| text)
    }
}

/// A plugin config that may contain secrets. `Debug` does not show it.
#[derive(Clone, Default, PartialEq)]
pub struct SensitivePluginConfig(Map<String, Value>);

impl fmt::Debug for SensitivePluginConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HIDDEN)
    }
}

impl SensitivePluginConfig {
    /// Wraps the fields of a config.
    pub fn new(fields: Map<String, Value>) -> SensitivePluginConfig {
        SensitivePluginConfig(fields)
    }

    /// The config as JSON, for the plugin.
    pub fn to_unredacted_json(&self) -> String {
        Value::Object(self.0.clone()).to_string()
    }

    /// Returns a plugin's error as one line that is safe to show. Removes config values and the values of the plugin's
    /// environment variables, and reduces each URL to its scheme and host.
    pub fn redact(&self, error: &str, environment: &[(String, String)]) -> String {
        let mut secrets = Vec::new();
        self.0.iter().for_each(|(key, value)| collect_secrets_from_json(key, value, &mut secrets));
        environment.iter().for_each(|(name, value)| collect_secrets(name, value, &mut secrets));
        // Replace the longest secrets first, because a secret may contain a shorter secret.
        secrets.compact_sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        let error = secrets.iter().fold(error.to_owned(), |error, secret| error.replace(secret, HIDDEN));
        let words: Vec<String> = error.split_whitespace().map(without_url_secrets).collect();
        super::truncate_with_marker(&words.join(" ").replace(char::is_control, " "), 1024)
    }
}

fn collect_secrets_from_json<'a>(key: &str, value: &'a Value, secrets: &mut Vec<&'a str>) {
    match value {
        // Addresses, formats and names of environment variables are not treated as secrets, because an operator needs
        // them to understand an error.
        Value::String(_) if matches!(key, "address" | "format") || key.ends_with("_env") => {}
        Value::String(text) => collect_secrets(key, text, secrets),
        Value::Array(items) => items.iter().for_each(|item| collect_secrets_from_json(key, item, secrets)),
        Value::Object(fields) => fields.iter().for_each(|(key, value)| collect_secrets_from_json(key, value, secrets)),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

fn collect_secrets<'a>(key: &str, text: &'a str, secrets: &mut Vec<&'a str>) {
    if let Some((_, rest)) = text.split_once("://") {
        // Treat each sufficiently long part of the URL's credentials and path as a secret, because a receiver may quote
        // any part in its response.
        let (authority, path) = split_authority(rest);
        let credentials = authority.rsplit_once('@').map_or("", |(credentials, _)| credentials);
        let parts = credentials.split(':').chain(path.split(['/', '?', '&', '=', '#'])).chain([path]);
        secrets.extend(parts.filter(|part| part.len() >= SECRET_VALUE_BYTES_MIN));
        return;
    }
    let key = key.to_ascii_lowercase();
    let is_credential = ["password", "token", "secret", "key"].iter().any(|word| key.contains(word));
    if text.len() >= SECRET_VALUE_BYTES_MIN || is_credential && !text.is_empty() {
        secrets.push(text);
    }
}

fn split_authority(url_without_scheme: &str) -> (&str, &str) {
    url_without_scheme.split_at(url_without_scheme.find(['/', '?', '#', '<']).unwrap_or(url_without_scheme.len()))
}

fn without_url_secrets(word: &str) -> String {
    let url @ UrlParts { scheme: Some(scheme), .. } = UrlParts::of(word) else { return word.to_owned() };
    let (host, path) = split_authority(&word[word.len() - url.target.len() - url.host().len()..]);
    let punctuation = &path[path.trim_end_matches([':', ',', ';', '"']).len()..];
    match path.is_empty() {
        true => format!("{scheme}://{host}"),
        false => format!("{scheme}://{host}/{HIDDEN}{punctuation}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn redaction_removes_secrets_from_an_error_and_keeps_the_rest_of_the_text() {
        let config = json!({
            "url": "https://user:hunter22@hooks.example.com/services/T01/XXSECRETXX?sig=abcdefgh",
            "password": "pw1",
            "token_env": "NTFY_TOKEN",
            "address": "10.0.0.1:1883",
            "headers": [{"x-auth": "long-value"}],
        });
        let config = SensitivePluginConfig::new(config.as_object().unwrap().clone());
        let environment = [("NTFY_TOKEN".to_owned(), "tk_123".to_owned())];
        for (error, expected) in [
            (
                "could not request https://user:hunter22@hooks.example.com/services/T01/XXSECRETXX?sig=abcdefgh: refused",
                "could not request https://hooks.example.com/<hidden>: refused",
            ),
            ("denied https://other.example.com:443/a/b, which", "denied https://other.example.com:443/<hidden>, which"),
            ("http://example.com: timed out", "http://example.com: timed out"),
            ("404: no hook XXSECRETXX", "404: no hook <hidden>"),
            ("bad pw1, tk_123 or long-value", "bad <hidden>, <hidden> or <hidden>"),
            ("NTFY_TOKEN is not set for 10.0.0.1:1883", "NTFY_TOKEN is not set for 10.0.0.1:1883"),
            ("two\nlines\x1b[2J", "two lines [2J"),
        ] {
            assert_eq!(config.redact(error, &environment), expected);
        }
        assert_eq!(format!("{config:?}"), "<hidden>");
    }
}
