//! The hub's side of delivery: sends one site its updates and the chunks of its blobs.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use agent_core::fleet::blob::BlobRef;
use agent_core::fleet::delivery::{BundleVersion, ChunkId, FETCH_BYTES_MAX, FETCH_CHUNKS_MAX, Terms, Update};
use agent_core::fleet::desired::RevisionId;
use agent_core::fleet::rollout::Targets;
use agent_core::fleet::{registry, trailer, window};
use agent_core::state::State;
use agent_raft::ReadMode;
use agent_runtime::env::Stream;
use tokio::io::AsyncWriteExt;
use tokio::time::sleep;

use super::offer::{NextOffer, StreamOfferState};
use crate::wan::exchange::encode_message_head;
use crate::wan::fleet::Fleet;
use crate::wan::fleet::quota::with_transfer_timeout;
use crate::wan::serving::until_closed;

/// The delay before a retry while there is no leader or no buffer space.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Fleet {
    /// Sends an update now and after each change, until the site ends the stream. `from` identifies the bundle that the
    /// site already has.
    pub(in crate::wan::fleet) async fn send_updates(
        &self,
        site: &str,
        from: BundleVersion,
        mut stream: Box<dyn Stream>,
    ) -> io::Result<()> {
        let mut changed = self.deps.store.watch(&[Targets::topic(), registry::topic(site), window::topic()]);
        let mut transitions = self.windows.transitions.subscribe();
        let mut offered = StreamOfferState { version: from, source: None, prefetch: Vec::new(), changed_from: None };
        loop {
            // Withdraw an expired offer by ending the stream, because sites of every lictor version understand this
            // signal. The site then subscribes again, and reports the bundle that it actually has.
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
        offered: &mut StreamOfferState,
        stream: &mut Box<dyn Stream>,
    ) -> io::Result<()> {
        if self.next_offer(&self.deps.store.snapshot(), site, offered).await.is_some() {
            while self.try_send_update(site, offered, stream).await?.is_none() {
                sleep(RETRY_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Returns `None` if there is no buffer space for the update.
    async fn try_send_update(
        &self,
        site: &str,
        offered: &mut StreamOfferState,
        stream: &mut Box<dyn Stream>,
    ) -> io::Result<Option<()>> {
        self.wait_for_read_barrier().await;
        let state = self.deps.store.snapshot();
        let Some(NextOffer { source, prefetch }) = self.next_offer(&state, site, offered).await else {
            return Ok(Some(()));
        };
        let bundle = source.as_ref().map(|source| source.bundle(site));
        let version = bundle.as_ref().map_or(offered.version, |bundle| bundle.position);
        if offered.source.is_none() || version != offered.version || prefetch != offered.prefetch {
            let update = match bundle {
                Some(bundle) => {
                    let base = self.offered_bundle(&state, site, offered, &bundle).await;
                    self.delivery.bundles.encoded_update(&state, base.as_deref(), &bundle)?
                }
                None => encode_message_head(&Update::unchanged(version), 0)?.into(),
            };
            let is_change = offered.changed_from.is_some() || version.items != offered.version.items;
            let terms = Terms { prefetch: prefetch.clone(), ..self.terms(&state, version.revision, is_change) };
            drop(state);
            let Some(_reserved) = self.buffers.reserve(update.len()) else { return Ok(None) };
            let message = with_terms(&update, &terms)?;
            with_transfer_timeout(message.len(), stream.write_all(&message)).await?;
        }
        if version.items != offered.version.items {
            offered.changed_from = Some(offered.version.revision);
        }
        (offered.version, offered.source, offered.prefetch) = (version, source.or(offered.source.take()), prefetch);
        Ok(Some(()))
    }

    /// Returns the terms that are sent with the offer of a revision. The terms list the undone revisions only if
    /// `is_change` is set. A site that merely reconnects does not need that list, because it applies no change and so
    /// has nothing to revert.
    fn terms(&self, state: &State, revision: RevisionId, is_change: bool) -> Terms {
        let Some(targets) = self.current_targets(state) else { return Terms::default() };
        let undone = targets.rollout().undone_revisions().filter(|_| is_change).collect();
        Terms { undone, ..targets.terms(revision) }
    }

    /// Waits until this server has applied every write that was acknowledged before the call. Concurrent callers share
    /// a read barrier.
    async fn wait_for_read_barrier(&self) {
        let started = &self.delivery.barriers_started;
        let before = started.load(Ordering::SeqCst);
        let mut done = self.delivery.barriers_done.lock().await;
        while *done <= before {
            let number = started.fetch_add(1, Ordering::SeqCst) + 1;
            match Box::pin(self.deps.consensus.barrier(ReadMode::Quorum)).await {
                Ok(()) => *done = number,
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Returns the requested chunks, concatenated. Returns `None` unless all of the chunks belong to the site's current
    /// bundle, or to the bundle that the site may prefetch.
    pub(in crate::wan::fleet) async fn read_chunks_for_site(&self, site: &str, chunks: &[ChunkId]) -> Option<Vec<u8>> {
        let state = self.deps.store.snapshot();
        let bundle =
            self.target_bundle_source(&state, site).await.filter(|_| chunks.len() <= FETCH_CHUNKS_MAX)?.bundle(site);
        let upcoming = self.upcoming_bundle(&state, site).await;
        let mut data = Vec::new();
        for chunk in chunks {
            data.extend(bundle.chunk(&state, chunk).or_else(|| upcoming.as_ref()?.chunk(&state, chunk))?);
            if data.len() > FETCH_BYTES_MAX {
                return None;
            }
        }
        Some(data)
    }

    /// Whether `blob` is a release file in the site's own bundle. Checks both the target revision and the stable
    /// revision. The stable revision matters because the site still runs it while delivery is on hold, or while the
    /// target is waiting or has been rejected.
    pub(in crate::wan::fleet) async fn is_release_file_of_site(&self, site: &str, blob: &BlobRef) -> bool {
        let (state, bundles) = (self.deps.store.snapshot(), &self.delivery.bundles);
        let Some(record) = self.site(site) else { return false };
        let stable = state.rollout_head().map(|head| head.stable);
        for revision in self.target_revision(&state, site).into_iter().chain(stable) {
            let source = bundles.load_bundle_source(&state, revision, site, record.clone()).await;
            if source.is_some_and(|source| state.bundle_downloads(&source.bundle(site).bundle.items).contains(blob)) {
                return true;
            }
        }
        false
    }
}

/// Appends the terms to an encoded update. `update` starts with a length prefix.
fn with_terms(update: &[u8], terms: &Terms) -> io::Result<Vec<u8>> {
    let trailer = if trailer::is_default(terms) { Vec::new() } else { trailer::encode(terms) };
    let mut message = [update, &trailer].concat();
    let length = u32::try_from(message.len() - 4).map_err(io::Error::other)?;
    message[..4].copy_from_slice(&length.to_be_bytes());
    Ok(message)
}
