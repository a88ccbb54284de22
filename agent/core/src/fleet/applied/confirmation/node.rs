//! Lets a single node protect itself against harmful new definitions.
//!
//! An agent that crashes at every start, or that cannot reach its servers, would never receive a revert. If that agent
//! is a server, the site may not even have a leader. Such a node therefore *suspends* the new definitions, runs the
//! previous definitions, and reports a problem. If the bundle is unconfirmed, the leader responds to the problem by
//! reverting the bundle. Otherwise, the node tries the new definitions again later.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{SettleTracker, Timeout};
use crate::Instant;
use crate::fleet::applied::NodeDefinitions;
use crate::fleet::desired::RevisionId;

/// The number of restarts that a node tolerates before it suspends the new definitions. A few restarts are allowed,
/// because a power cut or a command that restarts the agent is not a failure.
const RESTARTS_MAX: u32 = 3;

/// The name of the problem that a node reports while it has suspended a revision.
pub(super) fn suspension_problem_name(revision: RevisionId) -> String {
    format!("lictor:revision-{revision}")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum SuspensionCause {
    Restarts,
    NoLeader,
}

/// The part of a [`NodeGuard`] that is reset when the agent restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Timers {
    settling: SettleTracker,
    /// The result of the node's last connectivity test (true if the node reached a leader), and the time at which the
    /// tests started to give that result.
    contact: Option<(bool, Instant)>,
}

impl Timers {
    fn new(now: Instant) -> Timers {
        Timers { settling: SettleTracker::new(now), contact: None }
    }
}

/// Protects a node until its new definitions (the *guarded* definitions) have proved harmless. The node persists the
/// guard before it runs those definitions, and again whenever a method reports that the guard has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NodeGuard {
    /// The last definitions that proved harmless.
    fallback: NodeDefinitions,
    /// The Base64 contents of the files that the templates in `fallback` rendered from KV keys, indexed by destination.
    /// The files are saved because the templates cannot render them again after the site's keys have changed.
    #[serde(default)]
    pub fallback_files: BTreeMap<String, String>,
    /// The digest of the items of the guarded bundle.
    items: String,
    timeout: Timeout,
    restarts: u32,
    /// How often the node has suspended the guarded definitions.
    suspensions: u32,
    suspension: Option<SuspensionCause>,
    #[serde(skip)]
    timers: Timers,
}

impl NodeGuard {
    /// Returns the guard to use after the node's definitions change from `old` to `new`, or `None` if no guard is
    /// needed. `guard` is the node's current guard.
    pub fn after_change(
        guard: Option<NodeGuard>,
        old: &NodeDefinitions,
        new: &NodeDefinitions,
        now: Instant,
    ) -> Option<NodeGuard> {
        if old.items == new.items {
            return guard;
        }
        let (fallback, fallback_files) = match guard {
            Some(guard) => (guard.fallback, guard.fallback_files),
            None => (NodeDefinitions { is_undo: true, ..old.clone() }, BTreeMap::new()),
        };
        // Definitions with an empty digest are not guarded. The digest is empty if the site has left its hub, or if the
        // server runs version 0.7.
        let is_unproven = !new.items.is_empty() && new.items != fallback.items;
        is_unproven.then(|| NodeGuard {
            fallback,
            fallback_files,
            items: new.items.clone(),
            timeout: new.unconfirmed.unwrap_or_default(),
            restarts: 0,
            suspensions: 0,
            suspension: None,
            timers: Timers::new(now),
        })
    }

    /// Counts a start of the agent. Returns `None` if the guard does not belong to the `stored` definitions, which
    /// happens if the agent stopped between writing the guard and writing the definitions.
    pub fn after_restart(mut self, stored: &NodeDefinitions, now: Instant) -> Option<NodeGuard> {
        (self.restarts, self.timers) = (self.restarts.saturating_add(1), Timers::new(now));
        if self.restarts > RESTARTS_MAX && self.suspension.is_none() {
            self.suspend(SuspensionCause::Restarts, now);
        }
        (self.items == stored.items).then_some(self)
    }

    /// How often the node must test whether it reaches a leader.
    pub fn connection_test_interval(&self) -> Duration {
        self.timeout.connection_test_interval()
    }

    /// Records whether the node reached a leader in its latest connectivity test. Returns true if the node must suspend
    /// or resume the guarded definitions. `is_settled` is true if the node has run the commands of those definitions.
    pub fn record_test(&mut self, now: Instant, has_leader: bool, is_settled: bool) -> bool {
        self.timers.settling.observe(now, is_settled);
        let since = self.timers.contact.filter(|(last, _)| *last == has_leader).map_or(now, |(_, since)| since);
        self.timers.contact = Some((has_leader, since));
        match (self.suspension, has_leader) {
            (None, false) if now >= since + self.timeout.outage_before_revert() => {
                self.suspend(SuspensionCause::NoLeader, now)
            }
            (Some(_), true) if now >= since + self.timeout.retry_delay(self.suspensions) => {
                (self.suspension, self.restarts, self.timers) = (None, 0, Timers::new(now));
            }
            _ => return false,
        }
        true
    }

    /// Whether the guarded definitions have proved harmless on this node, as of the test at `now`. Even then, the node
    /// must keep the guard until the site has confirmed the bundle, because each restart resets the leader's timeout.
    pub fn has_proved_harmless(&self, now: Instant) -> bool {
        let has_leader = matches!(self.timers.contact, Some((true, _)));
        let has_waited = now >= self.timers.settling.end() + self.timeout.late_effects_wait();
        self.suspension.is_none() && has_leader && has_waited
    }

    /// If the `received` definitions are suspended, returns the definitions to run instead, and the name and detail of
    /// the problem to report.
    pub fn suspension(&self, received: &NodeDefinitions) -> Option<(&NodeDefinitions, (String, String))> {
        let detail = match self.suspension? {
            SuspensionCause::Restarts => "the agent restarted repeatedly with this revision",
            SuspensionCause::NoLeader => "the agent lost contact with the site's leader with this revision",
        };
        Some((&self.fallback, (suspension_problem_name(received.revision), detail.to_owned())))
    }

    fn suspend(&mut self, cause: SuspensionCause, now: Instant) {
        self.suspensions = self.suspensions.saturating_add(1);
        (self.suspension, self.timers) = (Some(cause), Timers::new(now));
    }
}
