//! Decides which query results an agent saves to disk, and when it writes them. The agent uses the saved results if no
//! server is reachable at its next start.
//!
//! Each result has its own file. A [`SavedResultKind::Restriction`] is written at once, because otherwise the agent
//! could restart after a power cut with an older, more permissive version. Lists of service instances change far more
//! often, so their writes share a budget that limits wear on flash memory. An unchanged result is never written again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Instant;
use crate::digest::Digest;
use crate::state::tables::Index;
use crate::token_bucket::{Rate, TokenBucket};

/// The unit in which a file system allocates space.
const FILE_SYSTEM_BLOCK_BYTES: usize = 4096;

/// How long the writer waits before it retries a failed disk write. It also waits this long when instance lists have
/// used up their write budget (`INSTANCE_LIST_WRITE_RATE`).
const WRITE_DELAY: Duration = Duration::from_secs(60);

/// How many lists of service instances may be written to disk per second. All lists share this limit.
const INSTANCE_LIST_WRITE_RATE: Rate = Rate { per_second: 1.0 / 60.0, burst: 100.0 };

/// The kind of a saved query result. Each kind has its own size limit. Add new variants only at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SavedResultKind {
    /// A result that determines what is allowed: certificates, CA roots, intentions, routes or permissions.
    Restriction,
    /// The instances to which a proxy connects.
    ProxyInstances,
    /// The instances of a service that was looked up in DNS.
    DnsInstances,
    /// What a template has read from another datacenter.
    TemplateData,
}

impl SavedResultKind {
    fn bytes_max(self) -> usize {
        match self {
            SavedResultKind::Restriction => 4 << 20,
            SavedResultKind::ProxyInstances | SavedResultKind::DnsInstances | SavedResultKind::TemplateData => 1 << 20,
        }
    }

    /// How long a saved result is kept while it is not pinned (see `SavedQueryResults::pin`). The period is measured in
    /// agent uptime, because the wall clock may be wrong.
    fn retention(self) -> Duration {
        match self {
            SavedResultKind::Restriction | SavedResultKind::ProxyInstances | SavedResultKind::TemplateData => {
                Duration::from_secs(10 * 60)
            }
            SavedResultKind::DnsInstances => Duration::from_secs(7 * 24 * 3600),
        }
    }
}

/// A query result that is saved to disk. It can contain private keys, so the type does not implement `Debug`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedResult {
    /// The kind of query result in `value`.
    pub class: SavedResultKind,
    /// Identifies the token and the settings for which `value` is valid.
    pub context: Digest,
    /// The encoded result.
    pub value: Vec<u8>,
}

impl SavedResult {
    fn disk_bytes(&self) -> usize {
        (self.value.len() / FILE_SYSTEM_BLOCK_BYTES + 1) * FILE_SYSTEM_BLOCK_BYTES
    }
}

/// A counter that increases with each update of a `SavedQueryResults`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UpdateCount(u64);

/// Concurrent queries for the same result can finish out of order. This struct holds the two numbers that
/// `SavedQueryResults::update` needs to recognize an outdated response.
#[derive(Clone, Copy, Debug)]
pub struct ResponseOrder {
    /// The value of `SavedQueryResults::current_update_count` when the request was sent. It shows whether another
    /// response has been recorded since.
    pub updates_at_request: UpdateCount,
    /// The index of the response.
    pub index: Index,
}

/// A write or removal of the file that holds one saved result.
pub struct FileWrite {
    /// The key of the saved result whose file changes.
    pub key: Digest,
    /// The new content; `None` removes the file.
    pub record: Option<Arc<SavedResult>>,
    revision: UpdateCount,
}

/// The next step for the disk writer task.
pub enum WriterStep {
    /// Write or remove a result's file, and then call [`SavedQueryResults::finish_write`].
    Write(FileWrite),
    /// Wait until the `SavedQueryResults` changes, or until the given time, if any.
    Wait(Option<Instant>),
}

struct Entry {
    class: SavedResultKind,
    record: Option<Arc<SavedResult>>,
    users: usize,
    released: Instant,
    /// Responses can arrive out of order. To recognize outdated ones, the entry remembers two numbers for the newest
    /// response that it has recorded: the value of `SavedQueryResults::current_update_count` just after recording it,
    /// and its query index. `None` until the first response after startup.
    newest: Option<(UpdateCount, Index)>,
    /// Set while a change to `record` is waiting to be written to disk. Cleared when the write attempt has finished,
    /// even if it failed.
    ///
    /// The value is `SavedQueryResults::current_update_count` at the time of the latest change. It shows whether
    /// `record` has changed again during a write.
    unwritten: Option<UpdateCount>,
    retry_at: Option<Instant>,
}

impl Entry {
    fn new(class: SavedResultKind, now: Instant) -> Entry {
        Entry { class, record: None, users: 0, released: now, newest: None, unwritten: None, retry_at: None }
    }

    fn expiry(&self) -> Option<Instant> {
        (self.users == 0 && self.record.is_some()).then(|| self.released + self.class.retention())
    }

    fn must_be_kept(&self) -> bool {
        self.users > 0 || self.record.is_some() || self.unwritten.is_some() || self.retry_at.is_some()
    }
}

/// The query results that an agent has saved for use while no server is reachable, by key.
#[derive(Default)]
pub struct SavedQueryResults {
    entries: BTreeMap<Digest, Entry>,
    revision: UpdateCount,
    instance_writes: TokenBucket,
}

impl SavedQueryResults {
    /// Adds a record that was read from disk.
    pub fn insert_from_disk(&mut self, now: Instant, key: Digest, record: SavedResult) {
        let fits = self.disk_bytes_excluding(record.class, &key) + record.disk_bytes() <= record.class.bytes_max();
        let entry = Entry::new(record.class, now);
        self.entries.insert(key, Entry { record: Some(Arc::new(record)), ..entry });
        if !fits {
            self.replace(&key, None);
        }
    }

    /// Pins the result for `key`, so that it does not expire and is not evicted. Several callers can pin the same
    /// result.
    pub fn pin(&mut self, now: Instant, key: Digest, class: SavedResultKind) {
        self.entries.entry(key).or_insert_with(|| Entry::new(class, now)).users += 1;
    }

    /// Removes one pin from the result for `key`. Once no pin is left, the result can expire or be evicted.
    pub fn unpin(&mut self, now: Instant, key: &Digest) {
        if let Some(entry) = self.entries.get_mut(key) {
            (entry.users, entry.released) = (entry.users.saturating_sub(1), now);
        }
    }

    /// Returns the saved result for `key`, if it was saved for the token and the settings that `context` identifies.
    pub fn get(&self, key: &Digest, context: &Digest) -> Option<Arc<SavedResult>> {
        self.entries.get(key)?.record.clone().filter(|record| record.context == *context)
    }

    /// The number of updates so far. Read it before sending a request, and pass it as
    /// [`ResponseOrder::updates_at_request`] with the response.
    pub fn current_update_count(&self) -> UpdateCount {
        self.revision
    }

    /// Saves `record` as the result for `key`, or removes that result if `record` is `None`. The caller must have
    /// pinned `key` with `SavedQueryResults::pin`.
    ///
    /// Does nothing if a newer response has already been recorded.
    ///
    /// Returns `false` if `record` exceeds the size limit. The previous record is then removed.
    pub fn update(&mut self, key: &Digest, record: Option<SavedResult>, order: ResponseOrder) -> bool {
        let Some(entry) = self.entries.get_mut(key) else { return true };
        // Two requests can be in flight at once, and the older response can arrive last. Ignore it in that case.
        //
        // A lower index alone does not prove that a response is older, because the index decreases when a cluster is
        // rebuilt. So a response is never ignored if its request was sent after the newest response had arrived.
        if entry.newest.is_some_and(|(revision, index)| order.updates_at_request < revision && order.index < index) {
            return true;
        }
        // A `Restriction` file holds access rules. If the agent failed to read the file at startup, the entry is empty
        // but the file may still be on disk. The next start could then load outdated rules from it. To prevent that,
        // the first response for an empty entry always overwrites or removes the file, even if nothing seems to have
        // changed.
        let may_have_unread_file =
            entry.class == SavedResultKind::Restriction && entry.newest.is_none() && entry.record.is_none();
        self.revision.0 += 1;
        entry.newest = Some((self.revision, order.index));
        if entry.record.as_deref() == record.as_ref() && !may_have_unread_file {
            return true;
        }
        let fits = record.as_ref().is_none_or(|record| self.evict_to_fit(key, record));
        self.replace(key, record.filter(|_| fits));
        fits
    }

    /// Whether the result for `key` has a change that waits to be written to disk. Returns `false` once a write was
    /// attempted, even if it failed.
    pub fn has_pending_write(&self, key: &Digest) -> bool {
        self.entries.get(key).is_some_and(|entry| entry.unwritten.is_some())
    }

    /// Returns the next step for the task that writes saved results to disk.
    pub fn next_writer_step(&mut self, now: Instant) -> WriterStep {
        self.remove_expired(now);
        let due = self.entries.iter().filter_map(|(key, entry)| {
            let retry = entry.retry_at.filter(|at| *at <= now).map(|_| self.revision);
            Some((entry.class != SavedResultKind::Restriction, entry.unwritten.or(retry)?, *key, entry.record.clone()))
        });
        match due.min_by_key(|(uses_budget, revision, ..)| (*uses_budget, *revision)) {
            Some((true, ..)) if !self.instance_writes.try_take(INSTANCE_LIST_WRITE_RATE, now) => {
                WriterStep::Wait(Some(now + WRITE_DELAY))
            }
            Some((_, revision, key, record)) => WriterStep::Write(FileWrite { key, record, revision }),
            None => {
                let deadlines = self.entries.values().flat_map(|entry| [entry.expiry(), entry.retry_at]);
                WriterStep::Wait(deadlines.flatten().min())
            }
        }
    }

    /// Records the end of a write. A failed write is repeated later.
    pub fn finish_write(&mut self, now: Instant, write: &FileWrite, has_succeeded: bool) {
        if let Some(entry) = self.entries.get_mut(&write.key) {
            entry.unwritten.take_if(|changed| *changed <= write.revision);
            entry.retry_at = (!has_succeeded).then(|| now + WRITE_DELAY);
        }
    }

    fn replace(&mut self, key: &Digest, record: Option<SavedResult>) {
        self.revision.0 += 1;
        if let Some(entry) = self.entries.get_mut(key) {
            (entry.record, entry.unwritten) = (record.map(Arc::new), Some(self.revision));
        }
    }

    fn remove_expired(&mut self, now: Instant) {
        let expired = self.entries.iter().filter(|(_, entry)| entry.expiry().is_some_and(|at| at <= now));
        let expired: Vec<Digest> = expired.map(|(key, _)| *key).collect();
        expired.iter().for_each(|key| self.replace(key, None));
        self.entries.retain(|_, entry| entry.must_be_kept());
    }

    fn disk_bytes_excluding(&self, class: SavedResultKind, key: &Digest) -> usize {
        let others = self.entries.iter().filter(|(other, entry)| *other != key && entry.class == class);
        others.filter_map(|(_, entry)| entry.record.as_deref()).map(SavedResult::disk_bytes).sum()
    }

    /// Makes room for `record` within the size limit of its `SavedResultKind`. Evicts results of the same kind that no
    /// caller is using (see `SavedQueryResults::pin`), oldest first. Returns whether `record` then fits.
    fn evict_to_fit(&mut self, key: &Digest, record: &SavedResult) -> bool {
        let Some(room) = record.class.bytes_max().checked_sub(record.disk_bytes()) else { return false };
        while self.disk_bytes_excluding(record.class, key) > room {
            let of_class = self.entries.iter().filter(|(_, entry)| entry.class == record.class);
            let unused = of_class.filter_map(|(key, entry)| Some((entry.expiry()?, *key)));
            let Some((_, oldest)) = unused.min() else { return false };
            self.replace(&oldest, None);
        }
        true
    }
}

#[cfg(test)]
mod tests;
