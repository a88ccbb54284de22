//! The numbers of revisions and rollouts, which are not reused after a restore.
//!
//! A cluster that restores its own backup knows the highest numbers that it has issued. A replacement cluster cannot
//! learn those numbers: the site that runs the highest revision may be offline, and a site could report any number. A
//! replacement cluster therefore continues numbering from the Unix time in seconds. A hub issues fewer than one number
//! per second on average, so the Unix time exceeds every number issued by the lost cluster or by an earlier
//! replacement.

use serde::{Deserialize, Serialize};

use super::desired::RevisionId;
use super::desired::store::newest_revision_id;
use crate::state::State;
use crate::state::tables::{Collection, Document, UnixMs};

const SETTING_ID: &str = "fleet-numbers";

/// A Unix time in seconds. A clock that shows an earlier time has not been set.
const PLAUSIBLE_SECONDS_MIN: u64 = 1_700_000_000;

/// Without a usable clock, the numbering skips ahead by `NUMBERING_GAP` times a random factor of up to
/// `GAP_FACTOR_MAX`.
const NUMBERING_GAP: u64 = 100_000;
const GAP_FACTOR_MAX: u64 = 10_000;

/// The highest numbers that may have been issued.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct HighestNumbers {
    revision: RevisionId,
    rollout: u64,
}

impl HighestNumbers {
    fn of(state: &State) -> HighestNumbers {
        let document = state.document(Collection::Setting, SETTING_ID).value;
        let stored: HighestNumbers =
            document.and_then(|document| serde_json::from_str(&document.text).ok()).unwrap_or_default();
        HighestNumbers {
            revision: stored.revision.max(newest_revision_id(state)),
            rollout: stored.rollout.max(state.rollout_head().map_or(0, |head| head.rollout.id)),
        }
    }
}

/// The number for the next revision.
pub fn next_revision_id(state: &State) -> RevisionId {
    HighestNumbers::of(state).revision.saturating_add(1)
}

/// The number for the next rollout.
pub(crate) fn next_rollout_id(state: &State) -> u64 {
    HighestNumbers::of(state).rollout.saturating_add(1)
}

/// The circumstances of a restore.
#[derive(Clone, Copy)]
pub(crate) struct RestoreFacts {
    /// Whether the backup is from another cluster.
    pub is_foreign: bool,
    pub now_ms: UnixMs,
    pub random: u64,
}

/// Returns a document that reserves any numbers that may have been issued since the backup `saved` was taken. Returns
/// `None` if there are no numbers to reserve. This function is part of `apply`, so changing its result requires a new
/// feature level.
pub(crate) fn reservation_document(saved: &State, live: &State, facts: RestoreFacts) -> Option<Document> {
    let (backup, running) = (HighestNumbers::of(saved), HighestNumbers::of(live));
    let has_lost_history = facts.is_foreign && saved.is_hub() || running.revision < backup.revision;
    let reserve = |known: u64| if has_lost_history { skip_unknown_numbers(known, facts) } else { known };
    let revision = reserve(backup.revision.max(running.revision));
    let rollout = reserve(backup.rollout.max(running.rollout));
    let text = format!(r#"{{"Revision":{revision},"Rollout":{rollout}}}"#);
    (revision > 0).then(|| Document::new(Collection::Setting, SETTING_ID, text.into()))
}

fn skip_unknown_numbers(known: u64, facts: RestoreFacts) -> u64 {
    match facts.now_ms / 1000 {
        seconds if seconds > known.max(PLAUSIBLE_SECONDS_MIN) => seconds,
        _ => known.saturating_add(NUMBERING_GAP * (1 + facts.random % GAP_FACTOR_MAX)),
    }
}
