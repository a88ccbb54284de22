//! Reverts a bundle that cuts the site's uplink or crashes one of its agents, without help from the hub.
//!
//! ```text
//! commands.rs  the Raft commands that apply an offered bundle, and that confirm or revert it
//! watch.rs     the leader's timers: when to test the uplink, and what the results mean
//! node.rs      one node's own protection, for failures that the leader cannot repair
//! ```
//!
//! The write that applies a bundle also marks it as unconfirmed, and stores the previous bundle as the *fallback*.
//! A new connection to the hub confirms the bundle. Otherwise the leader applies the fallback, and records a [`Revert`]
//! that holds the bundle back until the next attempt.
//!
//! A revision that the hub has undone is only a last resort, because it is known to be bad. The site tries it after hours
//! without its hub, since the undo may have cut the uplink, and leaves it again unless it repairs the uplink.
//!
//! The [`Confirmation`] has its own document, because a change of the applied bundle's record makes nodes run their
//! checks again. It needs no feature level: it names the bundle that it describes, and is void once a leader of version
//! 0.7 has applied another one.

mod commands;
mod node;
#[cfg(test)]
mod tests;
mod watch;

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(super) use commands::fallback_blobs;
pub use commands::{RevertError, apply_offer_command, conclude_command, track_offer_command};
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

/// The timeout if the hub names none, and the limits on the hub's timeout. A rollout may allow a day for a download, but
/// a site must not stay cut off for that long.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10 * 60);
const TIMEOUT_MIN: Duration = Duration::from_secs(10);
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// How long an outage must last before a site or a node tries a revision that the hub has undone. A restart begins this
/// time again, so it must be shorter than a working day.
const LAST_RESORT_DELAY: Duration = Duration::from_secs(4 * 3600);

/// The longest wait for nodes to run their commands. A node may never settle, for example if a TTL check is not updated.
const SETTLE_TIME_MAX: Duration = Duration::from_secs(10 * 60);

/// The longest wait for the late effects of commands.
const LATE_EFFECTS_WAIT_MAX: Duration = Duration::from_secs(60);

/// The longest interval between two connection tests.
const TEST_INTERVAL_MAX: Duration = Duration::from_secs(30);

const RETRY_DELAY_MAX: Duration = Duration::from_secs(4 * 3600);

/// The number of failures that a bundle must cause before the site gives up on it.
const FAULTS_MAX: u32 = 3;

/// The number of reverts after which even an unrelated outage delays the next attempt. A bundle whose damage is slow to
/// heal looks like an unrelated outage.
const PROMPT_RETRIES_MAX: u32 = 2;

/// How long a new bundle may leave a site without its hub, or a node without its servers. All other times derive from
/// this timeout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Timeout {
    /// Zero selects the default.
    seconds: u64,
    /// Whether a revert would return to a revision that the hub has undone.
    is_last_resort: bool,
}

impl Timeout {
    /// The timeout itself.
    pub fn duration(self) -> Duration {
        match self.seconds {
            0 => TIMEOUT_DEFAULT,
            seconds => Duration::from_secs(seconds).clamp(TIMEOUT_MIN, TIMEOUT_MAX),
        }
    }

    /// How long an outage must last before the bundle is reverted.
    fn outage_limit(self) -> Duration {
        if self.is_last_resort { LAST_RESORT_DELAY } else { self.duration() }
    }

    /// How long after the commands have run a working connection still proves nothing.
    fn late_effects_wait(self) -> Duration {
        (self.duration() / 2).min(LATE_EFFECTS_WAIT_MAX)
    }

    fn test_interval(self) -> Duration {
        (self.duration() / 10).min(TEST_INTERVAL_MAX)
    }

    /// The delay before the next attempt. It grows fourfold with each failure.
    fn retry_delay(self, failures: u32) -> Duration {
        let doublings = failures.saturating_sub(1).saturating_mul(2);
        Backoff::new(2 * self.duration(), RETRY_DELAY_MAX).delay_after_doublings(doublings)
    }
}

/// Tracks since when the commands of a bundle have run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Settling {
    started: Instant,
    settled_since: Option<Instant>,
}

impl Settling {
    fn new(now: Instant) -> Settling {
        Settling { started: now, settled_since: None }
    }

    fn observe(&mut self, now: Instant, is_settled: bool) {
        self.settled_since = is_settled.then(|| self.settled_since.unwrap_or(now));
    }

    /// When the commands had run, or when the wait for them ends.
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
    /// Whether a response on the open connection confirms the bundle. It does only if the site could not open a second
    /// connection even before it applied the bundle.
    trusts_open_connection: bool,
    /// How often the site has reverted this bundle.
    reverts: u32,
    /// How many of those reverts repaired a failure.
    faults: u32,
}

/// What a site will do about a bundle that it has reverted.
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

/// A bundle that the site has reverted. The record stays until the site applies other items.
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
    /// Whether the hub's latest offer was another bundle. A closed maintenance window also has this effect.
    is_withdrawn: bool,
}

impl Revert {
    /// Whether the site refuses to apply the bundle now.
    pub fn is_holding(&self) -> bool {
        matches!(self.stage, RevertStage::Recovering | RevertStage::Waiting | RevertStage::Abandoned)
    }

    /// Whether the revert keeps the site from the hub's target.
    pub fn is_current(&self) -> bool {
        self.is_holding() && !self.is_withdrawn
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

    /// Records that the outage has outlasted the revert.
    fn acquitted(self) -> Revert {
        let is_prompt = self.attempt.reverts <= PROMPT_RETRIES_MAX;
        Revert { stage: if is_prompt { RevertStage::Released } else { RevertStage::Waiting }, ..self }
    }
}

/// Whether the applied bundle is confirmed, and whether it was applied by a revert.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Confirmation {
    /// The digest of the applied bundle's list of items.
    items: String,
    /// The current attempt, until the bundle is confirmed.
    pub unconfirmed: Option<Attempt>,
    /// The bundle that the site has reverted.
    pub revert: Option<Revert>,
}

impl Confirmation {
    /// Returns the revert of an offered bundle. A changed bundle or another rollout starts without one.
    pub fn revert_of(&self, OfferedBundle { hub, bundle, terms }: OfferedBundle<'_>) -> Option<&Revert> {
        self.revert.as_ref().filter(|revert| {
            // If the hub names no rollout, only an offer of another bundle in between reveals a new one.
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
    /// The confirmation of the applied bundle. Topics: [`topics`].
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
