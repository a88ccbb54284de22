//! The site leader's task that applies the desired state.
//!
//! The task applies the bundle that the hub offers. While there is no offer, for example because the hub is
//! unreachable, the site stays on the bundle that it applied last. The task then only undoes local edits to the items
//! of that bundle.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::ServerError;
use agent_cluster::leader::Leader;
use agent_core::backoff::Backoff;
use agent_core::state::blob::{self, BlobRef};
use agent_core::state::document::OPS_MAX;
use agent_core::state::tables::Collection;
use agent_core::state::{Command, Refusal, State};
use agent_core::watch::Topic;
use agent_fleet_records::applied::confirmation::{
    self, ConfirmationRecord, RevertRecord, command_to_apply_offered_bundle, command_to_update_withdrawn_flag,
};
use agent_fleet_records::applied::limits::{SiteLimits, validation_needs_content};
use agent_fleet_records::applied::replaced_keys::{
    commands_to_drop_saved_keys, commands_to_save_key, keys_replaced_by,
};
use agent_fleet_records::applied::upcoming::{ReleaseManifests, UpcomingReleases, command_to_set_upcoming_releases};
use agent_fleet_records::applied::{AppliedRecords, plan, transfer};
use agent_fleet_records::datacenters::DatacenterTargets;
use agent_fleet_records::delivery::ChunkId;
use agent_fleet_records::desired::{Bundle, ItemKind, check_bundle};
use agent_fleet_records::window::prefetch;
use agent_monitor_rules::node_status::problem::RejectedRevision;
use tokio::time::sleep;

use super::receive::BundleOffer;
use super::{BundleReceiver, run_cpu_work};

/// The delay after a failure.
const APPLY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

/// The delay before a local change to a hub-managed item is reverted. Each revert is a write, so the delay limits how
/// many such writes a local client can cause.
const REVERT_DELAY: Duration = Duration::from_secs(1);

/// How often the leader looks for newly written keys to save. A client that never stops writing must not block a bundle.
const KEY_SAVING_ROUNDS_MAX: usize = 8;

/// The maximum length of a rejection reason, in characters.
const REASON_CHARS_MAX: usize = 500;

#[derive(Debug, thiserror::Error)]
pub(super) enum ApplyError {
    /// The site rejected the bundle. The error lasts until the bundle or the site's configuration changes.
    #[error("{0}")]
    Rejected(String),
    #[error("the hub's target has changed")]
    Superseded,
    #[error("could not transfer the content: {0}")]
    Transfer(#[from] io::Error),
    #[error(transparent)]
    Server(#[from] ServerError),
}

/// The approximate number of bytes that validating or planning a bundle reads.
pub(super) fn estimate_bytes_to_read(bundle: &Bundle) -> u64 {
    let read = bundle.items.iter().filter(|((kind, _), _)| *kind != ItemKind::PluginFile);
    read.map(|(_, content)| content.size + 256).sum()
}

impl BundleReceiver {
    /// Applies the desired state whenever this server is the leader.
    pub async fn apply_desired_state(self: Arc<Self>) {
        loop {
            self.context.leader_scope().run_for_one_term(|leader| self.run_desired_state_loop(leader)).await;
            self.set_rejected_revision(None);
        }
    }

    async fn run_desired_state_loop(&self, leader: Leader) -> Infallible {
        let mut offers = self.offer.subscribe();
        let mut settings = self.limits.subscribe();
        let mut backoff = APPLY_BACKOFF;
        let mut is_rejected = false;
        loop {
            let topics = [&[Topic::documents(Collection::Site)][..], &confirmation::bundle_status_topics()].concat();
            let changed = self.context.store.watch(&topics);
            let edited = self
                .context
                .store
                .watch(&plan::topics_of_bundle_items(&self.context.store.snapshot().applied_bundle()));
            if [offers.has_changed(), settings.has_changed()].iter().any(|changed| matches!(changed, Ok(true))) {
                (backoff, is_rejected) = (APPLY_BACKOFF, false);
            }
            let offer = offers.borrow_and_update().clone();
            let limits = settings.borrow_and_update().clone();
            let result = match limits {
                Some(limits) => Box::pin(self.reconcile_desired_state(&leader, offer, &limits, &mut is_rejected)).await,
                None => Ok(()),
            };
            if let Err(error) = &result {
                tracing::warn!(%error, "could not apply the desired state from the hub; retrying in {:?}", backoff.delay());
            }
            tokio::select! {
                biased;
                Ok(()) = offers.changed() => offers.mark_changed(),
                Ok(()) = settings.changed() => settings.mark_changed(),
                () = changed => {}
                () = sleep(backoff.delay()), if result.is_err() => {
                    backoff.next_delay();
                }
                () = async { edited.await; sleep(REVERT_DELAY).await }, if result.is_ok() => backoff.reset(),
            }
        }
    }

    /// Makes one attempt to bring the site to its desired state.
    ///
    /// `limits` defines what the site accepts from its hub. If the site rejects `offer`, this method sets
    /// `is_rejected`, so that later calls skip the offer. The caller clears the flag when the offer or the limits
    /// change.
    async fn reconcile_desired_state(
        &self,
        leader: &Leader,
        offer: Option<Arc<BundleOffer>>,
        limits: &Arc<SiteLimits>,
        is_rejected: &mut bool,
    ) -> Result<(), ApplyError> {
        let provider = self.managing_hub();
        let offer = offer.filter(|offer| Some(&offer.hub) == provider.as_ref());
        if provider.is_none() {
            self.set_rejected_revision(None);
        }
        let has_data =
            |state: &State| state.applied_bundle_record().is_some() || transfer::has_blobs_of_former_hub(state);
        if offer.is_none() && !self.context.store.read(has_data) {
            return Ok(());
        }
        leader.barrier().await?;
        if let Some(release) = self.context.store.read(plan::command_to_delete_bundle_records) {
            leader.update(release).await?;
            tracing::info!("stopped the definitions from a hub that this site has left");
        }
        for command in self.context.store.read(commands_to_drop_saved_keys) {
            leader.update(command).await?;
        }
        if self.context.store.read(transfer::has_blobs_of_former_hub) {
            self.delete_unreferenced_blobs(leader, &Bundle::default(), &[]).await?;
        }
        // A new primary's first rollout has not reached this datacenter yet, which keeps what the former one has sent.
        let is_premature = |offer: &Arc<BundleOffer>| {
            offer.bundle.revision == 0
                && self.context.store.read(|state| {
                    !state.has_hub() && state.applied_bundle_record().is_some_and(|applied| applied.hub != offer.hub)
                })
        };
        if let Some(offer) = offer.filter(|offer| !*is_rejected && !is_premature(offer)) {
            let revision = offer.bundle.revision;
            self.rejected.send_if_modified(|last| last.take_if(|last| last.revision != revision).is_some());
            if self.is_bundle_blocked_by_revert(leader, &offer).await? {
                return self.revert_local_changes(leader, limits).await;
            }
            let result = self.apply_offered_bundle(leader, &offer, limits).await;
            self.store_upcoming_releases(leader, &offer, limits, &result).await?;
            match result {
                Ok(()) => {
                    self.set_rejected_revision(None);
                    self.prefetch(leader, &offer).await?;
                }
                Err(ApplyError::Superseded) => {}
                Err(ApplyError::Rejected(reason)) => {
                    *is_rejected = true;
                    let error = reason.replace(char::is_control, " ").chars().take(REASON_CHARS_MAX).collect();
                    self.set_rejected_revision(Some(RejectedRevision { revision, error }));
                    return self.revert_local_changes(leader, limits).await;
                }
                Err(error) => return Err(error),
            }
            return Ok(());
        }
        // The definitions go on, because a new primary may take over. The keys belong to this datacenter again.
        if self.context.store.read(State::is_datacenter_hub_removed) {
            return Ok(());
        }
        self.revert_local_changes(leader, limits).await
    }

    /// Returns whether the site refuses to apply the offered bundle, because it has tried that bundle before and
    /// reverted it.
    ///
    /// May also write to the replicated state: the record of the site's last revert has an `is_withdrawn` flag, which
    /// says that the hub no longer offers the reverted bundle. This method updates that flag to match `offer`.
    async fn is_bundle_blocked_by_revert(&self, leader: &Leader, offer: &BundleOffer) -> Result<bool, ApplyError> {
        if let Some(command) =
            self.context.store.read(|state| command_to_update_withdrawn_flag(state, offer.as_offered_bundle()))
        {
            leader.update(command).await?;
        }
        Ok(self
            .context
            .store
            .read(State::bundle_confirmation)
            .find_revert_record(offer.as_offered_bundle())
            .is_some_and(RevertRecord::is_retry_blocked))
    }

    fn set_rejected_revision(&self, rejected: Option<RejectedRevision>) {
        self.rejected.send_if_modified(|last| {
            let is_new = *last != rejected;
            if let Some(RejectedRevision { revision, error }) = rejected.as_ref().filter(|_| is_new) {
                tracing::warn!(revision, %error, "rejected the desired state from the hub");
            }
            *last = rejected;
            is_new
        });
    }

    /// Transfers, validates and applies an offered bundle. The bundle is validated before its large blobs cross the
    /// uplink.
    async fn apply_offered_bundle(
        &self,
        leader: &Leader,
        offer: &Arc<BundleOffer>,
        limits: &Arc<SiteLimits>,
    ) -> Result<(), ApplyError> {
        let bundle = &offer.bundle;
        check_bundle(&bundle.items).map_err(|error| ApplyError::Rejected(error.to_string()))?;
        self.delete_unreferenced_blobs(leader, bundle, &offer.terms.prefetch).await?;
        let validated = bundle.items.iter().filter(|((kind, _), _)| validation_needs_content(*kind));
        let first = validated.map(|(_, content)| *content);
        let inline = bundle.items.values().filter(|content| offer.inline.contains_key(&content.digest)).copied();
        self.store_blobs(leader, offer, inline.collect(), true).await?;
        self.store_blobs(leader, offer, first.collect(), false).await?;
        let state = self.context.store.snapshot();
        let checked = Arc::clone(offer);
        let site = Arc::clone(limits);
        run_cpu_work(estimate_bytes_to_read(bundle), move || site.check(&state, &checked.bundle))
            .await
            .map_err(|error| ApplyError::Rejected(error.to_string()))?;
        self.store_blobs(leader, offer, bundle.items.values().copied().collect(), false).await?;
        let trusts_open_connection = self.must_confirm_over_existing_connection(offer).await?;
        let state = self.save_replaced_keys(leader, offer).await?;

        let planned = Arc::clone(offer);
        let site = Arc::clone(limits);
        let before = state.applied_bundle_record();
        let planning = move || {
            command_to_apply_offered_bundle(
                &state,
                planned.as_offered_bundle(),
                &site.permissions,
                trusts_open_connection,
            )
        };
        let Some(command) = run_cpu_work(estimate_bytes_to_read(bundle), planning)
            .await
            .map_err(|error| ApplyError::Rejected(error.to_string()))?
        else {
            return Ok(());
        };
        if !self.is_current_offer(offer) {
            return Err(ApplyError::Superseded);
        }
        leader.update(command).await.map_err(|error| match error.into() {
            ApplyError::Server(ServerError::Refused(Refusal::Other(reason))) => ApplyError::Rejected(reason),
            other => other,
        })?;
        match before == self.context.store.read(State::applied_bundle_record) {
            true => tracing::warn!("reverted local changes to the keys, policies or plugins that the hub manages"),
            false => tracing::info!(hub = offer.hub, revision = bundle.revision, "applied the desired state"),
        }
        Ok(())
    }

    /// Saves the site's own keys that the offered bundle is about to replace, including those that are written meanwhile.
    /// Returns the state from which to plan the change.
    async fn save_replaced_keys(&self, leader: &Leader, offer: &Arc<BundleOffer>) -> Result<Arc<State>, ApplyError> {
        for _ in 0..KEY_SAVING_ROUNDS_MAX {
            let state = self.context.store.snapshot();
            let searched = Arc::clone(&state);
            let planned = Arc::clone(offer);
            let search = move || keys_replaced_by(&searched, &planned.bundle);
            let unsaved = run_cpu_work(estimate_bytes_to_read(&offer.bundle), search).await;
            if unsaved.is_empty() {
                return Ok(state);
            }
            drop(state);
            let now_ms = self.context.env.clock.wall_ms();
            for key in unsaved {
                for command in
                    self.context.store.read(|state| commands_to_save_key(state, &key, offer.bundle.revision, now_ms))
                {
                    leader.update(command).await?;
                }
            }
        }
        Ok(self.context.store.snapshot())
    }

    /// Gives the nodes the releases of a bundle that the site has rejected, or that waits for its maintenance window.
    async fn store_upcoming_releases(
        &self,
        leader: &Leader,
        offer: &Arc<BundleOffer>,
        limits: &SiteLimits,
        applied: &Result<(), ApplyError>,
    ) -> Result<(), ApplyError> {
        let upcoming = match applied {
            Ok(()) => UpcomingReleases { due: None, releases: offer.terms.prefetch_releases.clone() },
            Err(ApplyError::Rejected(_)) => UpcomingReleases {
                due: Some((offer.bundle.revision, Duration::from_secs(offer.terms.timeout_seconds).into())),
                releases: ReleaseManifests::of(&offer.bundle.items),
            },
            Err(_) => return Ok(()),
        };
        let mut is_wanted =
            self.context.store.read(|state| upcoming.releases.are_new_and_permitted(state, &limits.permissions));
        if is_wanted {
            match self.store_blobs(leader, offer, upcoming.releases.blobs(), false).await {
                Err(ApplyError::Superseded) => return Ok(()),
                Err(ApplyError::Rejected(_)) => is_wanted = false,
                stored => stored?,
            }
        }
        if let Some(command) =
            self.context.store.read(|state| command_to_set_upcoming_releases(state, is_wanted.then_some(upcoming)))
        {
            leader.update(command).await?;
        }
        Ok(())
    }

    /// Downloads and stores the content that the hub has announced, ahead of the site's next maintenance window.
    async fn prefetch(&self, leader: &Leader, offer: &Arc<BundleOffer>) -> Result<(), ApplyError> {
        let mut blobs: BTreeSet<BlobRef> = prefetch::truncate_to_limits(offer.terms.prefetch.iter().copied()).collect();
        self.context.store.read(|state| blobs.retain(|blob| !state.has_blob(blob)));
        let bytes: u64 = blobs.iter().map(|blob| blob.size).sum();
        match self.store_blobs(leader, offer, blobs, false).await {
            Ok(()) if bytes > 0 => tracing::info!(bytes, "downloaded content ahead of the maintenance window"),
            Ok(()) | Err(ApplyError::Superseded) => {}
            // Only log the error. Returning it would cause a retry, which would download the same rejected content
            // again.
            Err(ApplyError::Rejected(error)) => {
                tracing::warn!(error, "could not download ahead of the maintenance window")
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn is_current_offer(&self, offer: &Arc<BundleOffer>) -> bool {
        self.offer.borrow().as_ref().is_some_and(|current| Arc::ptr_eq(current, offer))
    }

    /// Stores the chunks of `blobs` that the site does not have yet. If `is_inline` is set, takes the data from `offer`
    /// instead of downloading it.
    ///
    /// If the hub sends a new offer during a download, the download is canceled. A Raft write that stores chunks is
    /// never canceled, so no such write is still in flight when this method returns.
    async fn store_blobs(
        &self,
        leader: &Leader,
        offer: &Arc<BundleOffer>,
        blobs: BTreeSet<BlobRef>,
        is_inline: bool,
    ) -> Result<(), ApplyError> {
        let mut offers = self.offer.subscribe();
        for batch in self.context.store.read(|state| transfer::missing_chunk_batches(state, &blobs)) {
            let data = if is_inline {
                let content = |chunk: ChunkId| offer.inline.get(&chunk.digest).cloned().unwrap_or_default();
                batch.chunks().into_iter().flat_map(content).collect()
            } else {
                self.context.consensus.check_space(batch.size() as u64).map_err(ServerError::from)?;
                tokio::select! {
                    biased;
                    _ = offers.wait_for(|now| now.as_ref().is_none_or(|now| !Arc::ptr_eq(now, offer))) => {
                        return Err(ApplyError::Superseded);
                    }
                    data = offer.download_chunks(&batch) => data?,
                }
            };
            let ops = batch.ops_to_store(&data, self.context.env.clock.wall_ms()).ok_or_else(digest_mismatch_error)?;
            leader.update(Command::Documents(ops)).await?;
        }
        for blob in blobs {
            let state = self.context.store.snapshot();
            let now_ms = self.context.env.clock.wall_ms();
            if state.has_blob(&blob) {
                continue;
            }
            let Ok(seal) = run_cpu_work(blob.size, move || blob::verify_and_mark_complete(&state, &blob, now_ms)).await
            else {
                for ops in
                    self.context.store.read(|state| blob::ops_to_delete_blob(state, &blob.digest)).chunks(OPS_MAX)
                {
                    leader.update(Command::Documents(ops.to_vec())).await?;
                }
                return Err(digest_mismatch_error());
            };
            leader.update(Command::Documents(vec![seal])).await?;
        }
        Ok(())
    }

    async fn delete_unreferenced_blobs(
        &self,
        leader: &Leader,
        target: &Bundle,
        upcoming: &[BlobRef],
    ) -> Result<(), ApplyError> {
        for ops in self.context.store.read(|state| transfer::ops_to_delete_unused_blobs(state, target, upcoming)) {
            leader.update(Command::Documents(ops)).await?;
        }
        Ok(())
    }

    /// Undoes local changes to the items of the applied bundle. This works without a connection to the hub.
    async fn revert_local_changes(&self, leader: &Leader, limits: &Arc<SiteLimits>) -> Result<(), ApplyError> {
        let state = self.context.store.snapshot();
        let limits = Arc::clone(limits);
        let Some(applied) = state.applied_bundle_record() else { return Ok(()) };
        let bundle = state.applied_bundle();
        let planned = run_cpu_work(estimate_bytes_to_read(&bundle), move || {
            // Revert nothing if the site's limits have been tightened and no longer allow the applied bundle.
            limits.check(&state, &bundle).ok()?;
            plan::command_to_apply_bundle(&state, &applied.hub, &bundle, &limits.permissions).ok()?
        });
        if let Some(command) = planned.await {
            leader.update(command).await?;
            tracing::warn!("reverted local changes to the keys, policies or plugins that the hub manages");
        }
        Ok(())
    }
}

fn digest_mismatch_error() -> ApplyError {
    ApplyError::Rejected("the hub sent content that does not match its digest".to_owned())
}
