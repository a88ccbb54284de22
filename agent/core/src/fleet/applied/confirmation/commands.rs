//! The Raft commands that apply an offered bundle, and that confirm or revert it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{
    Attempt, CONFIRMATION_ID, Confirmation, FALLBACK_ID, OfferedBundle, Outcome, Revert, RevertStage, Timeout,
};
use crate::digest::Digest;
use crate::fleet::applied::limits::{ContentError, HubPermissions, SiteLimits};
use crate::fleet::applied::plan::{bundle_ops, delete_record_op, guarded_bundle_command, put_record_op};
use crate::fleet::blob::BlobRef;
use crate::fleet::delivery::BundleVersion;
use crate::fleet::desired::{Bundle, ItemKind, RevisionId};
use crate::state::bundle::BundleOp;
use crate::state::tables::{Collection, DocumentOp};
use crate::state::{Command, State};

/// The bundle that a revert restores. It is stored as a list of changes to the bundle that is being reverted.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Fallback {
    hub: String,
    revision: RevisionId,
    /// The items that differ. An item without content is not part of the restored bundle.
    changes: Vec<(ItemKind, String, Option<BlobRef>)>,
    /// Whether the hub has undone the revision.
    #[serde(default)]
    is_undone: bool,
    /// The last confirmed bundle, if this fallback is itself unconfirmed. A site reverts to this fallback first and to
    /// the confirmed bundle second, because the confirmed bundle is older and may lack a file that the uplink needs.
    #[serde(default)]
    next: Option<Box<Fallback>>,
}

impl Fallback {
    fn between(applied: &Bundle, hub: String, confirmed: &Bundle) -> Fallback {
        let keys: BTreeSet<_> = applied.items.keys().chain(confirmed.items.keys()).collect();
        let changed = keys.into_iter().filter(|key| applied.items.get(*key) != confirmed.items.get(*key));
        let changes = changed.map(|key| (key.0, key.1.clone(), confirmed.items.get(key).copied())).collect();
        Fallback { hub, revision: confirmed.revision, changes, is_undone: false, next: None }
    }

    /// Returns the fallback of an offered bundle, or `None` if the bundle needs no confirmation.
    fn for_offer(state: &State, offer: OfferedBundle<'_>, applied: &Bundle) -> Option<Fallback> {
        let is_undone = |hub: &str, bundle: &Bundle| hub == offer.hub && offer.terms.undone.contains(&bundle.revision);
        let between = |from: &Bundle, hub: String, to: &Bundle| Fallback {
            is_undone: is_undone(&hub, to),
            ..Fallback::between(from, hub, to)
        };
        let applied_hub = state.applied_bundle_record().map_or_else(|| offer.hub.to_owned(), |record| record.hub);
        let previous = between(offer.bundle, applied_hub, applied);
        // Ignore the stored fallback while the site runs an undone revision as a last resort. In that case, the stored
        // fallback is the bundle that the site has reverted, not a confirmed bundle.
        let is_trying_last_resort = previous.is_undone && state.bundle_confirmation().revert.is_some();
        let Some(stored) = Fallback::load(state).filter(|_| !is_trying_last_resort) else { return Some(previous) };
        let (hub, confirmed) = stored.restore_confirmed(applied.clone());
        (confirmed.items != offer.bundle.items).then(|| match previous.is_undone {
            true => between(offer.bundle, hub, &confirmed),
            false => Fallback { next: Some(Box::new(between(applied, hub, &confirmed))), ..previous },
        })
    }

    /// Returns the last confirmed bundle, and the hub that provided it.
    fn restore_confirmed(mut self, applied: Bundle) -> (String, Bundle) {
        match self.next.take() {
            Some(next) => next.restore(self.restore(applied).1),
            None => self.restore(applied),
        }
    }

    /// Loads the stored fallback, or returns `None` if the applied bundle is already confirmed. The existence of the
    /// fallback document is not enough, because a leader of version 0.7 may have left an outdated document behind.
    fn load(state: &State) -> Option<Fallback> {
        state.bundle_confirmation().unconfirmed?;
        serde_json::from_str(&state.document(Collection::Applied, FALLBACK_ID).value?.text).ok()
    }

    /// Returns the bundle, and the hub that provided it.
    fn restore(self, mut applied: Bundle) -> (String, Bundle) {
        for (kind, name, content) in self.changes {
            match content {
                Some(content) => applied.items.insert((kind, name), content),
                None => applied.items.remove(&(kind, name)),
            };
        }
        (self.hub, Bundle { revision: self.revision, ..applied })
    }
}

impl Attempt {
    /// Selects the long last-resort timeout if `fallback` is a revision that the hub has undone. However, if reverting
    /// the attempted bundle has repaired the uplink before, the normal timeout applies, because there is no reason to
    /// wait for hours a second time.
    fn with_fallback(self, fallback: &Fallback) -> Attempt {
        Attempt { timeout: Timeout { is_last_resort: fallback.is_undone && self.faults == 0, ..self.timeout }, ..self }
    }
}

/// Returns the blobs that a revert needs in addition to those of the applied bundle.
pub(in crate::fleet::applied) fn fallback_blobs(state: &State) -> impl Iterator<Item = Digest> + use<> {
    let (first, next) = Fallback::load(state).map(|fallback| (fallback.changes, fallback.next)).unwrap_or_default();
    first
        .into_iter()
        .chain(next.into_iter().flat_map(|next| next.changes))
        .filter_map(|(_, _, content)| Some(content?.digest))
}

/// Returns the command that applies `ops` and replaces the confirmation. The command has no effect if the applied
/// bundle or the confirmation has changed since `state` was read.
fn command_with_confirmation(state: &State, mut ops: Vec<BundleOp>, confirmation: &Confirmation) -> Option<Command> {
    let (collection, id) = (Collection::Applied, CONFIRMATION_ID.to_owned());
    let index = state.document(collection, &id).value.map_or(0, |stored| stored.modify_index);
    ops.push(BundleOp::Document(DocumentOp::Expect { collection, id, index }));
    ops.push(put_record_op(CONFIRMATION_ID, confirmation));
    ops.extend(confirmation.unconfirmed.is_none().then(|| delete_record_op(collection, FALLBACK_ID.to_owned())));
    guarded_bundle_command(state, ops)
}

/// Returns the command that records whether the hub still offers the reverted bundle. Returns `None` if the record is
/// already up to date.
pub fn record_offer_status_command(state: &State, offer: OfferedBundle<'_>) -> Option<Command> {
    let mut confirmation = state.bundle_confirmation();
    let is_withdrawn = confirmation.revert_of(offer).is_none();
    confirmation.revert.as_mut().filter(|revert| revert.is_withdrawn != is_withdrawn)?.is_withdrawn = is_withdrawn;
    command_with_confirmation(state, Vec::new(), &confirmation)
}

/// Returns the command that applies an offered bundle. The bundle must be validated, and its blobs must be stored.
/// Returns `None` if the state already matches, or if the site has reverted the bundle and still refuses to apply it.
/// Set `trusts_open_connection` if the site cannot open a second connection to the hub.
///
/// # Errors
/// The content of an item is missing or invalid.
pub fn apply_offer_command(
    state: &State,
    offer: OfferedBundle<'_>,
    allowed: &HubPermissions,
    trusts_open_connection: bool,
) -> Result<Option<Command>, ContentError> {
    let OfferedBundle { hub, bundle, terms } = offer;
    let (current, applied) = (state.bundle_confirmation(), state.applied_bundle());
    let earlier = current.revert_of(offer);
    if earlier.is_some_and(Revert::blocks_bundle) {
        return Ok(None);
    }
    let mut ops = bundle_ops(state, hub, bundle, allowed)?;
    if applied.items == bundle.items {
        return Ok(guarded_bundle_command(state, ops));
    }
    let attempt = Attempt {
        rollout: terms.rollout,
        timeout: Timeout { seconds: terms.timeout_seconds, is_last_resort: false },
        // If the currently applied bundle is unconfirmed, copy `trusts_open_connection` from that bundle's attempt and
        // ignore the caller's value. The unconfirmed bundle may itself be the reason why new connections fail.
        trusts_open_connection: current.unconfirmed.map_or(trusts_open_connection, |last| last.trusts_open_connection),
        ..Attempt::default()
    };
    let attempt = earlier.map_or(attempt, |Revert { attempt: last, .. }| Attempt {
        rollout: last.rollout,
        reverts: last.reverts,
        faults: last.faults,
        ..attempt
    });
    let fallback = Fallback::for_offer(state, offer, &applied);
    ops.extend(fallback.as_ref().map(|fallback| put_record_op(FALLBACK_ID, fallback)));
    let unconfirmed = fallback.map(|fallback| attempt.with_fallback(&fallback));
    let items = BundleVersion::of(bundle).items.hex();
    Ok(command_with_confirmation(state, ops, &Confirmation { items, unconfirmed, revert: None }))
}

/// Why a site cannot revert to its fallback bundle.
#[derive(Debug, thiserror::Error)]
pub enum RevertError {
    /// The content of the fallback bundle is missing, because a leader of version 0.7 has deleted it.
    #[error("the content of the previous revision is no longer stored")]
    MissingContent,
    /// The site's configuration has changed and rejects the bundle. The string is the reason for the rejection.
    #[error("the site's configuration no longer permits the previous revision: {0}")]
    NotPermitted(String),
    /// The content of an item is invalid.
    #[error(transparent)]
    Content(#[from] ContentError),
}

/// The command that records the outcome of a [`super::Watch`].
///
/// # Errors
/// The outcome is a revert, and the site cannot restore its fallback bundle.
pub fn record_outcome_command(
    state: &State,
    outcome: &Outcome,
    limits: &SiteLimits,
) -> Result<Option<Command>, RevertError> {
    let mut confirmation = state.bundle_confirmation();
    let release = |revert| Revert { stage: RevertStage::Released, ..revert };
    match outcome {
        Outcome::Reverted { reason, is_fault } => return revert_command(state, reason, *is_fault, limits),
        Outcome::Confirmed => confirmation.unconfirmed = None,
        Outcome::UplinkRecovered => confirmation.revert = confirmation.revert.map(Revert::blamed),
        Outcome::OutageContinued => confirmation.revert = confirmation.revert.map(Revert::acquitted),
        Outcome::RetryDue => confirmation.revert = confirmation.revert.map(release),
    }
    Ok(command_with_confirmation(state, Vec::new(), &confirmation))
}

fn revert_command(
    state: &State,
    reason: &str,
    is_fault: bool,
    limits: &SiteLimits,
) -> Result<Option<Command>, RevertError> {
    let (record, current) = (state.applied_bundle_record().unwrap_or_default(), state.bundle_confirmation());
    let (attempt, mut fallback) = current.unconfirmed.zip(Fallback::load(state)).ok_or(RevertError::MissingContent)?;
    let attempt = Attempt { timeout: Timeout { is_last_resort: false, ..attempt.timeout }, ..attempt };
    let (applied, next, is_undone) = (state.applied_bundle(), fallback.next.take(), fallback.is_undone);
    let (hub, bundle) = fallback.restore(applied.clone());
    // If the revert restores a revision that the hub has undone, the currently applied bundle becomes the next
    // fallback. The site keeps the undone revision only if that revision repairs the uplink.
    let next = is_undone.then(|| Fallback::between(&bundle, record.hub.clone(), &applied)).or(next.map(|next| *next));
    if !bundle.items.values().all(|content| state.has_blob(content)) {
        return Err(RevertError::MissingContent);
    }
    limits.check(state, &bundle).map_err(|error| RevertError::NotPermitted(error.to_string()))?;
    let revert = Revert {
        hub: record.hub,
        revision: record.revision,
        reason: reason.to_owned(),
        items: record.items,
        attempt: Attempt { reverts: attempt.reverts.saturating_add(1), ..attempt },
        stage: RevertStage::Recovering,
        is_withdrawn: false,
    };
    // If the site reverts twice in a row, keep the record of the first revert, because that record names the bundle
    // that the hub offers.
    let revert = current.revert.or(Some(if is_fault { revert.blamed() } else { revert }));
    let mut ops = bundle_ops(state, &hub, &bundle, &limits.permissions)?;
    ops.extend(next.as_ref().map(|next| put_record_op(FALLBACK_ID, next)));
    let (items, unconfirmed) = (BundleVersion::of(&bundle).items.hex(), next.map(|next| attempt.with_fallback(&next)));
    // Drop the record if it names the bundle that is being restored. This happens when a site leaves an undone revision
    // and runs the reverted bundle again.
    let revert = revert.filter(|revert| revert.items != items);
    Ok(command_with_confirmation(state, ops, &Confirmation { items, unconfirmed, revert }))
}
