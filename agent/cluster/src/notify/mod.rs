//! Runs the `notify` blocks of a server. The rules are in [`agent_monitor_rules::alert`].
//!
//! Every server records the rules of its blocks in the replicated state. The leader runs one task for each block, so a
//! failing notifier does not delay the others. The leader also deletes the state of blocks that no server declares.

mod remote;
mod runner;
mod supervisor;

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_core::state::State;
use agent_monitor_rules::alert::repetition::RepeatAlertsResult;
use agent_monitor_rules::alert::settings::{NotifierDeclarations, NotifierSettings};
use agent_monitor_rules::alert::status::{DeliveryProgress, NotifierStatus, notifier_statuses};
use agent_node_rules::plugin::notification::{DeliveryError, Notification, RepeatedAlert};
use agent_runtime::env::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

pub use supervisor::{Deps, SiteSource, run};

/// Delivers notifications. The agent's plugins implement this trait, and the simulator supplies its own implementation.
pub trait NotificationSender: Send + Sync {
    /// Makes one delivery attempt for the notifier `name`. The attempt has a bounded duration, and a returned error
    /// contains no secrets.
    fn send<'a>(
        &'a self,
        name: &'a str,
        settings: &'a NotifierSettings,
        notification: &'a Notification,
    ) -> BoxFuture<'a, Result<(), DeliveryError>>;

    /// Makes one attempt to resend the open alerts, if the notifier's receiver needs periodic repeats. As with `send`,
    /// the attempt has a bounded duration, and a returned error contains no secrets.
    fn repeat<'a>(
        &'a self,
        name: &'a str,
        settings: &'a NotifierSettings,
        alerts: &'a [RepeatedAlert],
    ) -> BoxFuture<'a, RepeatAlertsResult>;

    /// Checks the settings without sending anything. Returns a reason if every delivery is certain to fail. The reason
    /// contains no secrets.
    fn problem(&self, _settings: &NotifierSettings) -> Option<String> {
        None
    }
}

/// The delivery attempts of one notifier since this server started.
#[derive(Clone, Copy, Debug, Default)]
pub struct DeliveryAttempts {
    /// The number of attempts in which the receiver accepted the message.
    pub delivered: u64,
    /// The number of attempts that failed.
    pub failed: u64,
}

#[derive(Default)]
struct NotifierActivity {
    /// The progress of each notifier, by name. Empty on a follower.
    progress: BTreeMap<String, DeliveryProgress>,
    attempts: BTreeMap<String, DeliveryAttempts>,
    /// The failed deliveries through other servers, by notifier. Each one makes the leader prefer the next server.
    remote_failures: BTreeMap<String, usize>,
}

/// The notifiers of one server.
#[derive(Default)]
pub struct Notifiers {
    declared: watch::Sender<Arc<NotifierDeclarations>>,
    sender: Option<Arc<dyn NotificationSender>>,
    activity: Mutex<NotifierActivity>,
}

impl Notifiers {
    /// Creates the notifiers. [`run`] runs them. Without a sender, every delivery fails.
    pub fn new(declared: NotifierDeclarations, sender: Option<Arc<dyn NotificationSender>>) -> Notifiers {
        Notifiers { declared: watch::Sender::new(Arc::new(declared)), sender, activity: Mutex::default() }
    }

    /// Applies the `notify` blocks of a reloaded configuration. Notifications that could not be delivered are retried
    /// at once, even if the blocks are unchanged.
    pub fn reload_declarations(&self, declared: NotifierDeclarations) {
        self.activity().attempts.retain(|name, _| declared.contains_key(name));
        self.declared.send_replace(Arc::new(declared));
    }

    /// This server's `notify` blocks.
    pub fn declarations(&self) -> Arc<NotifierDeclarations> {
        Arc::clone(&self.declared.borrow())
    }

    /// Makes one delivery attempt with the notifier `name`, without using its queue.
    ///
    /// # Errors
    /// The notifier does not exist on this server, or the attempt failed.
    pub async fn send(&self, name: &str, notification: &Notification) -> Result<(), DeliveryError> {
        let (sender, settings) = self.sender_and_settings(name)?;
        sender.send(name, &settings, notification).await
    }

    async fn repeat_alerts(&self, name: &str, alerts: &[RepeatedAlert]) -> RepeatAlertsResult {
        let (sender, settings) = self.sender_and_settings(name)?;
        sender.repeat(name, &settings, alerts).await
    }

    fn sender_and_settings(&self, name: &str) -> Result<(&dyn NotificationSender, NotifierSettings), DeliveryError> {
        match (self.declarations().get(name), &self.sender) {
            (Some(settings), Some(sender)) => Ok((sender.as_ref(), settings.clone())),
            (None, _) => Err(DeliveryError::temporary(format!("this server has no notify block named {name:?}"))),
            (_, None) => Err(DeliveryError::temporary("this server cannot run plugins")),
        }
    }

    /// The status of every notifier, without the lists of open alerts. Only the leader knows the delivery errors.
    pub fn statuses(&self, state: &State) -> Vec<NotifierStatus> {
        let declared = self.declarations();
        notifier_statuses(state, &declared, |name| {
            let problem =
                self.sender.as_ref().zip(declared.get(name)).and_then(|(sender, settings)| sender.problem(settings));
            let activity = self.activity();
            let progress = activity.progress.get(name).cloned().unwrap_or_default();
            let last_error = problem.unwrap_or(progress.last_error);
            DeliveryProgress { last_error, ..progress }
        })
    }

    /// The numbers of successful and failed delivery attempts of the notifier `name`.
    pub fn attempts(&self, name: &str) -> DeliveryAttempts {
        self.activity().attempts.get(name).copied().unwrap_or_default()
    }

    /// Whether a notifier's settings cannot work on this server, or its last delivery from here has failed.
    pub fn has_failure(&self) -> bool {
        let has_problem = |settings| self.sender.as_ref().is_none_or(|sender| sender.problem(settings).is_some());
        let declared = self.declarations();
        declared.values().any(has_problem) || self.activity().progress.values().any(|it| !it.last_error.is_empty())
    }

    fn activity(&self) -> MutexGuard<'_, NotifierActivity> {
        self.activity.lock()
    }
}
