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

/// The bundle that a revert restores, as its difference from the bundle that it would replace.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Fallback {
    hub: String,
    revision: RevisionId,
    /// The items that differ. An item without content is not part of the restored bundle.
    changes: Vec<(ItemKind, String, Option<BlobRef>)>,
    /// The last confirmed bundle, if this one is unconfirmed too. A site tries its previous bundle first, because an
    /// older one may lack the file that repairs the uplink.
    #[serde(default)]
    next: Option<Box<Fallback>>,
}

impl Fallback {
    fn between(applied: &Bundle, hub: String, confirmed: &Bundle) -> Fallback {
        let keys: BTreeSet<_> = applied.items.keys().chain(confirmed.items.keys()).collect();
        let changed = keys.into_iter().filter(|key| applied.items.get(*key) != confirmed.items.get(*key));
        let changes = changed.map(|key| (key.0, key.1.clone(), confirmed.items.get(key).copied())).collect();
        Fallback { hub, revision: confirmed.revision, changes, next: None }
    }

    /// Returns the last confirmed bundle, and the hub that provided it.
    fn restore_confirmed(mut self, applied: Bundle) -> (String, Bundle) {
        match self.next.take() {
            Some(next) => next.restore(self.restore(applied).1),
            None => self.restore(applied),
        }
    }

    /// Loads the fallback of an unconfirmed bundle. The document alone may be a leftover of a leader of version 0.7.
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

/// Returns the blobs that a revert needs in addition to those of the applied bundle.
pub(in crate::fleet::applied) fn fallback_blobs(state: &State) -> impl Iterator<Item = Digest> + use<> {
    let (first, next) = Fallback::load(state).map(|fallback| (fallback.changes, fallback.next)).unwrap_or_default();
    first
        .into_iter()
        .chain(next.into_iter().flat_map(|next| next.changes))
        .filter_map(|(_, _, content)| Some(content?.digest))
}

/// Returns the command that applies `ops` and replaces the confirmation, unless the bundle or the confirmation has
/// changed since `state`.
fn command_with_confirmation(state: &State, mut ops: Vec<BundleOp>, confirmation: &Confirmation) -> Option<Command> {
    let (collection, id) = (Collection::Applied, CONFIRMATION_ID.to_owned());
    let index = state.document(collection, &id).value.map_or(0, |stored| stored.modify_index);
    ops.push(BundleOp::Document(DocumentOp::Expect { collection, id, index }));
    ops.push(put_record_op(CONFIRMATION_ID, confirmation));
    ops.extend(confirmation.unconfirmed.is_none().then(|| delete_record_op(collection, FALLBACK_ID.to_owned())));
    guarded_bundle_command(state, ops)
}

/// The command that records whether the hub still offers the reverted bundle. `None` if that has not changed.
pub fn track_offer_command(state: &State, offer: OfferedBundle<'_>) -> Option<Command> {
    let mut confirmation = state.bundle_confirmation();
    let is_withdrawn = confirmation.revert_of(offer).is_none();
    confirmation.revert.as_mut().filter(|revert| revert.is_withdrawn != is_withdrawn)?.is_withdrawn = is_withdrawn;
    command_with_confirmation(state, Vec::new(), &confirmation)
}

/// The command that applies a validated offer whose blobs are stored. `None` if the state already matches, or if the
/// site holds the bundle back. Set `trusts_open_connection` if the site cannot open a second connection to the hub.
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
    if earlier.is_some_and(Revert::is_holding) {
        return Ok(None);
    }
    let mut ops = bundle_ops(state, hub, bundle, allowed)?;
    if applied.items == bundle.items {
        return Ok(guarded_bundle_command(state, ops));
    }
    let attempt = Attempt {
        rollout: terms.rollout,
        timeout: Timeout { seconds: terms.timeout_seconds },
        // An unconfirmed bundle may be the reason why new connections fail.
        trusts_open_connection: current.unconfirmed.map_or(trusts_open_connection, |last| last.trusts_open_connection),
        ..Attempt::default()
    };
    let attempt = earlier.map_or(attempt, |Revert { attempt: last, .. }| Attempt {
        rollout: last.rollout,
        reverts: last.reverts,
        faults: last.faults,
        ..attempt
    });
    let applied_hub = state.applied_bundle_record().map_or_else(|| hub.to_owned(), |record| record.hub);
    let confirmed = Fallback::load(state).map(|fallback| fallback.restore_confirmed(applied.clone()));
    let unconfirmed =
        confirmed.as_ref().is_none_or(|(_, confirmed)| confirmed.items != bundle.items).then_some(attempt);
    if unconfirmed.is_some() {
        let next = confirmed.map(|(hub, confirmed)| Box::new(Fallback::between(&applied, hub, &confirmed)));
        ops.push(put_record_op(FALLBACK_ID, &Fallback { next, ..Fallback::between(bundle, applied_hub, &applied) }));
    }
    let items = BundleVersion::of(bundle).items.hex();
    Ok(command_with_confirmation(state, ops, &Confirmation { items, unconfirmed, revert: None }))
}

/// Why a site cannot return to the last confirmed bundle.
#[derive(Debug, thiserror::Error)]
pub enum RevertError {
    /// A leader of version 0.7 has deleted the content.
    #[error("the content of the previous revision is no longer stored")]
    MissingContent,
    /// The site's configuration has changed, and this is the reason why it rejects the bundle now.
    #[error("the site's configuration no longer permits the previous revision: {0}")]
    NotPermitted(String),
    /// The content of an item is invalid.
    #[error(transparent)]
    Content(#[from] ContentError),
}

/// The command that records the outcome of a [`super::Watch`].
///
/// # Errors
/// The outcome is a revert, and the site cannot return to the last confirmed bundle.
pub fn conclude_command(state: &State, outcome: &Outcome, limits: &SiteLimits) -> Result<Option<Command>, RevertError> {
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
    let next = fallback.next.take();
    let (hub, bundle) = fallback.restore(state.applied_bundle());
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
    // The second step of a revert keeps the record of the first, which names the bundle that the hub offers.
    let revert = current.revert.or(Some(if is_fault { revert.blamed() } else { revert }));
    let mut ops = bundle_ops(state, &hub, &bundle, &limits.permissions)?;
    ops.extend(next.as_ref().map(|next| put_record_op(FALLBACK_ID, next)));
    let (items, unconfirmed) = (BundleVersion::of(&bundle).items.hex(), next.map(|_| attempt));
    Ok(command_with_confirmation(state, ops, &Confirmation { items, unconfirmed, revert }))
}
