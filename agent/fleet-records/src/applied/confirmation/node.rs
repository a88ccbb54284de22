//! Lets a single node protect itself against harmful new definitions.
//!
//! An agent that crashes at every start, or that cannot reach its servers, would never receive a revert. If that agent
//! is a server, the site may not even have a leader. Such a node therefore *suspends* the new definitions, falls back
//! to the previous definitions, and reports a problem. If the bundle is on trial, the leader responds to the problem
//! by reverting the bundle. Otherwise, the node tries the new definitions again later.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_core::Instant;
use agent_core::state::bundle::RevisionId;
use serde::{Deserialize, Serialize};

use super::{ConfirmationTimeout, FirstRunTracker};
use crate::applied::NodeDefinitions;

/// The number of restarts that a node tolerates after its definitions change. After more restarts, the node suspends
/// the new definitions and runs the previous ones. A few restarts are allowed, because a power cut or a command that
/// restarts the agent is not a failure.
const RESTARTS_MAX: u32 = 3;

/// Returns the name of the problem that a node reports when `revision` has failed on it. The node reports the problem
/// for as long as it runs its previous definitions.
pub(super) fn fallback_problem_name(revision: RevisionId) -> String {
    format!("lictor:revision-{revision}")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum FallbackCause {
    Restarts,
    NoLeader,
}

/// What a node has observed while it runs new definitions: when they first produced results, and whether the node
/// reaches a leader. Unlike the rest of [`DefinitionSafeguard`], this is not saved, and starts afresh when the agent
/// restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct SafeguardTimers {
    settling: FirstRunTracker,
    /// Whether the node reached a leader in its last connectivity test, and when that result last changed.
    contact: Option<(bool, Instant)>,
    /// Whether the definitions are known not to cut the node off in this process.
    is_outage_excused: bool,
}

impl SafeguardTimers {
    fn new(now: Instant) -> SafeguardTimers {
        SafeguardTimers { settling: FirstRunTracker::new(now), ..SafeguardTimers::default() }
    }
}

/// Protects a node against bad definitions. If new definitions make the node restart repeatedly or lose contact with
/// the leader, the node switches back to its previous definitions. The new definitions are *guarded* until they have
/// proved harmless and the hub has called their revision stable.
///
/// The caller must save this value to disk before it runs the new definitions. It must save the value again whenever a
/// method reports a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DefinitionSafeguard {
    /// The last definitions that are known to work on this node.
    fallback: NodeDefinitions,
    /// Copies of the files that the previous definitions rendered from KV keys. Maps each destination path to its
    /// Base64 content.
    ///
    /// The copies are needed because the site's keys may have changed, so the templates cannot render the same files
    /// again.
    #[serde(default)]
    pub fallback_files: BTreeMap<String, String>,
    /// Identifies the new definitions. It is a copy of their `NodeDefinitions::items` digest.
    items: String,
    timeout: ConfirmationTimeout,
    restarts: u32,
    /// Whether the new definitions have worked at least once, on this node and for the site's uplink.
    #[serde(default)]
    has_worked: bool,
    /// Whether the agent is restarting to run another release, which says nothing about its definitions.
    #[serde(default)]
    pub is_restart_planned: bool,
    /// The number of times that the node has suspended the new definitions and run `fallback` instead.
    suspensions: u32,
    suspension: Option<FallbackCause>,
    #[serde(skip)]
    timers: SafeguardTimers,
}

impl DefinitionSafeguard {
    /// Creates the [`DefinitionSafeguard`] for a node that switches from the definitions `old` to `new`. `guard` is the
    /// node's existing safeguard, if it has one. Returns `None` if the node will not need to fall back from `new`, for
    /// example because these definitions are already known to work.
    pub fn for_new_definitions(
        guard: Option<DefinitionSafeguard>,
        old: &NodeDefinitions,
        new: &NodeDefinitions,
        now: Instant,
    ) -> Option<DefinitionSafeguard> {
        if old.items == new.items {
            return guard;
        }

        let (fallback, fallback_files) = match guard {
            Some(guard) => (guard.fallback, guard.fallback_files),
            None => (NodeDefinitions { is_undo: true, ..old.clone() }, BTreeMap::new()),
        };
        // There is nothing to guard against if `new` equals the definitions that are known to work. Also return `None`
        // if `new.items` is empty. That happens if the site has left its hub.
        let is_unproven = !new.items.is_empty() && new.items != fallback.items;
        is_unproven.then(|| DefinitionSafeguard {
            fallback,
            fallback_files,
            items: new.items.clone(),
            timeout: new.unconfirmed.unwrap_or_default(),
            restarts: 0,
            has_worked: false,
            is_restart_planned: false,
            suspensions: 0,
            suspension: None,
            timers: SafeguardTimers::new(now),
        })
    }

    /// Counts a restart of the agent, and returns `self` with the new count. `stored` holds the definitions that the
    /// agent loaded from disk.
    ///
    /// Returns `None` if `self` was created for other definitions than `stored`. That can happen because the agent
    /// saves `self` before it saves the new definitions, and may stop between the two writes.
    pub fn count_restart(mut self, stored: &NodeDefinitions, now: Instant) -> Option<DefinitionSafeguard> {
        let is_counted = !std::mem::take(&mut self.is_restart_planned);
        (self.restarts, self.timers) = (self.restarts.saturating_add(is_counted.into()), SafeguardTimers::new(now));
        if self.restarts > RESTARTS_MAX && self.suspension.is_none() {
            self.suspend_new_definitions(FallbackCause::Restarts, now);
        }
        (self.items == stored.items).then_some(self)
    }

    /// Whether the guarded definitions are a better fallback for `new` than the present one, because they have worked.
    /// That does not apply if the site has just reverted them.
    pub fn is_superseded_by(&self, new: &NodeDefinitions) -> bool {
        let is_revert = new.unconfirmed.is_none() && new.items == self.fallback.items;
        self.has_worked && self.suspension.is_none() && new.items != self.items && !is_revert
    }

    /// Records that the definitions have proved harmless in this process, and have reached the hub. The next start must
    /// prove that again. Returns whether a saved field has changed.
    pub fn record_success(&mut self) -> bool {
        let has_changed = !self.has_worked || self.restarts > 0;
        (self.has_worked, self.restarts, self.timers.is_outage_excused) = (true, 0, true);
        has_changed
    }

    /// How often the node must test whether it reaches a leader.
    pub fn connectivity_test_interval(&self) -> Duration {
        self.timeout.connection_test_interval()
    }

    /// Records whether the node reached a leader in its latest connectivity test. `is_settled` is true once the node
    /// has finished its first run of the new definitions.
    ///
    /// Returns true if the node must switch definitions: it either falls back to the previous ones, or retries the new
    /// ones.
    pub fn record_connectivity_test(&mut self, now: Instant, has_leader: bool, is_settled: bool) -> bool {
        self.timers.settling.record_progress(now, is_settled);
        let since = self.timers.contact.filter(|(last, _)| *last == has_leader).map_or(now, |(_, since)| since);
        self.timers.contact = Some((has_leader, since));
        match (self.suspension, has_leader) {
            (None, false) if !self.timers.is_outage_excused && now >= since + self.timeout.disconnected_time_max() => {
                self.suspend_new_definitions(FallbackCause::NoLeader, now)
            }
            (Some(_), true) if now >= since + self.timeout.bundle_retry_delay(self.suspensions) => {
                (self.suspension, self.restarts, self.timers) = (None, 0, SafeguardTimers::new(now));
            }
            // The previous definitions do no better, so the servers are probably just switched off.
            (Some(FallbackCause::NoLeader), false) if self.has_worked && now >= since + self.timeout.duration() => {
                (self.suspension, self.restarts) = (None, 0);
                self.timers = SafeguardTimers { is_outage_excused: true, ..SafeguardTimers::new(now) };
            }
            _ => return false,
        }
        true
    }

    /// Whether the new definitions have proved harmless on this node. `now` is the time of the latest connectivity
    /// test.
    ///
    /// Even if they have, the node must keep this [`DefinitionSafeguard`] and go on counting restarts until the
    /// bundle's trial ends. The leader cannot detect a restart loop by itself: its confirmation timer starts over
    /// whenever the agent restarts, and so would never expire.
    pub fn are_new_definitions_harmless(&self, now: Instant) -> bool {
        let has_leader = matches!(self.timers.contact, Some((true, _)));
        let has_waited = now >= self.timers.settling.settling_end_time() + self.timeout.confirmation_delay();
        self.suspension.is_none() && has_leader && has_waited
    }

    /// If the node has suspended the new definitions, `received`, returns what it must do instead: the previous
    /// definitions to run, and the problem to report, as `(name, detail)`. Returns `None` if the node may run
    /// `received`.
    pub fn active_fallback(&self, received: &NodeDefinitions) -> Option<(&NodeDefinitions, (String, String))> {
        let detail = match self.suspension? {
            FallbackCause::Restarts => "the agent restarted repeatedly with this revision",
            FallbackCause::NoLeader => "the agent lost contact with the site's leader with this revision",
        };
        Some((&self.fallback, (fallback_problem_name(received.revision), detail.to_owned())))
    }

    fn suspend_new_definitions(&mut self, cause: FallbackCause, now: Instant) {
        self.suspensions = self.suspensions.saturating_add(1);
        (self.suspension, self.timers) = (Some(cause), SafeguardTimers::new(now));
    }
}
