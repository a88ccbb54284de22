//! The Raft commands that apply an offered bundle, and that confirm or revert it.

use std::collections::BTreeSet;

use agent_core::digest::Digest;
use agent_core::state::blob::BlobRef;
use agent_core::state::bundle::{BundleOp, RevisionId};
use agent_core::state::tables::{Collection, DocumentOp};
use agent_core::state::{Command, State};
use serde::{Deserialize, Serialize};

use super::{
    ApplyAttempt, BundleConfirmation, CONFIRMATION_DOCUMENT_ID, ConfirmationOutcome, ConfirmationTimeout,
    FALLBACK_BUNDLE_DOCUMENT_ID, OfferedBundle, RevertRecord, RevertStage,
};
use crate::applied::AppliedRecords;
use crate::applied::confirmation::ConfirmationRecord;
use crate::applied::limits::{ContentError, HubPermissions, SiteLimits};
use crate::applied::plan::{delete_record_op, guarded_apply_command, ops_to_apply_bundle, put_applied_record_op};
use crate::delivery::BundleVersion;
use crate::desired::{Bundle, ItemKind};

/// The bundle that a revert restores. It is stored as a list of changes to the bundle that is being reverted.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct FallbackBundle {
    hub: String,
    revision: RevisionId,
    /// The changes that turn the failed bundle into this one. Each has an item's kind, name and content. If the content
    /// is `None`, the item is removed.
    changes: Vec<(ItemKind, String, Option<BlobRef>)>,
    /// Whether the hub has undone `revision`.
    #[serde(default)]
    is_undone: bool,
    /// The bundle to restore if this fallback fails too. It is set if this fallback was itself never confirmed, and it
    /// holds the last confirmed bundle.
    ///
    /// For example, a site confirms bundle A, and then applies B and C without confirming them. If C fails, the site
    /// tries B, and only then A. B comes first, because A may lack a file that the uplink now needs.
    #[serde(default)]
    next: Option<Box<FallbackBundle>>,
}

impl FallbackBundle {
    fn from_difference(applied: &Bundle, hub: String, confirmed: &Bundle) -> FallbackBundle {
        let keys: BTreeSet<_> = applied.items.keys().chain(confirmed.items.keys()).collect();
        let changed = keys.into_iter().filter(|key| applied.items.get(*key) != confirmed.items.get(*key));
        let changes = changed.map(|key| (key.0, key.1.clone(), confirmed.items.get(key).copied())).collect();
        FallbackBundle { hub, revision: confirmed.revision, changes, is_undone: false, next: None }
    }

    /// Decides which bundle the site will revert to if the new bundle in `offer` fails. That is normally `applied`, the
    /// bundle that the site runs now.
    ///
    /// Returns `None` if the new bundle has the same items as the last confirmed bundle. Those items are known to work,
    /// so they need no confirmation and no fallback.
    fn for_offered_bundle(state: &State, offer: OfferedBundle<'_>, applied: &Bundle) -> Option<FallbackBundle> {
        let is_undone = |hub: &str, bundle: &Bundle| hub == offer.hub && offer.terms.undone.contains(&bundle.revision);
        let between = |from: &Bundle, hub: String, to: &Bundle| FallbackBundle {
            is_undone: is_undone(&hub, to),
            ..FallbackBundle::from_difference(from, hub, to)
        };
        let applied_hub = state.applied_bundle_record().map_or_else(|| offer.hub.to_owned(), |record| record.hub);
        let previous = between(offer.bundle, applied_hub, applied);
        // If the applied bundle is unconfirmed, it has a stored fallback. The last confirmed bundle can normally be
        // rebuilt from that fallback.
        //
        // There is one exception. Suppose that the hub has undone revision 2, but the site lost its uplink on revision
        // 1, and is now trying revision 2 again as a last resort. The stored fallback is then revision 1, which has
        // just failed. Ignore it in that case.
        let current = state.bundle_confirmation();
        let is_trying_last_resort = previous.is_undone && current.revert.is_some();
        let Some(stored) =
            FallbackBundle::load(state).filter(|_| current.unconfirmed.is_some() && !is_trying_last_resort)
        else {
            return Some(previous);
        };
        let (hub, confirmed) = stored.rebuild_last_confirmed_bundle(applied.clone());
        (confirmed.items != offer.bundle.items).then(|| match previous.is_undone {
            true => between(offer.bundle, hub, &confirmed),
            false => FallbackBundle { next: Some(Box::new(between(applied, hub, &confirmed))), ..previous },
        })
    }

    /// Rebuilds the last confirmed bundle, and returns `(hub name, bundle)`. Starts from the `applied` bundle, applies
    /// `self.changes`, and then applies the changes of `self.next`, if that is set.
    fn rebuild_last_confirmed_bundle(mut self, applied: Bundle) -> (String, Bundle) {
        match self.next.take() {
            Some(next) => next.rebuild_bundle(self.rebuild_bundle(applied).1),
            None => self.rebuild_bundle(applied),
        }
    }

    /// Loads the fallback from the replicated state.
    ///
    /// Returns `None` once the applied bundle's trial has ended. A fallback document may still exist then, in data that
    /// a leader of version 0.7 has written.
    fn load(state: &State) -> Option<FallbackBundle> {
        state.bundle_confirmation().revertible_attempt()?;
        serde_json::from_str(&state.document(Collection::Applied, FALLBACK_BUNDLE_DOCUMENT_ID).value?.text).ok()
    }

    /// Rebuilds the fallback bundle, by applying `self.changes` to the `applied` bundle. Returns `(hub name, bundle)`.
    fn rebuild_bundle(self, mut applied: Bundle) -> (String, Bundle) {
        for (kind, name, content) in self.changes {
            match content {
                Some(content) => applied.items.insert((kind, name), content),
                None => applied.items.remove(&(kind, name)),
            };
        }
        (self.hub, Bundle { revision: self.revision, ..applied })
    }
}

impl ApplyAttempt {
    /// Selects how long an outage must last before the site reverts from the new bundle to `fallback`.
    ///
    /// `fallback` may be a revision that the hub has undone, and so is known to be bad. The site then waits for hours
    /// (`LAST_RESORT_REVERT_DELAY`) instead of the normal timeout.
    ///
    /// The long wait applies only while `faults` is 0. If the new bundle has already caused a failure, the site knows
    /// that reverting helps, and does not wait for hours again.
    fn with_revert_timeout(self, fallback: &FallbackBundle) -> ApplyAttempt {
        ApplyAttempt {
            timeout: ConfirmationTimeout { is_last_resort: fallback.is_undone && self.faults == 0, ..self.timeout },
            ..self
        }
    }
}

/// Returns the blobs that a revert needs in addition to those of the applied bundle.
pub(in crate::applied) fn blobs_needed_for_revert(state: &State) -> impl Iterator<Item = Digest> + use<> {
    let (first, next) =
        FallbackBundle::load(state).map(|fallback| (fallback.changes, fallback.next)).unwrap_or_default();
    first
        .into_iter()
        .chain(next.into_iter().flat_map(|next| next.changes))
        .filter_map(|(_, _, content)| Some(content?.digest))
}

/// Returns the command that applies `ops` and stores `confirmation`. The command has no effect if the applied bundle or
/// the stored `BundleConfirmation` has changed since `state` was read.
fn command_to_store_confirmation(
    state: &State,
    mut ops: Vec<BundleOp>,
    confirmation: &BundleConfirmation,
) -> Option<Command> {
    let collection = Collection::Applied;
    let id = CONFIRMATION_DOCUMENT_ID.to_owned();
    let index = state.document(collection, &id).value.map_or(0, |stored| stored.modify_index);
    ops.push(BundleOp::Document(DocumentOp::Expect { collection, id, index }));
    ops.push(put_applied_record_op(CONFIRMATION_DOCUMENT_ID, confirmation));
    ops.extend(
        confirmation
            .revertible_attempt()
            .is_none()
            .then(|| delete_record_op(collection, FALLBACK_BUNDLE_DOCUMENT_ID.to_owned())),
    );
    guarded_apply_command(state, ops)
}

/// Returns the command that records whether the hub still offers the bundle that the site has reverted. `offer` is the
/// hub's current offer. Returns `None` if `RevertRecord::is_withdrawn` is already correct.
pub fn command_to_update_withdrawn_flag(state: &State, offer: OfferedBundle<'_>) -> Option<Command> {
    let mut confirmation = state.bundle_confirmation();
    let is_withdrawn = confirmation.find_revert_record(offer).is_none();
    confirmation.revert.as_mut().filter(|revert| revert.is_withdrawn != is_withdrawn)?.is_withdrawn = is_withdrawn;
    command_to_store_confirmation(state, Vec::new(), &confirmation)
}

/// Returns the command that applies the bundle in `offer`. The caller must already have validated the bundle and stored
/// its blobs.
///
/// Returns `None` if the state already matches. Also returns `None` if an earlier revert still blocks the bundle.
///
/// Normally only a new connection to the hub confirms a bundle. Set `trusts_open_connection` if the site cannot open a
/// second connection. The existing connection is then enough.
///
/// # Errors
/// The content of an item is missing or invalid.
pub fn command_to_apply_offered_bundle(
    state: &State,
    offer: OfferedBundle<'_>,
    allowed: &HubPermissions,
    trusts_open_connection: bool,
) -> Result<Option<Command>, ContentError> {
    let OfferedBundle { hub, bundle, terms } = offer;
    let current = state.bundle_confirmation();
    let applied = state.applied_bundle();
    let earlier = current.find_revert_record(offer);
    if earlier.is_some_and(RevertRecord::is_retry_blocked) {
        return Ok(None);
    }
    let mut ops = ops_to_apply_bundle(state, hub, bundle, allowed)?;
    if applied.items == bundle.items {
        return Ok(guarded_apply_command(state, ops));
    }
    let attempt = ApplyAttempt {
        rollout: terms.rollout,
        timeout: ConfirmationTimeout { seconds: terms.timeout_seconds, is_last_resort: false },
        // `trusts_open_connection` is true if new connections to the hub were failing before this bundle arrived. This
        // bundle is then not blamed for the failures.
        //
        // But the site may be running an unconfirmed bundle, which could have caused those failures. In that case,
        // ignore the argument, and reuse the value from before the unconfirmed bundle was applied.
        trusts_open_connection: current.unconfirmed.map_or(trusts_open_connection, |last| last.trusts_open_connection),
        ..ApplyAttempt::default()
    };
    let attempt = earlier.map_or(attempt, |RevertRecord { attempt: last, .. }| ApplyAttempt {
        rollout: last.rollout,
        reverts: last.reverts,
        faults: last.faults,
        ..attempt
    });
    let fallback = FallbackBundle::for_offered_bundle(state, offer, &applied);
    ops.extend(fallback.as_ref().map(|fallback| put_applied_record_op(FALLBACK_BUNDLE_DOCUMENT_ID, fallback)));
    let unconfirmed = fallback.map(|fallback| attempt.with_revert_timeout(&fallback));
    let items = BundleVersion::of(bundle).items.hex();
    Ok(command_to_store_confirmation(state, ops, &BundleConfirmation { items, unconfirmed, trial: None, revert: None }))
}

/// Why a site cannot revert to its fallback bundle.
#[derive(Debug, thiserror::Error)]
pub enum RevertError {
    /// The content of the bundle to revert to is missing, in data that a leader of version 0.7 has written.
    #[error("the content of the previous revision is no longer stored")]
    MissingContent,
    /// The site's configuration has changed, and now rejects the previous bundle. The string is the reason.
    #[error("the site's configuration no longer permits the previous revision: {0}")]
    NotPermitted(String),
    /// The content of an item is invalid.
    #[error(transparent)]
    Content(#[from] ContentError),
}

/// Returns the command that carries out a decision of [`super::ConfirmationStateMachine`], such as confirming or
/// reverting the applied bundle.
///
/// # Errors
/// `outcome` requires a revert, but the site cannot restore its previous bundle.
pub fn command_for_confirmation_outcome(
    state: &State,
    outcome: &ConfirmationOutcome,
    limits: &SiteLimits,
) -> Result<Option<Command>, RevertError> {
    let mut confirmation = state.bundle_confirmation();
    let release = |revert| RevertRecord { stage: RevertStage::Released, ..revert };
    match outcome {
        ConfirmationOutcome::RevertRequired { reason, is_fault } => {
            return command_to_revert_bundle(state, reason, *is_fault, limits);
        }
        ConfirmationOutcome::Confirmed => {
            // Outside a rollout, the hub offers only stable revisions. It does not judge the result of a revert.
            let is_judged = |attempt: &ApplyAttempt| attempt.rollout != 0 && confirmation.revert.is_none();
            confirmation.trial = confirmation.unconfirmed.take().filter(is_judged);
        }
        ConfirmationOutcome::Stable => (confirmation.unconfirmed, confirmation.trial) = (None, None),
        ConfirmationOutcome::UplinkRecovered => {
            confirmation.revert = confirmation.revert.map(RevertRecord::with_failure_blamed_on_bundle)
        }
        ConfirmationOutcome::OutageContinued => {
            confirmation.revert = confirmation.revert.map(RevertRecord::with_outage_not_blamed_on_bundle)
        }
        ConfirmationOutcome::RetryDue => confirmation.revert = confirmation.revert.map(release),
    }
    Ok(command_to_store_confirmation(state, Vec::new(), &confirmation))
}

fn command_to_revert_bundle(
    state: &State,
    reason: &str,
    is_fault: bool,
    limits: &SiteLimits,
) -> Result<Option<Command>, RevertError> {
    let record = state.applied_bundle_record().unwrap_or_default();
    let current = state.bundle_confirmation();
    let (attempt, mut fallback) =
        current.revertible_attempt().zip(FallbackBundle::load(state)).ok_or(RevertError::MissingContent)?;
    let attempt = ApplyAttempt { timeout: ConfirmationTimeout { is_last_resort: false, ..attempt.timeout }, ..attempt };
    let applied = state.applied_bundle();
    let next = fallback.next.take();
    let is_undone = fallback.is_undone;
    let (hub, bundle) = fallback.rebuild_bundle(applied.clone());
    // The site may be reverting to a revision that the hub has undone. That revision is known to be bad, so it is worth
    // keeping only if it repairs the uplink. Save the current bundle as the next fallback, so that the site can come
    // back to it if the uplink stays down.
    let next = is_undone
        .then(|| FallbackBundle::from_difference(&bundle, record.hub.clone(), &applied))
        .or(next.map(|next| *next));
    if !bundle.items.values().all(|content| state.has_blob(content)) {
        return Err(RevertError::MissingContent);
    }
    limits.check(state, &bundle).map_err(|error| RevertError::NotPermitted(error.to_string()))?;
    let revert = RevertRecord {
        hub: record.hub,
        revision: record.revision,
        reason: reason.to_owned(),
        items: record.items,
        attempt: ApplyAttempt { reverts: attempt.reverts.saturating_add(1), ..attempt },
        stage: RevertStage::Recovering,
        is_withdrawn: false,
    };
    // On a first revert, store the `RevertRecord` that was built above. If `is_fault` is true, it also counts a failure
    // against the bundle.
    //
    // But a site can revert twice in a row, from bundle C to B and then to A. On the second revert, keep the record for
    // C instead. The hub still offers C, and that record stops the site from applying C again.
    let revert = current.revert.or(Some(if is_fault { revert.with_failure_blamed_on_bundle() } else { revert }));
    let mut ops = ops_to_apply_bundle(state, &hub, &bundle, &limits.permissions)?;
    ops.extend(next.as_ref().map(|next| put_applied_record_op(FALLBACK_BUNDLE_DOCUMENT_ID, next)));
    let items = BundleVersion::of(&bundle).items.hex();
    let unconfirmed = next.map(|next| attempt.with_revert_timeout(&next));
    // A second revert can lead back to the starting point. For example, the site reverts from revision 1 to revision 2
    // as a last resort. That does not help, so it returns to revision 1. The `RevertRecord` that blocks revision 1 is
    // then obsolete, so drop it.
    let revert = revert.filter(|revert| revert.items != items);
    Ok(command_to_store_confirmation(state, ops, &BundleConfirmation { items, unconfirmed, trial: None, revert }))
}
