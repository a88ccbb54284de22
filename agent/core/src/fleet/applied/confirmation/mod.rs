//! Lets a site revert a bundle without help from the hub, if the bundle cuts the site's uplink or crashes one of the
//! site's agents.
//!
//! ```text
//! commands.rs  the Raft commands that apply an offered bundle, and that confirm or revert it
//! watch.rs     the leader's timers: when to test the uplink, and what the results mean
//! node.rs      one node's own protection, for failures that the leader cannot repair
//! ```
//!
//! The write that applies a bundle also marks it as unconfirmed, and stores the previous bundle as the *fallback*. A
//! successful new connection to the hub confirms the bundle. If the bundle is not confirmed, the leader applies the
//! fallback and records a [`Revert`], which blocks the bundle until the next attempt.
//!
//! A site reverts to a revision that the hub has undone only as a *last resort*, because that revision is known to be
//! bad. The undo itself may have cut the uplink, so the site does try the undone revision after hours without contact
//! with its hub. The site keeps that revision only if the uplink then recovers.
//!
//! The [`Confirmation`] is stored in its own document and not in the applied bundle's record, because every change to
//! that record makes nodes run their checks again. The document is safe to use at any feature level, because it names
//! the bundle that it describes. If a leader of version 0.7 applies another bundle, the document does not match that
//! bundle and is ignored.

mod commands;
mod node;
#[cfg(test)]
mod tests;
mod watch;

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(super) use commands::fallback_blobs;
pub use commands::{RevertError, apply_offer_command, record_offer_status_command, record_outcome_command};
pub use node::NodeGuard;
pub use watch::{Outcome, Reachability, Step, Watch};

use crate::Instant;
use crate::backoff::Backoff;
use crate::fleet::delivery::{BundleVersion, Terms};
use crate::fleet::desired::{Bundle, RevisionId};
use crate::state::State;
use crate::state::tables::{Collection, Index};
use crate::watch::Topic;

const CONFIRMATION_ID: &str = "confirmation";
const FALLBACK_ID: &str = "fallback";

/// This module's documents in [`Collection::Applied`].
pub(super) const DOCUMENT_IDS: [&str; 2] = [CONFIRMATION_ID, FALLBACK_ID];

/// The confirmation timeout to use if the hub specifies none. A timeout from the hub is clamped between `TIMEOUT_MIN`
/// and `TIMEOUT_MAX`, because a rollout may allow a day for a download, but a site must not stay disconnected for that
/// long.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10 * 60);
const TIMEOUT_MIN: Duration = Duration::from_secs(10);
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// How long an outage must last before a site or a node tries a revision that the hub has undone. The delay must be
/// shorter than a working day, because a restart resets the timer.
const LAST_RESORT_DELAY: Duration = Duration::from_secs(4 * 3600);

/// The longest wait for nodes to settle, that is, to run the commands of a bundle. A node may never settle, for example
/// if a TTL check is not updated.
const SETTLE_TIME_MAX: Duration = Duration::from_secs(10 * 60);

/// The longest wait for delayed effects after the commands of a bundle have run.
const LATE_EFFECTS_WAIT_MAX: Duration = Duration::from_secs(60);

/// The longest interval between two connection tests.
const CONNECTION_TEST_INTERVAL_MAX: Duration = Duration::from_secs(30);

const RETRY_DELAY_MAX: Duration = Duration::from_secs(4 * 3600);

/// The number of failures that a bundle must cause before the site gives up on it.
const FAULTS_MAX: u32 = 3;

/// After this many reverts, the next attempt is delayed even if the outage seems unrelated to the bundle. An outage
/// that a bad bundle caused can look unrelated if the uplink recovers slowly after the revert.
const IMMEDIATE_RETRIES_MAX: u32 = 2;

/// How long a site may be disconnected from its hub, or a node from its servers, after a new bundle is applied. The
/// other delays and intervals are derived from this timeout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Timeout {
    /// Zero selects the default.
    seconds: u64,
    /// Whether a revert would return to a revision that the hub has undone.
    is_last_resort: bool,
}

impl Timeout {
    /// Returns the timeout, clamped to the allowed range, or the default if none is set.
    pub fn duration(self) -> Duration {
        match self.seconds {
            0 => TIMEOUT_DEFAULT,
            seconds => Duration::from_secs(seconds).clamp(TIMEOUT_MIN, TIMEOUT_MAX),
        }
    }

    /// How long an outage must last before the bundle is reverted.
    fn outage_before_revert(self) -> Duration {
        if self.is_last_resort { LAST_RESORT_DELAY } else { self.duration() }
    }

    /// How long to wait after the bundle's commands have run, before a working connection counts as evidence that the
    /// bundle is harmless.
    fn late_effects_wait(self) -> Duration {
        (self.duration() / 2).min(LATE_EFFECTS_WAIT_MAX)
    }

    fn connection_test_interval(self) -> Duration {
        (self.duration() / 10).min(CONNECTION_TEST_INTERVAL_MAX)
    }

    /// The delay before the next attempt. It grows fourfold with each failure.
    fn retry_delay(self, failures: u32) -> Duration {
        let doublings = failures.saturating_sub(1).saturating_mul(2);
        Backoff::new(2 * self.duration(), RETRY_DELAY_MAX).delay_after_doublings(doublings)
    }
}

/// Tracks when the commands of a bundle finished running.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct SettleTracker {
    started: Instant,
    settled_since: Option<Instant>,
}

impl SettleTracker {
    fn new(now: Instant) -> SettleTracker {
        SettleTracker { started: now, settled_since: None }
    }

    fn observe(&mut self, now: Instant, is_settled: bool) {
        self.settled_since = is_settled.then(|| self.settled_since.unwrap_or(now));
    }

    /// Returns the time at which the commands finished running, but no later than `SETTLE_TIME_MAX` after the start.
    /// Returns that deadline if the commands are still running.
    fn end(&self) -> Instant {
        let latest = self.started + SETTLE_TIME_MAX;
        self.settled_since.map_or(latest, |since| since.min(latest))
    }
}

/// A bundle that a hub offers.
#[derive(Clone, Copy, Debug)]
pub struct OfferedBundle<'a> {
    /// The name of the hub.
    pub hub: &'a str,
    /// The bundle.
    pub bundle: &'a Bundle,
    /// The hub's terms.
    pub terms: &'a Terms,
}

/// One attempt to run a bundle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Attempt {
    /// See [`Terms::rollout`].
    rollout: u64,
    pub(super) timeout: Timeout,
    /// Whether a response on the existing connection is enough to confirm the bundle. This is true only if the site was
    /// already unable to open a second connection before it applied the bundle.
    trusts_open_connection: bool,
    /// How often the site has reverted this bundle.
    reverts: u32,
    /// How many of the reverts repaired a failure, which indicates that the bundle caused the failure.
    faults: u32,
}

/// The next step for a bundle that the site has reverted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum RevertStage {
    /// The site is finding out whether the revert has repaired the uplink.
    Recovering,
    /// The site waits before the next attempt.
    Waiting,
    /// The site applies the bundle again as soon as it reaches the hub.
    Released,
    /// The site has given up on the bundle.
    Abandoned,
}

/// The record of a bundle that the site has reverted. The record is kept until the site applies a bundle with different
/// items.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Revert {
    /// The hub that provided the bundle.
    pub hub: String,
    /// The revision of the bundle.
    pub revision: RevisionId,
    /// Why the site reverted the bundle.
    pub reason: String,
    /// The digest of the bundle's list of items.
    items: String,
    attempt: Attempt,
    stage: RevertStage,
    /// Whether the hub's latest offer differs from the reverted bundle. This flag is also set while the maintenance
    /// window is closed.
    is_withdrawn: bool,
}

impl Revert {
    /// Whether the site refuses to apply the bundle now.
    pub fn blocks_bundle(&self) -> bool {
        matches!(self.stage, RevertStage::Recovering | RevertStage::Waiting | RevertStage::Abandoned)
    }

    /// Whether the hub still offers the bundle and the site refuses to apply it.
    pub fn is_current(&self) -> bool {
        self.blocks_bundle() && !self.is_withdrawn
    }

    /// Whether the site has given up on the bundle.
    pub fn is_final(&self) -> bool {
        self.stage == RevertStage::Abandoned
    }

    /// Records that the bundle caused the failure.
    fn blamed(mut self) -> Revert {
        self.attempt.faults = self.attempt.faults.saturating_add(1);
        let stage = if self.attempt.faults < FAULTS_MAX { RevertStage::Waiting } else { RevertStage::Abandoned };
        Revert { stage, ..self }
    }

    /// Records that the outage continued after the revert, so the bundle is probably not the cause.
    fn acquitted(self) -> Revert {
        let is_prompt = self.attempt.reverts <= IMMEDIATE_RETRIES_MAX;
        Revert { stage: if is_prompt { RevertStage::Released } else { RevertStage::Waiting }, ..self }
    }
}

/// Whether the applied bundle is confirmed, and whether it was applied by a revert.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Confirmation {
    /// The digest of the applied bundle's list of items.
    items: String,
    /// The current attempt to run the applied bundle; `None` once the bundle is confirmed.
    pub unconfirmed: Option<Attempt>,
    /// The bundle that the site has reverted.
    pub revert: Option<Revert>,
}

impl Confirmation {
    /// Returns the record of an earlier revert of the offered bundle. Returns `None` if there is no record, or if the
    /// bundle or the rollout has changed since the revert.
    pub fn revert_of(&self, OfferedBundle { hub, bundle, terms }: OfferedBundle<'_>) -> Option<&Revert> {
        self.revert.as_ref().filter(|revert| {
            // If the hub sends no rollout ID, treat the offer as part of the same rollout, unless the hub has offered a
            // different bundle since the revert.
            let is_same_rollout =
                if terms.rollout == 0 { !revert.is_withdrawn } else { terms.rollout == revert.attempt.rollout };
            is_same_rollout
                && (revert.hub.as_str(), revert.revision) == (hub, bundle.revision)
                && revert.items == BundleVersion::of(bundle).items.hex()
        })
    }
}

/// Returns the topics that signal a change of the applied bundle or of its [`Confirmation`].
pub fn topics() -> [Topic; 2] {
    [super::topic(), Topic::document(Collection::Applied, CONFIRMATION_ID)]
}

impl State {
    /// The confirmation of the applied bundle. To learn of changes, watch [`topics`].
    pub fn bundle_confirmation(&self) -> Confirmation {
        let items = self.applied_bundle_record().unwrap_or_default().items;
        let document = self.document(Collection::Applied, CONFIRMATION_ID).value;
        let stored = document.and_then(|document| serde_json::from_str::<Confirmation>(&document.text).ok());
        stored.filter(|stored| stored.items == items).unwrap_or(Confirmation { items, ..Confirmation::default() })
    }

    /// The last index at which the applied bundle or its confirmation changed.
    pub fn confirmation_index(&self) -> Index {
        self.applied_index().max(self.document(Collection::Applied, CONFIRMATION_ID).index)
    }
}
