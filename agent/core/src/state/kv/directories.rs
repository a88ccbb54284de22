//! Tracks the last change under each directory, so that a listing can compute its index without visiting every key.
//!
//! A directory is a key prefix that ends in `/`. Only short, shallow directories are tracked, which bounds the cost of
//! a write. Other prefixes are scanned.

use std::sync::Arc;

use imbl::OrdMap;

use crate::state::tables::{Index, State};

/// The maximum number of directory levels that are tracked for one key.
const DEPTH_MAX: usize = 3;

/// The maximum length of a tracked directory, in bytes.
const NAME_BYTES_MAX: usize = 256;

/// The index of the last change to a key or tombstone under each tracked directory. A directory needs an entry only if
/// its last change is newer than the last reaped tombstone, because a prefix query never returns an index below that
/// tombstone's index.
pub type Directories = OrdMap<Arc<str>, Index>;

/// The tracked directories that contain a key.
fn tracked_directories_of(key: &str) -> impl Iterator<Item = &str> {
    let slashes = key.bytes().take(NAME_BYTES_MAX).enumerate().filter(|(_, byte)| *byte == b'/');
    slashes.take(DEPTH_MAX).map(|(at, _)| &key[..=at])
}

impl State {
    /// Records the change or deletion of a key.
    pub(in crate::state) fn note_key_change(&mut self, key: &str, index: Index) {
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

    /// Drops the entry of each directory whose last change is not newer than the last reaped tombstone.
    pub(super) fn reap_directories(&mut self) {
        let old = self.kv_directories.iter().filter(|(_, newest)| **newest <= self.indexes.tombstones_reaped);
        for directory in old.map(|(directory, _)| directory.clone()).collect::<Vec<_>>() {
            self.kv_directories.remove(&directory);
        }
    }

    /// Returns the index of the last change under a tracked directory, or zero if the table has no entry for it.
    /// Returns `None` if the prefix is not a tracked directory.
    pub(super) fn directory_index(&self, prefix: &str) -> Option<Index> {
        (tracked_directories_of(prefix).last()? == prefix)
            .then(|| self.kv_directories.get(prefix).copied().unwrap_or(0))
    }

    /// Whether the directory table equals a table that is rebuilt from all keys and tombstones.
    pub(super) fn is_directory_table_consistent(&self) -> bool {
        let mut rebuilt = State { indexes: self.indexes, ..State::default() };
        self.kv.values().for_each(|entry| rebuilt.note_key_change(&entry.key, entry.modify_index));
        self.tombstones.iter().for_each(|(key, index)| rebuilt.note_key_change(key, *index));
        rebuilt.kv_directories == self.kv_directories
    }
}
