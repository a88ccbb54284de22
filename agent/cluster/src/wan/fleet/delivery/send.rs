//! The hub's side of delivery: sends one site its updates and the chunks of its blobs.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use agent_core::fleet::delivery::{BundleVersion, ChunkId, FETCH_BYTES_MAX, FETCH_CHUNKS_MAX};
use agent_core::fleet::registry;
use agent_core::fleet::rollout::Targets;
use agent_core::state::State;
use agent_raft::ReadMode;
use agent_runtime::env::Stream;
use tokio::io::AsyncWriteExt;
use tokio::time::sleep;

use super::bundles::{BundleSource, SiteBundle};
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
        let mut changed = self.deps.store.watch(&[Targets::topic(), registry::topic(site)]);
        let mut sent = None;
        loop {
            // Boxed, so that a waiting connection needs little memory.
            Box::pin(self.send_update(site, from, &mut sent, &mut stream)).await?;
            tokio::select! {
                biased;
                () = until_closed(&mut stream) => return Ok(()),
                () = &mut changed => {}
            }
        }
    }

    async fn send_update(
        &self,
        site: &str,
        from: BundleVersion,
        sent: &mut Option<BundleSource>,
        stream: &mut Box<dyn Stream>,
    ) -> io::Result<()> {
        let is_new = |target: &BundleSource| sent.as_ref() != Some(target);
        if self.target_bundle_source(&self.deps.store.snapshot(), site).await.filter(is_new).is_none() {
            return Ok(());
        }
        loop {
            self.wait_for_read_barrier().await;
            let state = self.deps.store.snapshot();
            let Some(target) = self.target_bundle_source(&state, site).await else { return Ok(()) };
            let bundle = target.bundle(site);
            let base = match sent {
                Some(sent) => Some(sent.bundle(site)),
                None => self.find_bundle(&state, site, from, &bundle).await,
            };
            if sent.is_none() || base.as_ref().is_none_or(|base| base.position != bundle.position) {
                let message = self.delivery.bundles.encoded_update(&state, base.as_deref(), &bundle)?;
                drop((state, base, bundle));
                let Some(_reserved) = self.buffers.reserve(message.len()) else {
                    sleep(RETRY_INTERVAL).await;
                    continue;
                };
                with_transfer_timeout(message.len(), stream.write_all(&message)).await?;
            }
            *sent = Some(target);
            return Ok(());
        }
    }

    async fn target_bundle_source(&self, state: &Arc<State>, site: &str) -> Option<BundleSource> {
        let bundles = &self.delivery.bundles;
        bundles.load_bundle_source(state, bundles.target_revision(state, site)?, site, self.site(site)?).await
    }

    /// The bundle that a connecting site has, if the hub can still compute it.
    async fn find_bundle(
        &self,
        state: &Arc<State>,
        site: &str,
        from: BundleVersion,
        target: &Arc<SiteBundle>,
    ) -> Option<Arc<SiteBundle>> {
        if target.position.items == from.items {
            return Some(Arc::clone(target));
        }
        let source = self.delivery.bundles.load_bundle_source(state, from.revision, site, self.site(site)?).await?;
        Some(source.bundle(site)).filter(|bundle| bundle.position == from)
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
    /// bundle.
    pub(in crate::wan::fleet) async fn chunks_for(&self, site: &str, chunks: &[ChunkId]) -> Option<Vec<u8>> {
        let state = self.deps.store.snapshot();
        let bundle =
            self.target_bundle_source(&state, site).await.filter(|_| chunks.len() <= FETCH_CHUNKS_MAX)?.bundle(site);
        let mut data = Vec::new();
        for chunk in chunks {
            data.extend(bundle.chunk(&state, chunk)?);
            if data.len() > FETCH_BYTES_MAX {
                return None;
            }
        }
        Some(data)
    }
}
