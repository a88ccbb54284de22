//! Tracks the last change under each directory, so that a listing can compute its index without visiting every key.
//!
//! A directory is a key prefix that ends in `/`. Only short, shallow directories are tracked, which bounds the cost of
//! a write. Other prefixes are scanned.

use std::sync::Arc;

use imbl::OrdMap;

use crate::state::tables::{Index, State};

/// The maximum depth of a directory whose last change is tracked.
const DIRECTORY_DEPTH_MAX: usize = 3;

/// The maximum length, in bytes, of a tracked KV directory such as `app/config/`. Changes under a longer directory are
/// found by a scan.
const NAME_BYTES_MAX: usize = 256;

/// Maps each tracked directory to the Raft index of the last write or deletion under it.
///
/// The index of a prefix query is never lower than that of the last garbage-collected tombstone. A directory whose last
/// change is no newer than that tombstone would not raise the query's index, so it needs no entry.
pub type LastChangeByDirectory = OrdMap<Arc<str>, Index>;

/// Returns the parent directories of `key` that are within `DIRECTORY_DEPTH_MAX` and `NAME_BYTES_MAX`, outermost first.
/// Only their changes are tracked.
fn tracked_directories_of(key: &str) -> impl Iterator<Item = &str> {
    let slashes = key.bytes().take(NAME_BYTES_MAX).enumerate().filter(|(_, byte)| *byte == b'/');
    slashes.take(DIRECTORY_DEPTH_MAX).map(|(at, _)| &key[..=at])
}

impl State {
    /// Records in the key's parent directories that `key` was written or deleted at `index`.
    pub(in crate::state) fn record_change_in_directories(&mut self, key: &str, index: Index) {
        if index <= self.indexes.tombstones_reaped {
            return;
        }
        for directory in tracked_directories_of(key) {
            match self.kv_directories.get_mut(directory) {
                Some(newest) => *newest = index.max(*newest),
                None => _ = self.kv_directories.insert(directory.into(), index),
            }
        }
    }

    /// Removes the entries of `kv_directories` that no query needs anymore. These are the directories whose last change
    /// is no newer than the last garbage-collected tombstone.
    pub(super) fn prune_directory_table(&mut self) {
        let old = self.kv_directories.iter().filter(|(_, newest)| **newest <= self.indexes.tombstones_reaped);
        for directory in old.map(|(directory, _)| directory.clone()).collect::<Vec<_>>() {
            self.kv_directories.remove(&directory);
        }
    }

    /// Returns the Raft index of the last change under the directory `prefix`. The index is zero if the directory has
    /// no entry in `kv_directories`.
    ///
    /// Returns `None` if changes under `prefix` are not tracked: it is not a directory, or it is too deep or too long.
    pub(super) fn directory_index(&self, prefix: &str) -> Option<Index> {
        (tracked_directories_of(prefix).last()? == prefix)
            .then(|| self.kv_directories.get(prefix).copied().unwrap_or(0))
    }

    /// Whether the directory table equals a table that is rebuilt from all keys and tombstones.
    pub(super) fn is_directory_table_consistent(&self) -> bool {
        let mut rebuilt = State { indexes: self.indexes, ..State::default() };
        self.kv.values().for_each(|entry| rebuilt.record_change_in_directories(&entry.key, entry.modify_index));
        self.tombstones.iter().for_each(|(key, index)| rebuilt.record_change_in_directories(key, *index));
        rebuilt.kv_directories == self.kv_directories
    }
}
