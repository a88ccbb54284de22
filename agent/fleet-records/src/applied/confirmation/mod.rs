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
//! fallback and records a [`RevertRecord`]. The site then refuses the reverted bundle until a retry is due.
//!
//! A confirmed bundle stays on *trial* until the hub calls its revision stable, because it may do harm only after a
//! reboot. During the trial, the site keeps the fallback, and reverts if it does not reach the hub after a start.
//!
//! # Undone revisions
//!
//! When a revision turns out to be bad, the hub *undoes* it: the hub sends the site the older, good revision again. The
//! site's fallback is then the bad revision. If the site now loses its uplink, it does not revert as quickly as usual:
//!
//! 1. The site keeps the good revision for hours, because the fallback is known to be bad.
//! 2. If the outage lasts, the site tries the bad revision as a *last resort*. The undo itself may have cut the uplink.
//! 3. If that does not repair the uplink, the site returns to the good revision.
//!
//! # Storage
//!
//! The [`BundleConfirmation`] has its own document. It is not part of the applied bundle's record, because every change
//! to that record makes nodes run their checks again.
//!
//! In stored data, a leader of version 0.7 may have applied another bundle without updating this document. The document
//! therefore contains a digest of the bundle that it describes, and is ignored if another bundle is applied.

mod commands;
mod node;
#[cfg(test)]
mod tests;
mod watch;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::applied::AppliedRecords;

pub(super) use commands::blobs_needed_for_revert;
pub use commands::{
    RevertError, command_for_confirmation_outcome, command_to_apply_offered_bundle, command_to_update_withdrawn_flag,
};
pub use node::DefinitionSafeguard;
pub use watch::{ConfirmationOutcome, ConfirmationStateMachine, ConfirmationStep, UplinkTestResult};

use agent_core::Instant;
use agent_core::backoff::Backoff;
use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::{Collection, Index};
use agent_core::watch::Topic;

use crate::delivery::{BundleApplyOptions, BundleVersion};
use crate::desired::Bundle;

const CONFIRMATION_DOCUMENT_ID: &str = "confirmation";
const FALLBACK_BUNDLE_DOCUMENT_ID: &str = "fallback";

/// This module's documents in [`Collection::Applied`].
pub(super) const DOCUMENT_IDS: [&str; 2] = [CONFIRMATION_DOCUMENT_ID, FALLBACK_BUNDLE_DOCUMENT_ID];

/// How long a site tries to confirm a new bundle before it reverts, if the hub specifies no timeout.
///
/// If the hub does specify one, it is the rollout's timeout, which may be a whole day so that slow sites can download
/// the bundle. A site must not stay disconnected for that long. The hub's timeout is therefore clamped between
/// `CONFIRMATION_TIMEOUT_MIN` and `CONFIRMATION_TIMEOUT_MAX`.
const CONFIRMATION_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10 * 60);
const CONFIRMATION_TIMEOUT_MIN: Duration = Duration::from_secs(10);
const CONFIRMATION_TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// How long an outage must last before a site or a node goes back to a revision that the hub has undone. Such a
/// revision is known to be bad, so it is only a last resort. It is still worth trying, because the undo itself may have
/// caused the outage.
///
/// Some hosts are switched on only during working hours, and each restart resets the timer. The delay must therefore be
/// shorter than a working day, or it would never expire on those hosts.
const LAST_RESORT_REVERT_DELAY: Duration = Duration::from_secs(4 * 3600);

/// The longest time to wait for a node to *settle* after a new bundle is applied. A node is settled when each of the
/// bundle's plugins, templates and checks has produced its first result. That may never happen, for example if a TTL
/// check is not updated.
const FIRST_RUN_WAIT_MAX: Duration = Duration::from_secs(10 * 60);

/// The upper limit of `ConfirmationTimeout::confirmation_delay`, the wait between running a bundle's commands and
/// testing whether the connection still works.
const CONFIRMATION_DELAY_MAX: Duration = Duration::from_secs(60);

/// The longest interval between two connection tests.
const CONNECTION_TEST_INTERVAL_MAX: Duration = Duration::from_secs(30);

const RETRY_DELAY_MAX: Duration = Duration::from_secs(4 * 3600);

/// A site stops retrying a bundle once that bundle has caused this many outages or node failures.
const BUNDLE_FAILURES_MAX: u32 = 3;

/// The number of times that a site retries a reverted bundle without a delay.
///
/// If an outage continues after the revert, the bundle probably did not cause it, so the site retries the bundle at
/// once. But the bundle might be the cause, with an uplink that is just slow to recover. Further retries are therefore
/// delayed.
const IMMEDIATE_BUNDLE_RETRIES_MAX: u32 = 2;

/// How long an outage may last after a new bundle is applied, before the previous bundle is restored. For a site, an
/// outage is the loss of its hub. For a node, it is the loss of its servers.
/// The methods derive related durations from this timeout, such as the interval between connection tests and the delay
/// before a retry. Releases use the same durations and the same rule: a change is on trial until the hub calls it
/// stable, and must reach the hub after each start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConfirmationTimeout {
    /// The timeout that the hub specified. Zero selects `CONFIRMATION_TIMEOUT_DEFAULT`.
    seconds: u64,
    /// Whether the bundle to revert to is known to be bad, because the hub has undone its revision. The site then
    /// reverts only after an outage of several hours.
    is_last_resort: bool,
}

impl From<Duration> for ConfirmationTimeout {
    fn from(timeout: Duration) -> ConfirmationTimeout {
        ConfirmationTimeout { seconds: timeout.as_secs(), is_last_resort: false }
    }
}

impl ConfirmationTimeout {
    /// Returns the timeout, clamped to the allowed range, or the default if none is set.
    pub fn duration(self) -> Duration {
        match self.seconds {
            0 => CONFIRMATION_TIMEOUT_DEFAULT,
            seconds => Duration::from_secs(seconds).clamp(CONFIRMATION_TIMEOUT_MIN, CONFIRMATION_TIMEOUT_MAX),
        }
    }

    /// How long the hub or the site's leader must be unreachable before the bundle is reverted.
    fn disconnected_time_max(self) -> Duration {
        if self.is_last_resort { LAST_RESORT_REVERT_DELAY } else { self.duration() }
    }

    /// How long to wait between running a bundle's commands and testing whether the connection still works. A command
    /// may break the connection only some time after it has run. A test that ran at once could miss that, and confirm a
    /// bad bundle.
    pub fn confirmation_delay(self) -> Duration {
        (self.duration() / 2).min(CONFIRMATION_DELAY_MAX)
    }

    /// The time between two connection tests.
    pub fn connection_test_interval(self) -> Duration {
        (self.duration() / 10).min(CONNECTION_TEST_INTERVAL_MAX)
    }

    /// The delay before the next attempt. It grows fourfold with each failure.
    pub fn bundle_retry_delay(self, failures: u32) -> Duration {
        let doublings = failures.saturating_sub(1).saturating_mul(2);
        Backoff::new(2 * self.duration(), RETRY_DELAY_MAX).delay_after_doublings(doublings)
    }
}

/// Tracks when nodes finish their first run of a new bundle's plugins, templates and checks. A node that has finished
/// is *settled*.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct FirstRunTracker {
    started: Instant,
    settled_since: Option<Instant>,
}

impl FirstRunTracker {
    fn new(now: Instant) -> FirstRunTracker {
        FirstRunTracker { started: now, settled_since: None }
    }

    fn record_progress(&mut self, now: Instant, is_settled: bool) {
        self.settled_since = is_settled.then(|| self.settled_since.unwrap_or(now));
    }

    /// Returns when to stop waiting for the nodes to settle. That is when they settled, or `FIRST_RUN_WAIT_MAX` after
    /// `started`, whichever comes first.
    fn settling_end_time(&self) -> Instant {
        let latest = self.started + FIRST_RUN_WAIT_MAX;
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
    /// The parameters that the hub sends with the bundle, such as the rollout ID and the confirmation timeout.
    pub terms: &'a BundleApplyOptions,
}

/// One attempt to run a bundle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ApplyAttempt {
    /// The ID of the rollout that assigned the bundle, or zero. See [`BundleApplyOptions::rollout`].
    rollout: u64,
    pub(super) timeout: ConfirmationTimeout,
    /// Normally, the site must open a new connection to the hub to show that the bundle works. If this is true, a
    /// response on the existing connection is enough. It is true only if new connections were already failing before
    /// the site applied the bundle.
    trusts_open_connection: bool,
    /// How often the site has reverted this bundle.
    reverts: u32,
    /// The number of failures that this bundle has caused. The bundle is blamed for an outage if reverting it ends the
    /// outage.
    faults: u32,
}

/// The state of a reverted bundle, which determines when the site may apply it again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum RevertStage {
    /// The site is testing whether the uplink works again after the revert.
    Recovering,
    /// The site waits for the retry delay before it applies the reverted bundle again.
    Waiting,
    /// The bundle is no longer blocked. The site applies it again as soon as it reaches the hub.
    Released,
    /// The site has given up on the bundle.
    Abandoned,
}

/// The record of a bundle that the site has reverted. The record is kept until the site applies a bundle with different
/// items.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RevertRecord {
    /// The hub that provided the bundle.
    pub hub: String,
    /// The revision of the bundle that failed and was reverted.
    pub revision: RevisionId,
    /// Why the site reverted the bundle.
    pub reason: String,
    /// A digest that identifies the items of the reverted bundle.
    items: String,
    attempt: ApplyAttempt,
    stage: RevertStage,
    /// Whether the hub has stopped offering the reverted bundle. The hub may have moved on to another bundle. Or the
    /// site's maintenance window may have closed, because the hub offers no new bundle outside that window.
    is_withdrawn: bool,
}

impl RevertRecord {
    /// Whether the site currently refuses to apply the reverted bundle again.
    pub fn is_retry_blocked(&self) -> bool {
        matches!(self.stage, RevertStage::Recovering | RevertStage::Waiting | RevertStage::Abandoned)
    }

    /// Whether the hub still offers the reverted bundle, and the site refuses to apply it again.
    pub fn is_offered_bundle_blocked(&self) -> bool {
        self.is_retry_blocked() && !self.is_withdrawn
    }

    /// Whether the site has given up on the bundle.
    pub fn is_bundle_abandoned(&self) -> bool {
        self.stage == RevertStage::Abandoned
    }

    /// Returns this record with one more failure counted against the reverted bundle. The site then waits before it
    /// retries the bundle, or gives up after `BUNDLE_FAILURES_MAX` failures.
    fn with_failure_blamed_on_bundle(mut self) -> RevertRecord {
        self.attempt.faults = self.attempt.faults.saturating_add(1);
        let stage =
            if self.attempt.faults < BUNDLE_FAILURES_MAX { RevertStage::Waiting } else { RevertStage::Abandoned };
        RevertRecord { stage, ..self }
    }

    /// Records that the bundle is probably not at fault, because the outage continued after the revert. The site may
    /// then retry the bundle at once, up to `IMMEDIATE_BUNDLE_RETRIES_MAX` times.
    fn with_outage_not_blamed_on_bundle(self) -> RevertRecord {
        let is_prompt = self.attempt.reverts <= IMMEDIATE_BUNDLE_RETRIES_MAX;
        RevertRecord { stage: if is_prompt { RevertStage::Released } else { RevertStage::Waiting }, ..self }
    }
}

/// Whether the applied bundle is confirmed, and whether it was applied by a revert.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BundleConfirmation {
    /// The digest of the applied bundle's list of items.
    items: String,
    /// The current attempt to run the applied bundle; `None` once the bundle is confirmed.
    pub unconfirmed: Option<ApplyAttempt>,
    /// The attempt that was confirmed, until the hub calls its revision stable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trial: Option<ApplyAttempt>,
    /// The bundle that the site has reverted.
    pub revert: Option<RevertRecord>,
}

impl BundleConfirmation {
    /// The current attempt, while the site can still revert it.
    fn revertible_attempt(&self) -> Option<ApplyAttempt> {
        self.unconfirmed.or(self.trial)
    }

    /// Returns the [`RevertRecord`] for the offered bundle, if the site has reverted that bundle before. A record for
    /// another bundle or from another rollout does not count.
    pub fn find_revert_record(&self, OfferedBundle { hub, bundle, terms }: OfferedBundle<'_>) -> Option<&RevertRecord> {
        self.revert.as_ref().filter(|revert| {
            // A new rollout may retry a reverted bundle, so compare the rollout IDs. An offer can also come without an
            // ID (zero). Then assume that the rollout is unchanged, unless the hub had stopped offering the reverted
            // bundle in the meantime (`is_withdrawn`).
            let is_same_rollout =
                if terms.rollout == 0 { !revert.is_withdrawn } else { terms.rollout == revert.attempt.rollout };
            is_same_rollout
                && (revert.hub.as_str(), revert.revision) == (hub, bundle.revision)
                && revert.items == BundleVersion::of(bundle).items.hex()
        })
    }
}

/// Returns the topics that signal a change of the applied bundle or of its [`BundleConfirmation`].
pub fn bundle_status_topics() -> [Topic; 2] {
    [super::applied_bundle_topic(), Topic::document(Collection::Applied, CONFIRMATION_DOCUMENT_ID)]
}

/// Reads the confirmation of the applied bundle from the [`State`].
pub trait ConfirmationRecord {
    /// Returns whether the applied bundle is confirmed, and the record of any reverted bundle. To learn of changes,
    /// watch [`bundle_status_topics`].
    fn bundle_confirmation(&self) -> BundleConfirmation;

    /// The last index at which the applied bundle or its confirmation changed.
    fn bundle_confirmation_index(&self) -> Index;
}

impl ConfirmationRecord for State {
    fn bundle_confirmation(&self) -> BundleConfirmation {
        let items = self.applied_bundle_record().unwrap_or_default().items;
        let document = self.document(Collection::Applied, CONFIRMATION_DOCUMENT_ID).value;
        let stored = document.and_then(|document| serde_json::from_str::<BundleConfirmation>(&document.text).ok());
        stored
            .filter(|stored| stored.items == items)
            .unwrap_or(BundleConfirmation { items, ..BundleConfirmation::default() })
    }

    fn bundle_confirmation_index(&self) -> Index {
        self.applied_bundle_index().max(self.document(Collection::Applied, CONFIRMATION_DOCUMENT_ID).index)
    }
}
