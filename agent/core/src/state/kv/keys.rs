//! The tables of keys and tombstones, with one pointer per key.
//!
//! Each entry contains its key, so a table stores no second copy. This saves tens of megabytes at 500,000 keys. The
//! last change under a prefix is found without visiting its keys.

use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

use super::KvEntry;
use crate::state::tables::Index;
use crate::state::tree::{Keyed, Leaf, Tree};

/// Entries by key. `clone` is a snapshot and copies nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keys(Tree<Arc<KvEntry>>);

impl Keyed for Arc<KvEntry> {
    fn compare(&self, other: &Self) -> Ordering {
        self.key.cmp(&other.key)
    }

    fn modify_index(&self) -> Index {
        self.modify_index
    }
}

/// The positions of the keys that start with `prefix`.
fn positions<T: Keyed>(tree: &Tree<T>, prefix: &str, key: impl Fn(&T) -> &str) -> Range<usize> {
    let end = tree.position(|record| key(record) < prefix || key(record).starts_with(prefix));
    tree.position(|record| key(record) < prefix)..end
}

impl Keys {
    /// The entry of a key.
    pub fn get(&self, key: &str) -> Option<&Arc<KvEntry>> {
        self.0.search(|entry| entry.key.as_str().cmp(key))
    }

    /// Whether there is such a key.
    pub fn contains_key(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    /// How many keys there are.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there is no key.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Every entry with its key, in the order of the keys.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &Arc<KvEntry>)> {
        self.values().map(|entry| (&entry.key, entry))
    }

    /// Every entry, in the order of the keys.
    pub fn values(&self) -> impl Iterator<Item = &Arc<KvEntry>> {
        self.0.iter()
    }

    /// The entries whose key starts with `prefix`, in the order of the keys.
    pub fn under<'a>(&'a self, prefix: &str) -> impl Iterator<Item = &'a Arc<KvEntry>> + use<'a> {
        self.0.range(self.positions(prefix))
    }

    /// As [`Keys::under`], grouped by leaf.
    pub fn leaves_under<'a>(&'a self, prefix: &str) -> impl Iterator<Item = Leaf<'a, Arc<KvEntry>>> + use<'a> {
        self.0.leaves(self.positions(prefix))
    }

    /// The names under `prefix`, each cut after the first `separator` that follows the prefix, without repeats and in
    /// order. An empty separator cuts nothing.
    ///
    /// A key that is not `visible` yields `None`, so that every step does a bounded amount of work. The first visible
    /// key of a directory yields the directory, and the rest of the directory is skipped.
    pub fn names_under<'a>(
        &'a self,
        prefix: &'a str,
        separator: &'a str,
        visible: impl Fn(&str) -> bool,
    ) -> impl Iterator<Item = Option<&'a str>> {
        let all = self.positions(prefix);
        let mut entries = self.0.range(all.clone());
        std::iter::from_fn(move || {
            let key = entries.next()?.key.as_str();
            if !visible(key) {
                return Some(None);
            }
            let found = if separator.is_empty() { None } else { key[prefix.len()..].find(separator) };
            let Some(at) = found else { return Some(Some(key)) };
            let directory = &key[..prefix.len() + at + separator.len()];
            entries = self.0.range(self.positions(directory).end..all.end);
            Some(Some(directory))
        })
    }

    /// The last change of an entry under `prefix`; zero if there is none.
    pub(super) fn newest_under(&self, prefix: &str) -> Index {
        self.0.newest(self.positions(prefix))
    }

    fn positions(&self, prefix: &str) -> Range<usize> {
        positions(&self.0, prefix, |entry| &entry.key)
    }

    /// Stores an entry in place of the one with the same key.
    pub(super) fn insert(&mut self, entry: Arc<KvEntry>) {
        self.0.insert(entry);
    }

    /// Removes a key; returns its entry.
    pub(super) fn remove(&mut self, key: &str) -> Option<Arc<KvEntry>> {
        self.0.remove(|entry| entry.key.as_str().cmp(key))
    }
}

/// The deleted keys, each with the index of its deletion.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tombstones(Tree<Tombstone>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Tombstone(Arc<str>, Index);

impl Keyed for Tombstone {
    fn compare(&self, other: &Self) -> Ordering {
        self.0.cmp(&other.0)
    }

    fn modify_index(&self) -> Index {
        self.1
    }
}

impl Tombstones {
    /// The index at which a key was deleted.
    pub fn get(&self, key: &str) -> Option<Index> {
        self.0.search(|tombstone| (*tombstone.0).cmp(key)).map(|tombstone| tombstone.1)
    }

    /// Whether there are no tombstones.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The tombstones whose key starts with `prefix`, in order.
    pub fn under<'a>(&'a self, prefix: &str) -> impl Iterator<Item = (&'a str, Index)> + use<'a> {
        self.0.range(self.positions(prefix)).map(|Tombstone(key, index)| (&**key, *index))
    }

    /// Records the deletion of a key.
    pub fn insert(&mut self, key: String, index: Index) {
        self.0.insert(Tombstone(key.into(), index));
    }

    pub(super) fn remove(&mut self, key: &str) {
        self.0.remove(|tombstone| (*tombstone.0).cmp(key));
    }

    /// The last deletion under `prefix`; zero if there is none.
    pub(super) fn newest_under(&self, prefix: &str) -> Index {
        self.0.newest(self.positions(prefix))
    }

    fn positions(&self, prefix: &str) -> Range<usize> {
        positions(&self.0, prefix, |tombstone| &tombstone.0)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proptest::prelude::*;

    use super::*;

    fn entry(key: &str, modify_index: Index) -> Arc<KvEntry> {
        Arc::new(KvEntry { key: key.to_owned(), modify_index, ..KvEntry::default() })
    }

    #[test]
    fn an_entry_takes_the_place_of_the_one_with_its_key() {
        let mut keys = Keys::default();
        keys.insert(entry("a", 1));
        let before = keys.clone();

        keys.insert(entry("a", 2));

        assert_eq!((keys.len(), keys.newest_under("a"), before.newest_under("a")), (1, 2, 1));
        assert_ne!(keys, before, "tables are equal when their entries are");
    }

    #[test]
    fn a_listing_visits_one_key_per_directory() {
        let mut keys = Keys::default();
        (0..5000).for_each(|number| keys.insert(entry(&format!("top/{}/{number}", number % 10), 1)));
        let visited = Cell::new(0);
        let visible = |_: &str| {
            visited.set(visited.get() + 1);
            true
        };
        assert_eq!((keys.names_under("top/", "/", visible).count(), visited.get()), (10, 10));
    }

    proptest! {
        #[test]
        fn listings_and_indexes_equal_a_full_scan(
            written in prop::collection::vec(("[ab/é]{1,6}", 1..500u64), 0..200),
            prefix in "[ab/é]{0,2}",
            separator in "[a/é]{0,2}",
            hidden in "[ab/]{2}",
        ) {
            let (mut keys, mut tombstones) = (Keys::default(), Tombstones::default());
            for (key, index) in written {
                keys.insert(entry(&key, index));
                tombstones.insert(key, index);
            }
            let under: Vec<_> = keys.values().filter(|entry| entry.key.starts_with(&prefix)).collect();
            let newest = under.iter().map(|entry| entry.modify_index).max().unwrap_or(0);
            prop_assert_eq!([keys.newest_under(&prefix), tombstones.newest_under(&prefix)], [newest; 2]);
            prop_assert_eq!(&keys.under(&prefix).collect::<Vec<_>>(), &under);

            let visible = |key: &str| !key.contains(&hidden);
            let name = |key: &str| match key[prefix.len()..].split_once(&separator) {
                Some((directory, _)) if !separator.is_empty() => format!("{prefix}{directory}{separator}"),
                _ => key.to_owned(),
            };
            let mut expected: Vec<_> = under.iter().filter(|one| visible(&one.key)).map(|one| name(&one.key)).collect();
            expected.dedup();
            prop_assert_eq!(keys.names_under(&prefix, &separator, visible).flatten().collect::<Vec<_>>(), expected);
        }
    }
}
