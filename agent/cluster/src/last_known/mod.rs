//! Saves the last known query results of proxies and DNS to disk. Proxies and DNS can then work after a restart while
//! no server is reachable. The rules are in [`agent_core::last_known`].
//!
//! Callers only update the results in memory, and a separate task writes the files. Canceling a caller therefore never
//! interrupts a write.

mod files;
#[cfg(test)]
mod tests;

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use agent_core::Instant;
use agent_core::digest::Digest;
use agent_core::last_known::{
    FileWrite, ResponseOrder, SavedQueryResults, SavedResult, SavedResultKind, UpdateCount, WriterStep,
};
use agent_runtime::env::Env;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep_until, timeout};

pub use files::{DataDirFiles, SavedResultFiles};

/// How long a caller waits for a disk write. Callers wait only for results that control access
/// (`SavedResultKind::Restriction`). The limit lets a new restriction take effect even if the disk hangs.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// The query results that an agent has saved for its proxies and DNS.
pub struct LastKnownResults {
    env: Env,
    files: Arc<dyn SavedResultFiles>,
    table: Mutex<SavedQueryResults>,
    /// Wakes the writer.
    changed: Notify,
    /// Wakes the callers that are waiting for a result to be written to disk.
    written: Notify,
    stale_restrictions: AtomicUsize,
}

impl LastKnownResults {
    /// Loads the saved results, and removes the files that are not usable.
    pub async fn load(env: Env, files: Arc<dyn SavedResultFiles>) -> Arc<LastKnownResults> {
        let mut table = SavedQueryResults::default();
        for name in list_files_or_warn(&*files).await {
            // Load only files whose name is a digest. This excludes, for example, the temporary file of an interrupted
            // write.
            if let Ok(key) = Digest::parse(&name) {
                match files.read(&name).await.and_then(|bytes| files::decode(&bytes)) {
                    Ok(record) => {
                        table.insert_from_disk(env.now(), key, record);
                        continue;
                    }
                    Err(error) => tracing::warn!(file = name, %error, "ignoring saved data of proxies or DNS"),
                }
            }
            remove_file_or_warn(&*files, &name).await;
        }
        let (changed, written, stale_restrictions) = Default::default();
        Arc::new(LastKnownResults { env, files, table: Mutex::new(table), changed, written, stale_restrictions })
    }

    /// Removes all saved results.
    pub async fn erase(files: &dyn SavedResultFiles) {
        for name in list_files_or_warn(files).await {
            remove_file_or_warn(files, &name).await;
        }
    }

    /// Returns a handle for reading and updating one saved result. The strings in `name` together form the result's
    /// key.
    pub fn handle_for(self: &Arc<Self>, class: SavedResultKind, name: &[&str]) -> SavedResultHandle {
        let key = digest_of(name);
        self.table.lock().pin(self.env.now(), key, class);
        SavedResultHandle { store: Arc::clone(self), key, class }
    }

    /// Returns the result saved under the key `name`, without marking it as used.
    ///
    /// `context` identifies the caller's token and settings. A result that was saved with another context is not
    /// returned.
    pub fn peek(&self, name: &[&str], context: &Digest) -> Option<Arc<SavedResult>> {
        self.table.lock().get(&digest_of(name), context)
    }

    /// Returns a counter that advances as the saved results are updated. Read the counter before sending a request, and
    /// pass it along when saving the response.
    ///
    /// Concurrent queries can finish out of order. The counter shows whether another response was saved while the
    /// request was in flight, in which case this response may be the older one.
    pub fn current_update_count(&self) -> UpdateCount {
        self.table.lock().current_update_count()
    }

    /// The number of queries that are currently using access-control data from disk (`SavedResultKind::Restriction`). A
    /// query uses the saved data until a server answers it.
    pub fn stale_query_count(&self) -> usize {
        self.stale_restrictions.load(Ordering::Relaxed)
    }

    /// Writes changed results for as long as the future is polled.
    pub async fn run(self: Arc<Self>) {
        let mut is_failing = false;
        loop {
            let step = self.table.lock().next_writer_step(self.env.now());
            match step {
                WriterStep::Write(write) => {
                    let result = self.write(&write).await;
                    if let (Err(error), false) = (&result, is_failing) {
                        tracing::warn!(%error, "could not save the data that proxies and DNS need after a restart without servers");
                    }
                    is_failing = result.is_err();
                    self.table.lock().finish_write(self.env.now(), &write, result.is_ok());
                    self.written.notify_waiters();
                }
                WriterStep::Wait(deadline) => tokio::select! {
                    biased;
                    () = self.changed.notified() => {}
                    () = sleep_until(self.env.to_tokio_instant(deadline.unwrap_or(Instant::START))), if deadline.is_some() => {}
                },
            }
        }
    }

    async fn write(&self, write: &FileWrite) -> io::Result<()> {
        let name = write.key.hex();
        let Some(record) = &write.record else { return self.files.remove(&name).await };
        let result = self.files.replace(&name, files::encode(record)).await;
        if result.is_err() && record.class == SavedResultKind::Restriction {
            // Remove the previous version, because it may allow access that is now denied. A removal succeeds even on a
            // full disk.
            self.files.remove(&name).await?;
        }
        result
    }
}

/// Returns a digest that identifies a sequence of strings.
pub fn digest_of(parts: &[&str]) -> Digest {
    Digest::of(&postcard::to_vec(parts).expect("strings can be serialized"))
}

async fn list_files_or_warn(files: &dyn SavedResultFiles) -> Vec<String> {
    let warn = |error: &io::Error| tracing::warn!(%error, "could not read the saved data of proxies and DNS");
    files.list().await.inspect_err(warn).unwrap_or_default()
}

async fn remove_file_or_warn(files: &dyn SavedResultFiles, name: &str) {
    if let Err(error) = files.remove(name).await {
        tracing::warn!(%error, "could not remove saved data of proxies or DNS");
    }
}

/// A handle to one saved query result. The result is kept while any handle to it exists, and for some time afterward.
pub struct SavedResultHandle {
    store: Arc<LastKnownResults>,
    key: Digest,
    class: SavedResultKind,
}

impl SavedResultHandle {
    /// The store of all saved results, to which this handle belongs.
    pub fn all_results(&self) -> &LastKnownResults {
        &self.store
    }

    /// Returns the saved result, if it was saved with the same `context`. `context` identifies the token and the
    /// settings for which a result is valid.
    pub fn get(&self, context: &Digest) -> Option<Arc<SavedResult>> {
        self.store.table.lock().get(&self.key, context)
    }

    /// Replaces the saved result, or removes it if `value` is `None`. `context` identifies the token and the settings
    /// for which the result is valid.
    ///
    /// Concurrent queries can finish out of order. If `order` shows that a newer response has already been saved, the
    /// saved result does not change.
    ///
    /// For access-control data (`SavedResultKind::Restriction`), waits up to `WRITE_TIMEOUT` for the disk write.
    /// Otherwise a power cut could bring the old data back.
    pub async fn set(&self, context: Digest, value: Option<Vec<u8>>, order: ResponseOrder) {
        let store = &self.store;
        let record = value.map(|value| SavedResult { class: self.class, context, value });
        if !store.table.lock().update(&self.key, record, order) {
            tracing::warn!(class = ?self.class, "not saving data for use during an outage: it exceeds the size limit");
        }
        if self.has_pending_write() {
            store.changed.notify_one();
            self.wait_for_restriction_write().await;
        }
    }

    /// Waits until the newest version of this query result is on disk, for at most `WRITE_TIMEOUT`. Several handles can
    /// refer to the same result, so this also waits for a version that another handle has saved.
    ///
    /// Only access-control data (`SavedResultKind::Restriction`), such as intentions, needs this wait. For any other
    /// kind of result, returns at once.
    pub async fn wait_for_restriction_write(&self) {
        if self.class == SavedResultKind::Restriction
            && timeout(WRITE_TIMEOUT, self.wait_until_written()).await.is_err()
        {
            tracing::warn!("the disk is slow: applying a change of the mesh or of ACLs before it is saved");
        }
    }

    /// Records that a query uses this saved result, because no server has answered. Returns a guard: drop it when the
    /// query stops using the result. [`LastKnownResults::stale_query_count`] reports the number of such queries.
    ///
    /// Only access-control data (`SavedResultKind::Restriction`) is counted. For any other kind of result, returns
    /// `None`.
    pub fn track_stale_query(&self) -> Option<StaleQueryGuard> {
        (self.class == SavedResultKind::Restriction).then(|| {
            if self.store.stale_restrictions.fetch_add(1, Ordering::Relaxed) == 0 {
                tracing::warn!("no server has answered: proxies are using saved data, which may be stale");
            }
            StaleQueryGuard(Arc::clone(&self.store))
        })
    }

    fn has_pending_write(&self) -> bool {
        self.store.table.lock().has_pending_write(&self.key)
    }

    async fn wait_until_written(&self) {
        loop {
            let mut written = pin!(self.store.written.notified());
            written.as_mut().enable();
            if !self.has_pending_write() {
                return;
            }
            written.await;
        }
    }
}

impl Drop for SavedResultHandle {
    fn drop(&mut self) {
        self.store.table.lock().unpin(self.store.env.now(), &self.key);
        self.store.changed.notify_one();
    }
}

/// A guard that a query holds while it uses saved access-control data (`SavedResultKind::Restriction`), which may be
/// stale. `LastKnownResults::stale_query_count` is the number of these guards.
pub struct StaleQueryGuard(Arc<LastKnownResults>);

impl Drop for StaleQueryGuard {
    fn drop(&mut self) {
        if self.0.stale_restrictions.fetch_sub(1, Ordering::Relaxed) == 1 {
            tracing::info!("Proxies no longer use saved data");
        }
    }
}
