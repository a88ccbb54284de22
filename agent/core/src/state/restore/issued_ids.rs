//! The numbers of revisions and rollouts, which are not reused after a restore.
//!
//! A cluster that restores its own backup knows the highest numbers that it has issued. A replacement cluster cannot
//! learn those numbers: the site that runs the highest revision may be offline, and a site could report any number. A
//! replacement cluster therefore continues numbering from the Unix time in seconds. A hub issues fewer than one number
//! per second on average, so the Unix time exceeds every number issued by the lost cluster or by an earlier
//! replacement.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::state::State;
use crate::state::bundle::RevisionId;
use crate::state::restore::delivery_hold::ROLLOUT_HEAD_ID;
use crate::state::tables::{Collection, Document, UnixMs};

const HIGHEST_IDS_DOCUMENT_ID: &str = "fleet-numbers";

/// The earliest plausible Unix time, in seconds. A clock that shows an earlier time has not been set.
const PLAUSIBLE_UNIX_SECONDS_MIN: u64 = 1_700_000_000;

/// The unit of a random jump in revision and rollout numbers.
///
/// After a restore, the hub must not reuse a number that the lost cluster has issued. It normally avoids that by
/// jumping to the current Unix time in seconds. If the clock is not set or is too far behind, the numbers instead jump
/// ahead by this value times a random factor from 1 to `RANDOM_ID_JUMP_FACTOR_MAX`.
const RANDOM_ID_JUMP_UNIT: u64 = 100_000;
const RANDOM_ID_JUMP_FACTOR_MAX: u64 = 10_000;

/// The highest revision number and rollout number that count as used. After a restore, they may be higher than any
/// number that the hub has really issued.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct HighestIssuedIds {
    revision: RevisionId,
    rollout: u64,
}

impl HighestIssuedIds {
    fn from_state(state: &State) -> HighestIssuedIds {
        let document = state.document(Collection::Setting, HIGHEST_IDS_DOCUMENT_ID).value;
        let stored: HighestIssuedIds =
            document.and_then(|document| serde_json::from_str(&document.text).ok()).unwrap_or_default();
        HighestIssuedIds {
            revision: stored.revision.max(newest_revision_id(state)),
            rollout: stored.rollout.max(latest_rollout_id(state)),
        }
    }
}

/// Returns the number of the newest stored revision. That revision is never deleted, so its number is not reused.
pub fn newest_revision_id(state: &State) -> RevisionId {
    let newest = state.documents_with_id_prefix(Collection::Revision, "0").last();
    newest.and_then(|(_, header)| number_at(header, "/ID")).unwrap_or(0)
}

fn latest_rollout_id(state: &State) -> u64 {
    let head = state.document(Collection::Rollout, ROLLOUT_HEAD_ID).value;
    head.and_then(|head| number_at(&head, "/Rollout/ID")).unwrap_or(0)
}

fn number_at(document: &Document, pointer: &str) -> Option<u64> {
    serde_json::from_str::<Value>(&document.text).ok()?.pointer(pointer)?.as_u64()
}

/// The number for the next revision.
pub fn next_revision_id(state: &State) -> RevisionId {
    HighestIssuedIds::from_state(state).revision.saturating_add(1)
}

/// The number for the next rollout.
pub fn next_rollout_id(state: &State) -> u64 {
    HighestIssuedIds::from_state(state).rollout.saturating_add(1)
}

/// The inputs that determine how far revision and rollout numbers skip ahead after a restore.
#[derive(Clone, Copy)]
pub(crate) struct IdReservationInputs {
    /// Whether the backup is from another cluster.
    pub is_foreign: bool,
    pub now_ms: UnixMs,
    pub random: u64,
}

/// Prevents the reuse of revision and rollout numbers after a restore. `saved` is the state in the backup, and `live`
/// is the state that it replaces.
///
/// The hub may have issued more numbers since the backup was taken. The returned document records the highest numbers
/// that count as used, so that new numbers continue above them. Returns `None` if there are no numbers to reserve.
///
/// This function is part of `apply`, so changing its result requires a new feature level.
pub(crate) fn reserved_ids_document(saved: &State, live: &State, facts: IdReservationInputs) -> Option<Document> {
    let backup = HighestIssuedIds::from_state(saved);
    let running = HighestIssuedIds::from_state(live);
    let has_lost_history = facts.is_foreign && saved.is_hub() || running.revision < backup.revision;
    let reserve = |known: u64| if has_lost_history { skip_possibly_used_ids(known, facts) } else { known };
    let revision = reserve(backup.revision.max(running.revision));
    let rollout = reserve(backup.rollout.max(running.rollout));
    let text = format!(r#"{{"Revision":{revision},"Rollout":{rollout}}}"#);
    (revision > 0).then(|| Document::new(Collection::Setting, HIGHEST_IDS_DOCUMENT_ID, text.into()))
}

fn skip_possibly_used_ids(known: u64, facts: IdReservationInputs) -> u64 {
    match facts.now_ms / 1000 {
        seconds if seconds > known.max(PLAUSIBLE_UNIX_SECONDS_MIN) => seconds,
        _ => known.saturating_add(RANDOM_ID_JUMP_UNIT * (1 + facts.random % RANDOM_ID_JUMP_FACTOR_MAX)),
    }
}
