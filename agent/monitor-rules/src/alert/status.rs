//! The responses of `/v1/notify`, which `lictor notify`, the metrics and `lictor doctor` use.

use std::collections::BTreeSet;

use agent_core::state::State;
use agent_core::state::tables::UnixMs;
use serde::{Deserialize, Serialize};

use super::declared_notifiers::{servers_declaring_each_notifier, with_notifiers_of_other_servers};
use super::queue::{OpenAlert, Queue};
use super::settings::NotifierDeclarations;

/// The part of a notifier's status that only the leader has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeliveryProgress {
    /// The number of consecutive failed delivery attempts.
    pub failed_attempts: u32,
    /// The error of the last delivery attempt; empty if the attempt succeeded.
    pub last_error: String,
    /// The number of recently dropped messages that have not been added to the count in the state store yet.
    pub unsaved_drops: u64,
}

/// The status of one notifier, as one server sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NotifierStatus {
    /// The name of the `notify` block.
    pub name: String,
    /// The plugin name; `None` if no server has the `notify` block, or if version 0.9 stored the records.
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
    /// The open alerts that the API client may read. [`notifier_statuses`] does not check permissions, so it leaves
    /// this list for its caller to fill.
    pub alerts: Vec<OpenAlert>,
}

/// The result of sending a sample message with one notifier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct TestMessageResult {
    /// The name of the `notify` block.
    pub name: String,
    /// The server that sent the test message.
    pub server: String,
    /// Why the test message was not delivered.
    pub error: Option<String>,
}

/// Returns the status of every known notifier. That includes the notifiers of this server (`declared`), those of the
/// other servers, and any others that still have a queue in the replicated state.
pub fn notifier_statuses(
    state: &State,
    declared: &NotifierDeclarations,
    progress: impl Fn(&str) -> DeliveryProgress,
) -> Vec<NotifierStatus> {
    let servers = servers_declaring_each_notifier(state);
    let declared = with_notifiers_of_other_servers(state, declared);
    let names: BTreeSet<&str> =
        declared.keys().chain(servers.keys()).map(String::as_str).chain(Queue::notifier_names(state)).collect();
    let status = |name: &str| {
        let queue = Queue::new(state, name);
        let settings = declared.get(name);
        let DeliveryProgress { failed_attempts, last_error, unsaved_drops } = progress(name);
        NotifierStatus {
            name: name.to_owned(),
            plugin: settings.map(|settings| settings.plugin.clone()),
            servers: servers.get(name).cloned().unwrap_or_default(),
            queued: queue.length(),
            is_full: settings.is_some_and(|settings| queue.length() >= settings.policy.queue_size),
            oldest_queued_at_ms: queue.oldest().map(|message| message.queued_at_ms),
            dropped: queue.dropped_message_count() + unsaved_drops,
            failed_attempts,
            last_error,
            open_alerts: queue.alert_count(),
            alerts: Vec::new(),
        }
    };
    names.into_iter().map(status).collect()
}
