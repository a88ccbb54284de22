//! Saves the last known query results of proxies and DNS to disk. Both can then work after a restart while no server is
//! reachable. The rules are in [`agent_core::last_known`].
//!
//! All results are also in memory. One task writes the files, so a caller can be canceled at any time.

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
use agent_core::last_known::{Class, Record, ResponseOrder, Revision, Step, Table, Write};
use agent_runtime::env::Env;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep_until, timeout};

pub use files::{Files, SystemFiles};

/// How long a caller waits for a `Class::Restriction` result to be written. The wait is limited so that a new
/// restriction takes effect even if the disk hangs.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// The saved results of an agent.
pub struct LastKnownResults {
    env: Env,
    files: Arc<dyn Files>,
    table: Mutex<Table>,
    /// Wakes the writer.
    changed: Notify,
    /// Wakes the callers that are waiting for a write.
    written: Notify,
    stale_restrictions: AtomicUsize,
}

impl LastKnownResults {
    /// Loads the saved results, and removes the files that are not usable.
    pub async fn load(env: Env, files: Arc<dyn Files>) -> Arc<LastKnownResults> {
        let mut table = Table::default();
        for name in list_or_warn(&*files).await {
            // Load only files whose name is a digest. This excludes, for example, the temporary file of an interrupted
            // write.
            if let Ok(key) = Digest::parse(&name) {
                match files.read(&name).await.and_then(|bytes| files::decode(&bytes)) {
                    Ok(record) => {
                        table.load(env.now(), key, record);
                        continue;
                    }
                    Err(error) => tracing::warn!(file = name, %error, "ignoring saved data of proxies or DNS"),
                }
            }
            remove_or_warn(&*files, &name).await;
        }
        let (changed, written, stale_restrictions) = Default::default();
        Arc::new(LastKnownResults { env, files, table: Mutex::new(table), changed, written, stale_restrictions })
    }

    /// Removes all saved results.
    pub async fn erase(files: &dyn Files) {
        for name in list_or_warn(files).await {
            remove_or_warn(files, &name).await;
        }
    }

    /// Returns a handle to the result identified by the strings in `name`.
    pub fn slot(self: &Arc<Self>, class: Class, name: &[&str]) -> Slot {
        let key = digest_of(name);
        self.table.lock().acquire(self.env.now(), key, class);
        Slot { store: Arc::clone(self), key, class }
    }

    /// Returns a result without marking it as used. The arguments are as for [`LastKnownResults::slot`] and
    /// [`Slot::get`].
    pub fn peek(&self, name: &[&str], context: &Digest) -> Option<Arc<Record>> {
        self.table.lock().get(&digest_of(name), context)
    }

    /// Returns the current revision. To save a response, the caller must read the revision before sending the request.
    pub fn revision(&self) -> Revision {
        self.table.lock().revision()
    }

    /// The number of queries that no server has answered yet and that therefore use a saved `Class::Restriction`
    /// result.
    pub fn stale_restrictions(&self) -> usize {
        self.stale_restrictions.load(Ordering::Relaxed)
    }

    /// Writes changed results for as long as the future is polled.
    pub async fn run(self: Arc<Self>) {
        let mut is_failing = false;
        loop {
            let step = self.table.lock().next_step(self.env.now());
            match step {
                Step::Write(write) => {
                    let result = self.write(&write).await;
                    if let (Err(error), false) = (&result, is_failing) {
                        tracing::warn!(%error, "could not save the data that proxies and DNS need after a restart without servers");
                    }
                    is_failing = result.is_err();
                    self.table.lock().finish_write(self.env.now(), &write, result.is_ok());
                    self.written.notify_waiters();
                }
                Step::Wait(deadline) => tokio::select! {
                    biased;
                    () = self.changed.notified() => {}
                    () = sleep_until(self.env.deadline(deadline.unwrap_or(Instant::START))), if deadline.is_some() => {}
                },
            }
        }
    }

    async fn write(&self, write: &Write) -> io::Result<()> {
        let name = write.key.hex();
        let Some(record) = &write.record else { return self.files.remove(&name).await };
        let result = self.files.replace(&name, files::encode(record)).await;
        if result.is_err() && record.class == Class::Restriction {
            // Remove the previous version, because it may allow access that is now denied. A removal succeeds even on a
            // full disk.
            self.files.remove(&name).await?;
        }
        result
    }
}

/// Returns a digest that identifies a sequence of strings.
pub fn digest_of(parts: &[&str]) -> Digest {
    Digest::of(&postcard::to_allocvec(parts).expect("strings can be serialized"))
}

async fn list_or_warn(files: &dyn Files) -> Vec<String> {
    let warn = |error: &io::Error| tracing::warn!(%error, "could not read the saved data of proxies and DNS");
    files.list().await.inspect_err(warn).unwrap_or_default()
}

async fn remove_or_warn(files: &dyn Files, name: &str) {
    if let Err(error) = files.remove(name).await {
        tracing::warn!(%error, "could not remove saved data of proxies or DNS");
    }
}

/// A handle to one saved result. The result is kept while any handle to it exists, and for some time afterward.
pub struct Slot {
    store: Arc<LastKnownResults>,
    key: Digest,
    class: Class,
}

impl Slot {
    /// The store that holds the result.
    pub fn store(&self) -> &LastKnownResults {
        &self.store
    }

    /// Returns the result, if it was saved with the same `context`.
    pub fn get(&self, context: &Digest) -> Option<Arc<Record>> {
        self.store.table.lock().get(&self.key, context)
    }

    /// Replaces the result, or removes it if `value` is `None`. For a `Class::Restriction` result, waits up to
    /// `WRITE_TIMEOUT` for the write, so that a power cut cannot restore the previous version.
    pub async fn set(&self, context: Digest, value: Option<Vec<u8>>, order: ResponseOrder) {
        let (store, record) = (&self.store, value.map(|value| Record { class: self.class, context, value }));
        if !store.table.lock().update(&self.key, record, order) {
            tracing::warn!(class = ?self.class, "not saving data of proxies or DNS: it exceeds the size limit");
        }
        if self.is_unwritten() {
            store.changed.notify_one();
            self.wait_for_restriction_write().await;
        }
    }

    /// For a `Class::Restriction` result, waits for a pending write, which another handle may have started. Returns at
    /// once for other classes.
    pub async fn wait_for_restriction_write(&self) {
        if self.class == Class::Restriction && timeout(WRITE_TIMEOUT, self.wait_until_written()).await.is_err() {
            tracing::warn!("the disk is slow: applying a change of the mesh or of ACLs before it is saved");
        }
    }

    /// Counts a query in [`LastKnownResults::stale_restrictions`] until the guard is dropped. Returns `None` unless the
    /// result is a `Class::Restriction`.
    pub fn mark_stale(&self) -> Option<StaleGuard> {
        (self.class == Class::Restriction).then(|| {
            if self.store.stale_restrictions.fetch_add(1, Ordering::Relaxed) == 0 {
                tracing::warn!("no server has answered: proxies are using saved data, which may be stale");
            }
            StaleGuard(Arc::clone(&self.store))
        })
    }

    fn is_unwritten(&self) -> bool {
        self.store.table.lock().is_unwritten(&self.key)
    }

    async fn wait_until_written(&self) {
        loop {
            let mut written = pin!(self.store.written.notified());
            written.as_mut().enable();
            if !self.is_unwritten() {
                return;
            }
            written.await;
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.store.table.lock().release(self.store.env.now(), &self.key);
        self.store.changed.notify_one();
    }
}

/// Marks a query as using a saved `Class::Restriction` result.
pub struct StaleGuard(Arc<LastKnownResults>);

impl Drop for StaleGuard {
    fn drop(&mut self) {
        if self.0.stale_restrictions.fetch_sub(1, Ordering::Relaxed) == 1 {
            tracing::info!("Proxies no longer use saved data");
        }
    }
}
