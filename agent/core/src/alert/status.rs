//! The responses of `/v1/notify`, which `lictor notify`, the metrics and `lictor doctor` use.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::declarations::servers_by_notifier;
use super::queue::{OpenAlert, Queue};
use super::settings::NotifierDeclarations;
use crate::state::State;
use crate::state::tables::UnixMs;

/// The part of a notifier's status that only the leader has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The number of consecutive failed delivery attempts.
    pub failed_attempts: u32,
    /// The error of the last delivery attempt; empty if the attempt succeeded.
    pub last_error: String,
    /// The number of dropped messages that the replicated count does not include yet.
    pub unsaved_drops: u64,
}

/// The status of one notifier, as one server sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NotifierStatus {
    /// The name of the `notify` block.
    pub name: String,
    /// The plugin name; `None` if this server does not have the `notify` block.
    pub plugin: Option<String>,
    /// The servers that have the `notify` block.
    pub servers: Vec<String>,
    /// The number of queued messages.
    pub queued: u64,
    /// Whether the queue is full, so that new failure messages must wait.
    pub is_full: bool,
    /// When the oldest message was queued.
    pub oldest_queued_at_ms: Option<UnixMs>,
    /// The number of messages that were dropped because the queue was full or the receiver rejected them.
    pub dropped: u64,
    /// The number of consecutive failed delivery attempts.
    pub failed_attempts: u32,
    /// Why messages are not being delivered; empty if there is no known problem.
    pub last_error: String,
    /// The number of open alerts.
    pub open_alerts: usize,
    /// The open alerts that the caller may read. [`notifier_statuses`] leaves this list empty.
    pub alerts: Vec<OpenAlert>,
}

/// The result of sending a sample message with one notifier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct TestResult {
    /// The name of the `notify` block.
    pub name: String,
    /// The server that sent the sample.
    pub server: String,
    /// Why the sample was not delivered.
    pub error: Option<String>,
}

/// Returns the status of every notifier that is in `declared`, is declared on another server, or has replicated state.
pub fn notifier_statuses(
    state: &State,
    declared: &NotifierDeclarations,
    progress: impl Fn(&str) -> Progress,
) -> Vec<NotifierStatus> {
    let servers = servers_by_notifier(state);
    let names: BTreeSet<&str> =
        declared.keys().chain(servers.keys()).map(String::as_str).chain(Queue::notifier_names(state)).collect();
    let status = |name: &str| {
        let (queue, settings) = (Queue::new(state, name), declared.get(name));
        let Progress { failed_attempts, last_error, unsaved_drops } = progress(name);
        NotifierStatus {
            name: name.to_owned(),
            plugin: settings.map(|settings| settings.plugin.clone()),
            servers: servers.get(name).cloned().unwrap_or_default(),
            queued: queue.length(),
            is_full: settings.is_some_and(|settings| queue.length() >= settings.policy.queue_size),
            oldest_queued_at_ms: queue.oldest().map(|message| message.queued_at_ms),
            dropped: queue.dropped_failure_count() + unsaved_drops,
            failed_attempts,
            last_error,
            open_alerts: queue.alert_count(),
            alerts: Vec::new(),
        }
    };
    names.into_iter().map(status).collect()
}
