//! Decides which query results an agent saves to disk, and when it writes them. The agent uses the saved results if no
//! server is reachable at its next start.
//!
//! Each result has its own file. A [`Class::Restriction`] is written at once, because otherwise the agent could restart
//! after a power cut with an older, more permissive version. Lists of service instances change far more often, so their
//! writes share a budget that limits wear on flash memory. An unchanged result is never written again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Instant;
use crate::digest::Digest;
use crate::state::tables::Index;
use crate::token_bucket::{Rate, TokenBucket};

/// The unit in which a file system allocates space.
const BLOCK_BYTES: usize = 4096;

/// The delay before a write is attempted again, after a failure or when the write budget is used up.
const WRITE_DELAY: Duration = Duration::from_secs(60);

/// The budget for writing lists of service instances.
const INSTANCE_LIST_WRITE_RATE: Rate = Rate { per_second: 1.0 / 60.0, burst: 100.0 };

/// The kind of a result. Each class has its own size limit. Add new variants only at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Class {
    /// A result that determines what is allowed: certificates, CA roots, intentions, routes or permissions.
    Restriction,
    /// The instances to which a proxy connects.
    ProxyInstances,
    /// The instances of a service that was looked up in DNS.
    DnsInstances,
}

impl Class {
    fn bytes_max(self) -> usize {
        match self {
            Class::Restriction => 4 << 20,
            Class::ProxyInstances | Class::DnsInstances => 1 << 20,
        }
    }

    /// How long a result is kept while it has no users. The period is measured in agent uptime, because the wall clock
    /// may be wrong.
    fn retention(self) -> Duration {
        match self {
            Class::Restriction | Class::ProxyInstances => Duration::from_secs(10 * 60),
            Class::DnsInstances => Duration::from_secs(7 * 24 * 3600),
        }
    }
}

/// A saved result. It can contain private keys, so the type does not implement `Debug`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The kind of the result.
    pub class: Class,
    /// Identifies the token and the settings for which the result is valid.
    pub context: Digest,
    /// The encoded result.
    pub value: Vec<u8>,
}

impl Record {
    fn disk_bytes(&self) -> usize {
        (self.value.len() / BLOCK_BYTES + 1) * BLOCK_BYTES
    }
}

/// A position in the sequence of a table's updates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Revision(u64);

/// The information needed to order the responses when several queries for the same result run concurrently.
#[derive(Clone, Copy, Debug)]
pub struct ResponseOrder {
    /// The table's revision when the request was sent.
    pub requested: Revision,
    /// The index of the response.
    pub index: Index,
}

/// A change to one file.
pub struct Write {
    /// The key of the result.
    pub key: Digest,
    /// The new content; `None` removes the file.
    pub record: Option<Arc<Record>>,
    revision: Revision,
}

/// What the writer does next.
pub enum Step {
    /// Change a file, and then call [`Table::finish_write`].
    Write(Write),
    /// Wait for a change of the table, or until this time.
    Wait(Option<Instant>),
}

struct Entry {
    class: Class,
    record: Option<Arc<Record>>,
    users: usize,
    released: Instant,
    /// The revision and the index of the newest response since the agent started.
    newest: Option<(Revision, Index)>,
    /// The revision of the last change to `record`. Cleared when an attempt to write that change has finished.
    unwritten: Option<Revision>,
    retry_at: Option<Instant>,
}

impl Entry {
    fn new(class: Class, now: Instant) -> Entry {
        Entry { class, record: None, users: 0, released: now, newest: None, unwritten: None, retry_at: None }
    }

    fn expiry(&self) -> Option<Instant> {
        (self.users == 0 && self.record.is_some()).then(|| self.released + self.class.retention())
    }

    fn is_needed(&self) -> bool {
        self.users > 0 || self.record.is_some() || self.unwritten.is_some() || self.retry_at.is_some()
    }
}

/// The last known results of an agent, by key.
#[derive(Default)]
pub struct Table {
    entries: BTreeMap<Digest, Entry>,
    revision: Revision,
    instance_writes: TokenBucket,
}

impl Table {
    /// Adds a record that was read from disk.
    pub fn load(&mut self, now: Instant, key: Digest, record: Record) {
        let fits = self.disk_bytes_excluding(record.class, &key) + record.disk_bytes() <= record.class.bytes_max();
        let entry = Entry::new(record.class, now);
        self.entries.insert(key, Entry { record: Some(Arc::new(record)), ..entry });
        if !fits {
            self.replace(&key, None);
        }
    }

    /// Registers one more user of a result. While a result has users, it does not expire and is not evicted.
    pub fn acquire(&mut self, now: Instant, key: Digest, class: Class) {
        self.entries.entry(key).or_insert_with(|| Entry::new(class, now)).users += 1;
    }

    /// Removes a user of a result.
    pub fn release(&mut self, now: Instant, key: &Digest) {
        if let Some(entry) = self.entries.get_mut(key) {
            (entry.users, entry.released) = (entry.users.saturating_sub(1), now);
        }
    }

    /// Returns a result, if it is valid in `context`.
    pub fn get(&self, key: &Digest, context: &Digest) -> Option<Arc<Record>> {
        self.entries.get(key)?.record.clone().filter(|record| record.context == *context)
    }

    /// The current revision, for [`ResponseOrder::requested`].
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Replaces or removes an acquired result, unless a newer response has already been recorded. If the new record
    /// exceeds the size limit, removes the previous record and returns `false`.
    pub fn update(&mut self, key: &Digest, record: Option<Record>, order: ResponseOrder) -> bool {
        let Some(entry) = self.entries.get_mut(key) else { return true };
        // Ignore an outdated response. Comparing only the indexes is not enough, because the index decreases when a
        // cluster is rebuilt.
        if entry.newest.is_some_and(|(revision, index)| order.requested < revision && order.index < index) {
            return true;
        }
        // If no record was loaded for a `Class::Restriction` result, the first response must always replace or remove
        // the result's file. The file may exist even though it was unreadable at startup, and the agent could load the
        // outdated file at its next start.
        let may_have_unread_file =
            entry.class == Class::Restriction && entry.newest.is_none() && entry.record.is_none();
        self.revision.0 += 1;
        entry.newest = Some((self.revision, order.index));
        if entry.record.as_deref() == record.as_ref() && !may_have_unread_file {
            return true;
        }
        let fits = record.as_ref().is_none_or(|record| self.evict_to_fit(key, record));
        self.replace(key, record.filter(|_| fits));
        fits
    }

    /// Whether a result's last change is still waiting for its first write attempt to finish.
    pub fn is_unwritten(&self, key: &Digest) -> bool {
        self.entries.get(key).is_some_and(|entry| entry.unwritten.is_some())
    }

    /// Returns the writer's next step.
    pub fn next_step(&mut self, now: Instant) -> Step {
        self.remove_expired(now);
        let due = self.entries.iter().filter_map(|(key, entry)| {
            let retry = entry.retry_at.filter(|at| *at <= now).map(|_| self.revision);
            Some((entry.class != Class::Restriction, entry.unwritten.or(retry)?, *key, entry.record.clone()))
        });
        match due.min_by_key(|(uses_budget, revision, ..)| (*uses_budget, *revision)) {
            Some((true, ..)) if !self.instance_writes.try_take(INSTANCE_LIST_WRITE_RATE, now) => {
                Step::Wait(Some(now + WRITE_DELAY))
            }
            Some((_, revision, key, record)) => Step::Write(Write { key, record, revision }),
            None => {
                let deadlines = self.entries.values().flat_map(|entry| [entry.expiry(), entry.retry_at]);
                Step::Wait(deadlines.flatten().min())
            }
        }
    }

    /// Records the end of a write. A failed write is repeated later.
    pub fn finish_write(&mut self, now: Instant, write: &Write, has_succeeded: bool) {
        if let Some(entry) = self.entries.get_mut(&write.key) {
            entry.unwritten.take_if(|changed| *changed <= write.revision);
            entry.retry_at = (!has_succeeded).then(|| now + WRITE_DELAY);
        }
    }

    fn replace(&mut self, key: &Digest, record: Option<Record>) {
        self.revision.0 += 1;
        if let Some(entry) = self.entries.get_mut(key) {
            (entry.record, entry.unwritten) = (record.map(Arc::new), Some(self.revision));
        }
    }

    fn remove_expired(&mut self, now: Instant) {
        let expired = self.entries.iter().filter(|(_, entry)| entry.expiry().is_some_and(|at| at <= now));
        let expired: Vec<Digest> = expired.map(|(key, _)| *key).collect();
        expired.iter().for_each(|key| self.replace(key, None));
        self.entries.retain(|_, entry| entry.is_needed());
    }

    fn disk_bytes_excluding(&self, class: Class, key: &Digest) -> usize {
        let others = self.entries.iter().filter(|(other, entry)| *other != key && entry.class == class);
        others.filter_map(|(_, entry)| entry.record.as_deref()).map(Record::disk_bytes).sum()
    }

    /// Evicts unused results of the same class, oldest first, until `record` fits. Returns whether it fits.
    fn evict_to_fit(&mut self, key: &Digest, record: &Record) -> bool {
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
