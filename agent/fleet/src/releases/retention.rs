//! A hub server's task that deletes unused release files. A file is in use if it belongs to the stable revision, the
//! newest revision, or the source or target revision of the latest rollout. The task sleeps while all files are in use.

use std::collections::BTreeSet;
use std::time::Duration;

use agent_core::digest::Digest;
use agent_core::state::tables::Collection;
use agent_core::watch::Topic;
use agent_fleet_records::release::transfer::ReleaseChunks;
use agent_fleet_records::rollout::TargetRevisions;
use agent_runtime::task::spawn_blocking;
use tokio::time::{sleep, sleep_until};

use super::ReleaseFiles;

/// The delay before each sweep for unused files. The delay lets one sweep cover all changes that a `lictor fleet apply`
/// command makes.
const UNUSED_FILE_SWEEP_DELAY: Duration = Duration::from_secs(60);

impl ReleaseFiles {
    /// Postpones the deletion of an unused release file by a full grace period, because `lictor fleet apply` needs the
    /// file.
    pub fn postpone_release_file_deletion(&self, digest: &Digest) {
        self.retention.lock().postpone_deletion(digest, self.context.env.now());
    }

    pub(super) async fn expire_release_files(&self) {
        let mut files = self.context.release_files.watch_file_presence();
        if files.wait_for(|is_used| *is_used).await.is_err() {
            return;
        }
        let mut changed = self.context.store.watch(&[TargetRevisions::topic(), Topic::documents(Collection::Revision)]);
        loop {
            sleep(UNUSED_FILE_SWEEP_DELAY).await;
            let unused = self.unused_release_files().await.unwrap_or_default();
            let expired = self.retention.lock().take_expired_files(&unused, self.context.env.now());
            self.context.release_files.remove(move |digest| expired.contains(digest)).await;
            let deadline = self.retention.lock().next_expiry();
            let due = async {
                match deadline {
                    Some(at) => sleep_until(self.context.env.to_tokio_instant(at)).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = &mut changed => {}
                Ok(()) = files.changed() => {}
                () = due => {}
            }
        }
    }

    /// Returns the digests of the stored release files that are not in use. Returns `None` at a site, or if the files
    /// or revisions cannot be read.
    async fn unused_release_files(&self) -> Option<BTreeSet<Digest>> {
        if self.hub_for_releases().is_some() {
            return None;
        }
        let stored = self.context.release_files.digests().await.ok()?;
        let state = self.context.store.snapshot();
        let retained = spawn_blocking(move || state.needed_release_files()).await.ok()??;
        Some(&stored - &retained)
    }
}
