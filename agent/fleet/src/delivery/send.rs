//! The hub's side of delivery: sends one site its updates and the chunks of its blobs.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use agent_cluster::wan::exchange::encode_message_head;
use agent_cluster::wan::site_connections::until_closed;
use agent_core::digest::Digest;
use agent_core::state::State;
use agent_core::state::blob::BlobRef;
use agent_core::state::bundle::RevisionId;
use agent_core::trailer;
use agent_fleet_records::applied::upcoming::ReleaseManifests;
use agent_fleet_records::delivery::{
    BYTES_PER_FETCH_MAX, BundleApplyOptions, BundleUpdate, BundleVersion, CHUNKS_PER_FETCH_MAX, ChunkId,
};
use agent_fleet_records::release::transfer::ReleaseChunks;
use agent_fleet_records::rollout::{RolloutRecords, TargetRevisions};
use agent_fleet_records::{registry, window};
use agent_fleet_rules::repair::OfferedReleases;
use agent_raft::ReadMode;
use agent_runtime::env::Stream;
use tokio::io::AsyncWriteExt;
use tokio::time::sleep;

use super::BundleSender;
use super::offer::{DeliveryStreamState, NextBundleOffer, Prefetch};
use crate::quota::with_transfer_timeout;

/// The delay before a retry while there is no leader or no buffer space.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl BundleSender {
    /// Sends an update now and after each change, until the site ends the stream. `from` identifies the bundle that the
    /// site already has.
    pub(crate) async fn send_updates(
        &self,
        site: &str,
        from: BundleVersion,
        mut stream: Box<dyn Stream>,
    ) -> io::Result<()> {
        let mut changed = self.context.store.watch(&[
            TargetRevisions::topic(),
            registry::site_record_topic(site),
            window::maintenance_windows_topic(),
        ]);
        let mut transitions = self.windows.transitions.subscribe();
        let mut offered =
            DeliveryStreamState { version: from, source: None, prefetch: Prefetch::default(), changed_from: None };
        loop {
            // An offer expires if the maintenance window closes before the site applies it. Withdraw the offer by
            // ending the stream. The site then subscribes again, and reports which bundle it has.
            if self.has_offer_expired(site, &offered) {
                return Ok(());
            }
            // Boxed, so that a waiting connection needs little memory.
            Box::pin(self.send_update(site, &mut offered, &mut stream)).await?;
            tokio::select! {
                biased;
                () = until_closed(&mut stream) => return Ok(()),
                () = &mut changed => {}
                Ok(()) = transitions.changed() => {}
            }
        }
    }

    async fn send_update(
        &self,
        site: &str,
        offered: &mut DeliveryStreamState,
        stream: &mut Box<dyn Stream>,
    ) -> io::Result<()> {
        if self.next_bundle_offer(&self.context.store.snapshot(), site, offered).await.is_some() {
            while self.try_send_update(site, offered, stream).await?.is_none() {
                sleep(RETRY_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Sends the site its next update. Returns `Some(())` if the update was sent, or if there was nothing to send.
    /// Returns `None` if the hub has no buffer space for the update at present, so the caller should retry.
    async fn try_send_update(
        &self,
        site: &str,
        offered: &mut DeliveryStreamState,
        stream: &mut Box<dyn Stream>,
    ) -> io::Result<Option<()>> {
        self.wait_for_read_barrier().await;
        let state = self.context.store.snapshot();
        let Some(NextBundleOffer { source, prefetch }) = self.next_bundle_offer(&state, site, offered).await else {
            return Ok(Some(()));
        };
        let bundle = source.as_ref().map(|source| source.bundle_for_site(site));
        let version = bundle.as_ref().map_or(offered.version, |bundle| bundle.position);
        if offered.source.is_none() || version != offered.version || prefetch != offered.prefetch {
            let update = match bundle {
                Some(bundle) => {
                    let base = self.offered_bundle(&state, site, offered, &bundle).await;
                    self.bundles.encoded_bundle_update(&state, base.as_deref(), &bundle)?
                }
                None => encode_message_head(&BundleUpdate::unchanged(version), 0)?.into(),
            };
            let is_change = offered.changed_from.is_some() || version.items != offered.version.items;
            let mut terms = BundleApplyOptions {
                prefetch: prefetch.blobs.clone(),
                prefetch_releases: prefetch.releases.as_deref().cloned().unwrap_or_default(),
                ..self.bundle_apply_options(&state, version.revision, is_change)
            };
            // What a repair has left of the site's bundle is as bad a fallback as an undone revision.
            terms.undone.extend(
                self.revision_lost_in_repair(&state, site, offered.version.revision).map(|_| offered.version.revision),
            );
            drop(state);
            let Some(_reserved) = self.context.buffers.reserve(update.len()) else { return Ok(None) };
            let message = append_apply_options(&update, &terms)?;
            with_transfer_timeout(message.len(), stream.write_all(&message)).await?;
        }
        if version.items != offered.version.items {
            offered.changed_from = Some(offered.version.revision);
        }
        (offered.version, offered.source, offered.prefetch) = (version, source.or(offered.source.take()), prefetch);
        Ok(Some(()))
    }

    /// Returns the rollout details to send with an update to `revision`.
    ///
    /// Pass true for `is_change` if this update, or an earlier one on the same stream, changes the site's items. The
    /// details then also list the revisions that the hub has undone. The site needs that list only if it has to revert
    /// the new items. A site that merely reconnects has no new items, so it does not get the list.
    fn bundle_apply_options(&self, state: &State, revision: RevisionId, is_change: bool) -> BundleApplyOptions {
        let Some(targets) = self.registry.current_target_revisions(state) else { return BundleApplyOptions::default() };
        let undone = targets.rollout().undone_revisions().filter(|_| is_change).collect();
        BundleApplyOptions { undone, ..targets.bundle_options_for(revision) }
    }

    /// Waits until this server has applied every write that was acknowledged before the call. Concurrent callers share
    /// a read barrier.
    async fn wait_for_read_barrier(&self) {
        let started = &self.barriers_started;
        let before = started.load(Ordering::SeqCst);
        let mut done = self.barriers_done.lock().await;
        while *done <= before {
            let number = started.fetch_add(1, Ordering::SeqCst) + 1;
            match Box::pin(self.context.consensus.barrier(ReadMode::Quorum)).await {
                Ok(()) => *done = number,
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Returns the requested chunks, concatenated. Returns `None` unless all of the chunks belong to the site's current
    /// bundle, or to a bundle that the site may prefetch or has lost in a repair.
    pub(crate) async fn read_chunks_for_site(&self, site: &str, chunks: &[ChunkId]) -> Option<Vec<u8>> {
        let state = self.context.store.snapshot();
        let bundle = self
            .load_target_bundle_source(&state, site)
            .await
            .filter(|_| chunks.len() <= CHUNKS_PER_FETCH_MAX)?
            .bundle_for_site(site);
        let upcoming = self.bundle_of_active_rollout(&state, site).await;
        let lost = self.load_source_from_before_repair(&state, site).await.map(|source| source.bundle_for_site(site));
        let mut data = Vec::new();
        for chunk in chunks {
            data.extend(
                [&bundle].into_iter().chain(&upcoming).chain(&lost).find_map(|bundle| bundle.chunk(&state, chunk))?,
            );
            if data.len() > BYTES_PER_FETCH_MAX {
                return None;
            }
        }
        Some(data)
    }

    /// Whether `blob` is a release file in the site's bundle, or in one that the site may prefetch.
    ///
    /// Checks the bundles of two revisions: the site's target revision and the fleet's stable revision. The stable
    /// revision counts too, because the site may still be running it. That is the case while delivery is on hold, while
    /// the site has not been given its target revision yet, or after it has rejected that revision.
    pub(crate) async fn is_release_file_of_site(&self, site: &str, blob: &BlobRef) -> bool {
        let state = self.context.store.snapshot();
        let bundles = &self.bundles;
        let Some(record) = self.registry.site(site) else { return false };
        let stable = state.rollout_head().map(|head| head.stable);
        for revision in self.registry.target_revision(&state, site).into_iter().chain(stable) {
            let source = bundles.load_bundle_source(&state, revision, site, record.clone()).await;
            if source.is_some_and(|source| {
                state.downloadable_release_blobs(&source.bundle_for_site(site).bundle.items).contains(blob)
            }) {
                return true;
            }
        }
        let upcoming = self.bundle_of_active_rollout(&state, site).await;
        upcoming.is_some_and(|upcoming| state.downloadable_release_blobs(&upcoming.bundle.items).contains(blob))
    }

    /// Returns the releases of the site's target revision, once their digest is not `known`.
    pub(crate) async fn wait_for_releases(&self, site: &str, known: &str) -> OfferedReleases {
        let mut changed = self.context.store.watch(&[TargetRevisions::topic(), registry::site_record_topic(site)]);
        loop {
            self.wait_for_read_barrier().await;
            let state = self.context.store.snapshot();
            if let Some(bundle) = self.load_target_bundle_source(&state, site).await.map(|it| it.bundle_for_site(site))
            {
                let revision = bundle.bundle.revision;
                let manifests = ReleaseManifests::of(&bundle.bundle.items);
                let digest = Digest::of(&trailer::encode(&(revision, &manifests))).hex();
                if digest != known {
                    return OfferedReleases { digest, revision, releases: manifests.read(&state) };
                }
            }
            drop(state);
            (&mut changed).await;
        }
    }
}

/// Appends the apply options `terms` to an encoded update as a JSON trailer, and adjusts the update's length prefix.
fn append_apply_options(update: &[u8], terms: &BundleApplyOptions) -> io::Result<Vec<u8>> {
    let trailer = if trailer::is_default(terms) { Vec::new() } else { trailer::encode(terms) };
    let mut message = [update, &trailer].concat();
    let length = u32::try_from(message.len() - 4).map_err(io::Error::other)?;
    message[..4].copy_from_slice(&length.to_be_bytes());
    Ok(message)
}
