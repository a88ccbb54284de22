//! The KV store: its rules and queries.
//!
//! This module owns the tables `kv`, `tombstones`, `kv_directories`, `session_keys` and `lock_delays`. A query for a
//! deleted key returns the index of the key's tombstone. A query for a prefix or for a missing key returns at least the
//! index of the newest reaped tombstone, so no query index ever decreases.

mod directories;
mod keys;
mod records;

use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;

pub use directories::LastChangeByDirectory;
pub use keys::KvTable;
pub use records::{KvEntry, KvOp, KvWrite};

use super::QueryResult;
use super::command::{Refusal, Reply};
use super::invariants::{InvariantViolation, check_create_and_modify_indexes, ensure};
use super::tables::{Index, SessionId, State};
use super::write::WriteContext;
use crate::watch::Topic;

/// The largest value accepted by default, in bytes (Consul's `kv_max_value_size`).
pub const VALUE_BYTES_MAX: usize = 512 * 1024;

/// The maximum number of tombstones that one [`super::Command::TombstoneReap`] removes. Any others are left for later
/// commands.
const TOMBSTONES_PER_REAP_MAX: usize = 100_000;

/// The maximum lock delay, in milliseconds, from Consul's session documentation. Longer delays are capped.
const LOCK_DELAY_MS_MAX: u64 = 60_000;

impl State {
    /// Looks up a key. The result carries the Raft index of the key's last change or deletion. Blocking queries watch
    /// `Topic::KvKey`.
    pub fn kv_get(&self, key: &str) -> QueryResult<Option<Arc<KvEntry>>> {
        let QueryResult { index, value } = self.kv_get_ref(key);
        QueryResult { index, value: value.cloned() }
    }

    /// Looks up a key like `kv_get`, but borrows the entry instead of cloning its `Arc`. Updating a reference count
    /// from many CPUs costs more than the lookup.
    pub fn kv_get_ref(&self, key: &str) -> QueryResult<Option<&Arc<KvEntry>>> {
        let value = self.kv.get(key);
        let index = match value {
            Some(entry) => entry.modify_index,
            None => self.tombstones.get(key).copied().unwrap_or(0).max(self.indexes.tombstones_reaped).max(1),
        };
        QueryResult { index, value }
    }

    /// Lists the entries under `prefix`, in key order. Blocking queries watch `Topic::KvPrefix`.
    pub fn kv_list(&self, prefix: &str) -> QueryResult<Vec<Arc<KvEntry>>> {
        QueryResult {
            index: self.kv_prefix_index(prefix),
            value: self.kv.entries_with_prefix(prefix).cloned().collect(),
        }
    }

    /// Whether any key has an active lock delay. Only programs that use `agent-api` call this.
    pub fn has_any_lock_delay(&self, now_ms: u64) -> bool {
        self.lock_delays.values().any(|until_ms| is_lock_delay_active(*until_ms, now_ms))
    }

    /// Returns the entries that were written and the keys that were deleted under `prefix` after the index `since`.
    /// Returns `None` if the changes cannot be computed, because `since` is too old or is greater than the state's
    /// index. Topic: `KvPrefix`.
    pub fn kv_changes_since(&self, prefix: &str, since: Index) -> Option<(Vec<Arc<KvEntry>>, Vec<String>)> {
        if since < self.indexes.tombstones_reaped.max(1) || since > self.index {
            return None;
        }
        let changed = self.kv.entries_with_prefix(prefix).filter(|entry| entry.modify_index > since).cloned().collect();
        let below = self.tombstones.range(prefix.to_owned()..).take_while(|(key, _)| key.starts_with(prefix));
        let gone = below.filter(|(key, at)| **at > since && self.kv.get(key).is_none());
        Some((changed, gone.map(|(key, _)| key.clone()).collect()))
    }

    /// Lists the keys under `prefix`, sorted and deduplicated, each truncated after the first `separator` that follows
    /// the prefix. An empty separator disables truncation. Blocking queries watch `Topic::KvPrefix`.
    ///
    /// As in Consul, the index advances with every change under the prefix, not only when the keys change.
    pub fn kv_keys(&self, prefix: &str, separator: &str) -> QueryResult<Vec<String>> {
        let names = self.kv.names_under(prefix, separator, |_| true).flatten();
        QueryResult { index: self.kv_prefix_index(prefix), value: names.map(str::to_owned).collect() }
    }

    /// Returns the blocking query index for the keys under `prefix`. Computing it scans those keys, unless the prefix
    /// is empty or is a directory that `kv_directories` tracks.
    pub fn kv_prefix_index(&self, prefix: &str) -> Index {
        if prefix.is_empty() {
            return self.indexes.kv.max(1);
        }
        let scan = || {
            let deleted = entries_with_prefix(&self.tombstones, prefix).map(|(_, index)| *index);
            self.kv.entries_with_prefix(prefix).map(|entry| entry.modify_index).chain(deleted).max().unwrap_or(0)
        };
        self.directory_index(prefix).unwrap_or_else(scan).max(self.indexes.tombstones_reaped).max(1)
    }
}

impl State {
    /// Inserts an entry from a snapshot.
    pub(super) fn restore_key(&mut self, entry: Arc<KvEntry>) {
        if !entry.session.is_empty() {
            self.session_keys.insert((entry.session.clone(), entry.key.clone()), ());
        }
        self.record_change_in_directories(&entry.key, entry.modify_index);
        self.kv.insert(entry);
    }
}

/// The entries of `table` whose key starts with `prefix`, in order.
fn entries_with_prefix<'a, V: Clone>(
    table: &'a OrdMap<String, V>,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a String, &'a V)> {
    let range: (Bound<&str>, Bound<&str>) = (Bound::Included(prefix), Bound::Unbounded);
    table.range::<_, str>(range).take_while(move |(key, _)| key.starts_with(prefix))
}

/// The outcome of a KV operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KvOutcome {
    /// The operation succeeded, possibly without changing anything.
    Done,
    /// The modify index does not match.
    StaleIndex,
    /// Another session has the lock.
    LockHeld,
    /// The lock delay from the previous lock holder is still active.
    LockDelay,
    /// The session does not have the lock.
    NotHolder,
}

/// A key's lock state after a write.
struct KeyLockState {
    session: SessionId,
    lock_index: u64,
}

impl WriteContext<'_> {
    /// Runs one operation outside a transaction.
    pub fn apply_standalone_kv_op(&mut self, op: &KvOp) -> Reply {
        let outcome = match self.apply_kv_op(op) {
            Ok(outcome) => outcome,
            Err(refusal) => return Reply::Refused(refusal),
        };
        let happened = matches!(outcome, KvOutcome::Done);
        match op {
            KvOp::Set(_) | KvOp::Delete { .. } | KvOp::DeleteTree { .. } => Reply::Done,
            KvOp::Cas { .. } | KvOp::Lock { .. } | KvOp::Unlock { .. } | KvOp::DeleteCas { .. } => {
                Reply::Bool(happened)
            }
        }
    }

    /// Runs one operation.
    pub fn apply_kv_op(&mut self, op: &KvOp) -> Result<KvOutcome, Refusal> {
        match op {
            KvOp::Set(write) => self.kv_set(write),
            KvOp::Cas { write, index } => {
                if self.modify_index_of_key(&write.key) != *index {
                    return Ok(KvOutcome::StaleIndex);
                }
                self.kv_set(write);
            }
            KvOp::Lock { write, session } => return self.kv_lock(write, session),
            KvOp::Unlock { write, session } => return self.kv_unlock(write, session),
            KvOp::Delete { key } => self.kv_delete(key),
            KvOp::DeleteCas { key, index } => {
                if self.state.kv.contains_key(key) && self.modify_index_of_key(key) != *index {
                    return Ok(KvOutcome::StaleIndex);
                }
                self.kv_delete(key);
            }
            KvOp::DeleteTree { prefix } => self.kv_delete_tree(prefix),
        }
        Ok(KvOutcome::Done)
    }

    /// The modify index of a key, zero when absent.
    fn modify_index_of_key(&self, key: &str) -> Index {
        self.state.kv.get(key).map_or(0, |entry| entry.modify_index)
    }

    /// Writes a key without locking it. As in Consul, the write keeps the lock holder but resets the lock index.
    fn kv_set(&mut self, write: &KvWrite) {
        let session = self.state.kv.get(&write.key).map(|entry| entry.session.clone()).unwrap_or_default();
        self.kv_put(write, KeyLockState { session, lock_index: 0 });
    }

    fn kv_lock(&mut self, write: &KvWrite, session: &SessionId) -> Result<KvOutcome, Refusal> {
        if session.is_empty() {
            return Err(Refusal::MissingSession);
        }
        if !self.state.sessions.contains_key(session) {
            return Err(Refusal::InvalidSession(session.clone()));
        }
        if self.state.lock_delays.get(&write.key).is_some_and(|until_ms| is_lock_delay_active(*until_ms, self.now_ms)) {
            return Ok(KvOutcome::LockDelay);
        }
        let lock_index = match self.state.kv.get(&write.key) {
            Some(entry) if entry.session == *session => entry.lock_index,
            Some(entry) if !entry.session.is_empty() => return Ok(KvOutcome::LockHeld),
            Some(entry) => entry.lock_index + 1,
            None => 1,
        };
        self.state.lock_delays.remove(&write.key);
        self.kv_put(write, KeyLockState { session: session.clone(), lock_index });
        Ok(KvOutcome::Done)
    }

    fn kv_unlock(&mut self, write: &KvWrite, session: &SessionId) -> Result<KvOutcome, Refusal> {
        if session.is_empty() {
            return Err(Refusal::MissingSession);
        }
        match self.state.kv.get(&write.key) {
            Some(entry) if entry.session == *session => {
                let lock_index = entry.lock_index;
                self.kv_put(write, KeyLockState { session: SessionId::new(), lock_index });
                Ok(KvOutcome::Done)
            }
            Some(_) | None => Ok(KvOutcome::NotHolder),
        }
    }

    /// Stores an entry unless it is unchanged.
    fn kv_put(&mut self, write: &KvWrite, holder: KeyLockState) {
        let existing = self.state.kv.get(&write.key).cloned();
        let mut entry = KvEntry {
            key: write.key.clone(),
            value: write.value.clone(),
            flags: write.flags,
            session: holder.session,
            lock_index: holder.lock_index,
            create_index: self.index,
            modify_index: self.index,
        };
        if let Some(existing) = &existing {
            entry.create_index = existing.create_index;
            entry.modify_index = existing.modify_index;
            if **existing == entry {
                return;
            }
            entry.modify_index = self.index;
            self.unlink_key_from_session(existing);
        }
        if !entry.session.is_empty() {
            self.state.session_keys.insert((entry.session.clone(), entry.key.clone()), ());
        }
        self.state.tombstones.remove(&write.key);
        self.mark_key_changed(&write.key);
        self.state.kv.insert(Arc::new(entry));
    }

    /// Removes a key and leaves a tombstone.
    fn kv_delete(&mut self, key: &str) {
        if self.kv_remove(key) {
            self.mark_key_changed(key);
        }
    }

    fn kv_delete_tree(&mut self, prefix: &str) {
        let keys: Vec<String> = self.state.kv.entries_with_prefix(prefix).map(|entry| entry.key.clone()).collect();
        if keys.is_empty() {
            return;
        }
        for key in &keys {
            self.kv_remove(key);
            self.state.record_change_in_directories(key, self.index);
        }
        self.state.indexes.kv = self.index;
        self.touched.insert(Topic::KvPrefix(prefix.to_string()));
    }

    fn kv_remove(&mut self, key: &str) -> bool {
        let Some(entry) = self.state.kv.remove(key) else { return false };
        self.unlink_key_from_session(&entry);
        self.state.tombstones.insert(key.to_string(), self.index);
        true
    }

    fn unlink_key_from_session(&mut self, entry: &KvEntry) {
        if !entry.session.is_empty() {
            self.state.session_keys.remove(&(entry.session.clone(), entry.key.clone()));
        }
    }

    fn mark_key_changed(&mut self, key: &str) {
        self.state.indexes.kv = self.index;
        self.state.record_change_in_directories(key, self.index);
        self.touched.insert(Topic::KvKey(key.to_string()));
    }

    /// Revokes an invalidated session's lock: releases or deletes the key, and starts its lock delay.
    pub fn revoke_key_lock(&mut self, key: &str, delete: bool, lock_delay_ms: u64) {
        if delete {
            self.kv_delete(key);
        } else if let Some(entry) = self.state.kv.get(key).cloned() {
            self.unlink_key_from_session(&entry);
            let released = KvEntry { session: SessionId::new(), modify_index: self.index, ..(*entry).clone() };
            self.state.kv.insert(Arc::new(released));
            self.mark_key_changed(key);
        }
        if lock_delay_ms > 0 {
            let until_ms = self.now_ms.saturating_add(lock_delay_ms.min(LOCK_DELAY_MS_MAX));
            self.state.lock_delays.insert(key.to_string(), until_ms);
        }
    }

    /// Removes tombstones up to an index, and expired lock delays.
    pub fn reap_tombstones(&mut self, up_to: Index) {
        let old = self.state.tombstones.iter().filter(|(_, at)| **at <= up_to);
        let dead: Vec<(String, Index)> =
            old.take(TOMBSTONES_PER_REAP_MAX).map(|(key, at)| (key.clone(), *at)).collect();
        for (key, at) in dead {
            self.state.tombstones.remove(&key);
            self.state.indexes.tombstones_reaped = self.state.indexes.tombstones_reaped.max(at);
        }
        self.state.prune_directory_table();
        let now_ms = self.now_ms;
        let over = self.state.lock_delays.iter().filter(|(_, until_ms)| !is_lock_delay_active(**until_ms, now_ms));
        let over: Vec<String> = over.take(TOMBSTONES_PER_REAP_MAX).map(|(key, _)| key.clone()).collect();
        for key in over {
            self.state.lock_delays.remove(&key);
        }
    }
}

/// Whether a lock delay is active. If the remaining time exceeds the maximum lock delay, the clock must have been set
/// back. The delay then counts as inactive, so that the clock jump does not extend it.
fn is_lock_delay_active(until_ms: u64, now_ms: u64) -> bool {
    until_ms > now_ms && until_ms - now_ms <= LOCK_DELAY_MS_MAX
}

/// Checks the invariants of the KV tables.
pub(super) fn check_kv_invariants(state: &State) -> Result<(), InvariantViolation> {
    let mut held = 0;
    for (key, entry) in state.kv.iter() {
        ensure(!state.tombstones.contains_key(key), || format!("key {key:?} has a tombstone"))?;
        if entry.session.is_empty() {
            continue;
        }
        held += 1;
        ensure(state.sessions.contains_key(&entry.session), || format!("key {key:?} is held by a session that ended"))?;
        let known = state.session_keys.contains_key(&(entry.session.clone(), key.clone()));
        ensure(known, || format!("session_keys does not list key {key:?}"))?;
    }
    ensure(held == state.session_keys.len(), || "session_keys lists keys that are not locked".to_string())?;
    ensure(state.is_directory_table_consistent(), || {
        "kv_directories does not match the keys and tombstones".to_string()
    })?;
    let entries = state.kv.values().map(|entry| (entry.create_index, entry.modify_index));
    check_create_and_modify_indexes("kv", entries, state.indexes.kv)?;
    check_create_and_modify_indexes("tombstones", state.tombstones.values().map(|at| (*at, *at)), state.indexes.kv)
}

#[cfg(test)]
mod tests;
