//! One node's own protection against new definitions.
//!
//! An agent that crashes at every start, or that cannot reach its servers, would never hear of a revert. If it is a
//! server, the site may not even have a leader. Such a node *suspends* the new definitions, and runs the previous ones.
//! It reports a problem, on which the leader reverts an unconfirmed bundle. Otherwise the node tries again later.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Settling, Timeout};
use crate::Instant;
use crate::fleet::applied::NodeDefinitions;
use crate::fleet::desired::RevisionId;

/// The number of restarts that a node tolerates. A power cut, or a command that restarts the agent, is not a failure.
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

/// The part of a [`NodeGuard`] that begins again with each process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Timers {
    settling: Settling,
    /// Whether the node reached a leader in its last test, and since when the tests have had that result.
    contact: Option<(bool, Instant)>,
}

impl Timers {
    fn new(now: Instant) -> Timers {
        Timers { settling: Settling::new(now), contact: None }
    }
}

/// Guards a node while it has definitions that have not proved harmless. The node stores the guard before it runs those
/// definitions, and again after each change that a method signals.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NodeGuard {
    /// The last definitions that proved harmless.
    fallback: NodeDefinitions,
    /// What the templates of `fallback` rendered from their keys, in Base64, by destination. They cannot render it
    /// again, because the site has other keys now.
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
    /// Returns the guard of a node that had `guard` and the `old` definitions, and has now received the `new` ones.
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
        // The digest is empty if the site has left its hub, or if the server runs version 0.7.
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

    /// Counts a start of the agent. Returns `None` if the guard does not belong to the `stored` definitions, because
    /// the agent stopped between writing the two.
    pub fn after_restart(mut self, stored: &NodeDefinitions, now: Instant) -> Option<NodeGuard> {
        (self.restarts, self.timers) = (self.restarts.saturating_add(1), Timers::new(now));
        if self.restarts > RESTARTS_MAX && self.suspension.is_none() {
            self.suspend(SuspensionCause::Restarts, now);
        }
        (self.items == stored.items).then_some(self)
    }

    /// How often the node must test whether it reaches a leader.
    pub fn test_interval(&self) -> Duration {
        self.timeout.test_interval()
    }

    /// Records the result of a test. Returns whether the node must suspend or resume the guarded definitions.
    /// `is_settled` tells whether the node has run their commands.
    pub fn record_test(&mut self, now: Instant, has_leader: bool, is_settled: bool) -> bool {
        self.timers.settling.observe(now, is_settled);
        let since = self.timers.contact.filter(|(last, _)| *last == has_leader).map_or(now, |(_, since)| since);
        self.timers.contact = Some((has_leader, since));
        match (self.suspension, has_leader) {
            (None, false) if now >= since + self.timeout.outage_limit() => self.suspend(SuspensionCause::NoLeader, now),
            (Some(_), true) if now >= since + self.timeout.retry_delay(self.suspensions) => {
                (self.suspension, self.restarts, self.timers) = (None, 0, Timers::new(now));
            }
            _ => return false,
        }
        true
    }

    /// Whether the guarded definitions have proved harmless on this node in the test at `now`. The guard must still be
    /// kept until the site has confirmed the bundle, because each restart begins the leader's timeout again.
    pub fn is_satisfied(&self, now: Instant) -> bool {
        let has_leader = matches!(self.timers.contact, Some((true, _)));
        let has_waited = now >= self.timers.settling.end() + self.timeout.late_effects_wait();
        self.suspension.is_none() && has_leader && has_waited
    }

    /// Returns the definitions to run while the `received` ones are suspended, with the name and the detail of the
    /// problem to report.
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
