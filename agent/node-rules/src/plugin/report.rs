//! The plugin status that agents report to the leader, for `plugin show`.
//!
//! Reports are held in the leader's memory, so they cause no Raft writes. An agent sends its report whenever the report
//! changes. The agent then keeps a blocking query open, which returns when a different server becomes the leader. While
//! that query is open, the report does not expire. If an agent restarts without plugins, it sends nothing, so its old
//! report expires.

use std::collections::BTreeMap;

use agent_core::digest::Digest;
use agent_core::state::plugin::{InvalidPluginName, PLUGINS_MAX, check_name};
use agent_core::state::tables::UnixMs;
use serde::{Deserialize, Serialize};

/// The maximum length of each string in a report, in bytes.
const TEXT_BYTES_MAX: usize = 400;

/// How long a report stays current after its agent's last request.
const REPORT_TTL_MS: u64 = 20_000;

/// The status of one plugin on one agent. Fields that do not apply are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PluginStatus {
    /// The digest of the active version.
    pub digest: String,
    /// The version that the active plugin declares.
    pub version: String,
    /// The source of the active version: `published`, `path` or `bundled`.
    pub source: String,
    /// The form of the running code: `component`, `precompiled`, or a variant such as `aarch64/48.1`.
    pub code: String,
    /// The digest of the version that is being loaded or tested.
    pub candidate: String,
    /// The digest of the rejected version.
    pub rejected: String,
    /// Why the version in `rejected` was rejected.
    pub reason: String,
    /// Why the agent cannot get the selected version.
    pub error: String,
    /// Names a check that failed with the previous version, and passes with the active one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub warning: String,
    /// Whether the `plugin` block selects the version, so that a push does not change it.
    #[serde(rename = "Pinned", skip_serializing_if = "agent_core::trailer::is_default")]
    pub is_pinned: bool,
}

impl PluginStatus {
    /// Shortens each string field and replaces its control characters, so that the field prints as one line.
    #[must_use]
    pub fn sanitized(mut self) -> PluginStatus {
        let PluginStatus { digest, version, source, code, candidate, rejected, reason, error, warning, is_pinned: _ } =
            &mut self;
        for text in [digest, version, source, code, candidate, rejected, reason, error, warning] {
            *text = text[..text.floor_char_boundary(TEXT_BYTES_MAX)].replace(char::is_control, " ");
        }
        self
    }
}

/// The status of all plugins of one agent, by plugin name.
pub type Report = BTreeMap<String, PluginStatus>;

/// The state of a plugin on a node. The states that need attention sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NodePluginState {
    /// The plugin is not running, because of an error or because the selected version was rejected.
    Failed,
    /// The selected version was rejected, and an earlier version is active.
    Rejected,
    /// The agent cannot get the selected version, and an earlier version is active.
    UpdateFailed,
    /// A version is being loaded or tested.
    Updating,
    /// Gossip has marked the node as failed.
    Unreachable,
    /// The selected version is active.
    Active,
    /// The agent has not reported the plugin.
    NotReported,
}

impl NodePluginState {
    /// Returns the state's name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            NodePluginState::Failed => "failed",
            NodePluginState::Rejected => "rejected",
            NodePluginState::UpdateFailed => "update-failed",
            NodePluginState::Updating => "updating",
            NodePluginState::Unreachable => "unreachable",
            NodePluginState::Active => "active",
            NodePluginState::NotReported => "not-reported",
        }
    }

    fn from_status(status: &PluginStatus) -> NodePluginState {
        let has_problem = !status.rejected.is_empty() || !status.error.is_empty();
        match status {
            _ if !status.candidate.is_empty() => NodePluginState::Updating,
            _ if status.digest.is_empty() && has_problem => NodePluginState::Failed,
            _ if status.digest.is_empty() => NodePluginState::Updating,
            _ if !status.rejected.is_empty() => NodePluginState::Rejected,
            _ if has_problem => NodePluginState::UpdateFailed,
            _ => NodePluginState::Active,
        }
    }
}

/// A member of the datacenter, according to gossip.
#[derive(Clone, Copy, Debug)]
pub struct GossipMember<'a> {
    /// The node name.
    pub name: &'a str,
    /// Whether the node responds to gossip.
    pub is_alive: bool,
}

#[derive(Debug, Default)]
struct ReceivedReport {
    report: Report,
    index: u64,
    /// How many blocking queries the reporting agent has open at the leader. An open query shows that the agent is
    /// still running, so the report does not expire while this is above zero.
    queries: u32,
    last_request_ms: UnixMs,
}

/// The reports that the leader has received, by node name.
#[derive(Debug, Default)]
pub struct Reports(BTreeMap<String, ReceivedReport>);

/// Why a node's report was not stored.
#[derive(Debug, thiserror::Error)]
pub enum ReportError {
    /// The report lists too many plugins.
    #[error("a report can list at most {PLUGINS_MAX} plugins")]
    TooManyPlugins,
    /// A plugin name is invalid.
    #[error(transparent)]
    PluginName(#[from] InvalidPluginName),
    /// The report cannot be encoded.
    #[error(transparent)]
    Encoding(#[from] serde_json::Error),
}

impl Reports {
    /// Stores a node's report, and returns a nonzero hash of its content. The hash takes the place of a Raft index: the
    /// agent passes it as the index of its next blocking query.
    ///
    /// # Errors
    /// The report has too many plugins or an invalid plugin name.
    pub fn store(&mut self, node: &str, report: Report, now_ms: UnixMs) -> Result<u64, ReportError> {
        if report.len() > PLUGINS_MAX {
            return Err(ReportError::TooManyPlugins);
        }
        report.keys().try_for_each(|name| check_name(name))?;
        let report: Report = report.into_iter().map(|(name, status)| (name, status.sanitized())).collect();
        let digest = Digest::of(&serde_json::to_vec(&report)?);
        let index = digest.as_bytes()[..6].iter().fold(1, |index, byte| index << 8 | u64::from(*byte));
        let entry = self.0.entry(node.to_owned()).or_default();
        *entry = ReceivedReport { report, index, queries: entry.queries, last_request_ms: now_ms };
        Ok(index)
    }

    /// Returns the index of a node's report, or zero if the node has no report.
    pub fn report_query_index(&self, node: &str) -> u64 {
        self.0.get(node).map_or(0, |entry| entry.index)
    }

    /// Suspends the expiry of a node's report. Call this when the node opens a blocking query.
    pub fn suspend_expiry(&mut self, node: &str) {
        if let Some(entry) = self.0.get_mut(node) {
            entry.queries += 1;
        }
    }

    /// Records that one of a node's blocking queries has ended. If no other query is open, the node's report expires
    /// after `REPORT_TTL_MS` without a request.
    pub fn resume_expiry(&mut self, node: &str, now_ms: UnixMs) {
        if let Some(entry) = self.0.get_mut(node) {
            (entry.queries, entry.last_request_ms) = (entry.queries.saturating_sub(1), now_ms);
        }
    }

    /// Evicts the reports of former members once there are more reports than members.
    pub fn evict_former_members<'a>(&mut self, members: impl ExactSizeIterator<Item = &'a str>) {
        if self.0.len() > members.len() {
            self.0 = members.filter_map(|name| self.0.remove_entry(name)).collect();
        }
    }

    /// Returns the state of a plugin on a node, and the status that the node reported. For an unreachable node, the
    /// status comes from its last report, if any.
    pub fn plugin_status(
        &self,
        node: GossipMember<'_>,
        plugin: &str,
        now_ms: UnixMs,
    ) -> (NodePluginState, Option<&PluginStatus>) {
        let entry = self.0.get(node.name);
        let status = entry.and_then(|entry| entry.report.get(plugin));
        let is_current = entry.is_some_and(|entry| entry.queries > 0 || now_ms < entry.last_request_ms + REPORT_TTL_MS);
        match status {
            _ if !node.is_alive => (NodePluginState::Unreachable, status),
            Some(status) if is_current => (NodePluginState::from_status(status), Some(status)),
            _ => (NodePluginState::NotReported, None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: GossipMember = GossipMember { name: "n1", is_alive: true };

    fn report(digest: &str, rejected: &str, error: &str) -> Report {
        let digest = digest.to_owned();
        let rejected = rejected.to_owned();
        let error = error.to_owned();
        Report::from([("ping".to_owned(), PluginStatus { digest, rejected, error, ..PluginStatus::default() })])
    }

    #[test]
    fn the_leader_derives_each_nodes_plugin_state_from_reports_and_gossip() {
        for (report, node, expected) in [
            (report("a", "", ""), NODE, NodePluginState::Active),
            (report("a", "b", ""), NODE, NodePluginState::Rejected),
            (report("a", "", "denied"), NODE, NodePluginState::UpdateFailed),
            (report("", "b", ""), NODE, NodePluginState::Failed),
            (report("", "", ""), NODE, NodePluginState::Updating),
            (report("a", "", ""), GossipMember { is_alive: false, ..NODE }, NodePluginState::Unreachable),
            (Report::new(), NODE, NodePluginState::NotReported),
        ] {
            let mut reports = Reports::default();
            reports.store("n1", report, 0).unwrap();
            assert_eq!(reports.plugin_status(node, "ping", 0).0, expected);
            assert_eq!(serde_json::to_value(expected).unwrap(), expected.as_str());
        }
    }

    #[test]
    fn an_open_blocking_query_keeps_an_agents_plugin_report_from_expiring() {
        let mut reports = Reports::default();
        reports.store("n1", report("a", "", ""), 0).unwrap();
        reports.suspend_expiry("n1");
        assert_eq!(reports.plugin_status(NODE, "ping", 600_000).0, NodePluginState::Active);
        reports.resume_expiry("n1", 600_000);
        assert_eq!(reports.plugin_status(NODE, "ping", 600_001).0, NodePluginState::Active);
        assert_eq!(reports.plugin_status(NODE, "ping", 600_000 + REPORT_TTL_MS), (NodePluginState::NotReported, None));
        assert!(reports.plugin_status(GossipMember { is_alive: false, ..NODE }, "ping", 900_000).1.is_some());
    }

    #[test]
    fn reports_are_limited_in_size_and_stripped_of_control_characters() {
        let mut reports = Reports::default();
        reports.store("n1", report("a", "", &format!("x\u{1b}\n{}", "é".repeat(1000))), 0).unwrap();
        let error = &reports.plugin_status(NODE, "ping", 0).1.unwrap().error;
        assert!(error.starts_with("x  é") && error.len() <= TEXT_BYTES_MAX, "{error}");
        let many = (0..=PLUGINS_MAX).map(|number| (format!("p{number}"), PluginStatus::default()));
        assert!(reports.store("n1", many.collect(), 0).is_err());
        reports.store("n2", Report::new(), 0).unwrap();
        reports.evict_former_members(["n2"].into_iter());
        assert!(reports.report_query_index("n1") == 0 && reports.report_query_index("n2") != 0);
    }
}
