//! The KV table, with one pointer per key.
//!
//! Each entry contains its own key, so the table stores no second copy of the key. This saves tens of megabytes at
//! 500,000 keys, and copying a tree node increments reference counts instead of copying strings.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;

use super::KvEntry;

/// Entries by key. Cloning takes a cheap snapshot.
#[derive(Clone, Default)]
pub struct KvTable(OrdMap<KeyOrderedEntry, ()>);

/// An entry, ordered only by its key.
#[derive(Clone)]
struct KeyOrderedEntry(Arc<KvEntry>);

impl Borrow<str> for KeyOrderedEntry {
    fn borrow(&self) -> &str {
        &self.0.key
    }
}

impl PartialEq for KeyOrderedEntry {
    fn eq(&self, other: &Self) -> bool {
        self.0.key == other.0.key
    }
}

impl Eq for KeyOrderedEntry {}

impl PartialOrd for KeyOrderedEntry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for KeyOrderedEntry {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.key.cmp(&other.0.key)
    }
}

impl KvTable {
    /// Returns the entry for a key.
    pub fn get(&self, key: &str) -> Option<&Arc<KvEntry>> {
        self.0.get_key_value(key).map(|(KeyOrderedEntry(entry), ())| entry)
    }

    /// Whether the key exists.
    pub fn contains_key(&self, key: &str) -> bool {
        self.0.contains_key(key)
    }

    /// Returns the number of keys.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the table is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the keys and entries in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &Arc<KvEntry>)> {
        self.values().map(|entry| (&entry.key, entry))
    }

    /// Iterates over the entries in key order.
    pub fn values(&self) -> impl Iterator<Item = &Arc<KvEntry>> {
        self.0.keys().map(|KeyOrderedEntry(entry)| entry)
    }

    /// Iterates over the entries whose key starts with `prefix`, in key order.
    pub fn entries_with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Arc<KvEntry>> {
        let range: (Bound<&str>, Bound<&str>) = (Bound::Included(prefix), Bound::Unbounded);
        let entries = self.0.range::<_, str>(range).map(|(KeyOrderedEntry(entry), ())| entry);
        entries.take_while(move |entry| entry.key.starts_with(prefix))
    }

    /// Iterates over the key names and directory names under `prefix`, sorted and deduplicated.
    ///
    /// Each key is cut after the first `separator` that follows the prefix. For example, with the prefix `a/` and the
    /// separator `/`, the key `a/b/c` yields `a/b/`. The other keys in `a/b/` are then skipped. An empty separator
    /// leaves all keys whole.
    ///
    /// A key that is not `visible` yields the item `None`. This keeps a single call to `next` from scanning many hidden
    /// keys.
    pub fn names_under<'a>(
        &'a self,
        prefix: &'a str,
        separator: &'a str,
        visible: impl Fn(&str) -> bool,
    ) -> impl Iterator<Item = Option<&'a str>> {
        let from = |first: &str| self.0.range::<_, str>((Bound::Included(first), Bound::Unbounded));
        let mut entries = Some(from(prefix));
        std::iter::from_fn(move || {
            let (KeyOrderedEntry(entry), ()) = entries.as_mut()?.next()?;
            let key = entry.key.as_str();
            let rest = entry.key.strip_prefix(prefix)?;
            if !visible(key) {
                return Some(None);
            }
            let Some(at) = rest.find(separator).filter(|_| !separator.is_empty()) else { return Some(Some(key)) };
            let directory = &key[..prefix.len() + at + separator.len()];
            entries = prefix_upper_bound(directory).map(|next| from(&next));
            Some(Some(directory))
        })
    }

    /// Inserts an entry, replacing any entry with the same key.
    pub(super) fn insert(&mut self, entry: Arc<KvEntry>) {
        self.0.insert(KeyOrderedEntry(entry), ());
    }

    /// Removes a key and returns its entry.
    pub(super) fn remove(&mut self, key: &str) -> Option<Arc<KvEntry>> {
        self.0.remove_with_key(key).map(|(KeyOrderedEntry(entry), ())| entry)
    }
}

/// Returns the exclusive upper bound of the strings that start with `prefix`: the smallest string that sorts after all
/// of them. Returns `None` if there is no such string.
fn prefix_upper_bound(prefix: &str) -> Option<String> {
    let mut stem = prefix.trim_end_matches(char::MAX).to_owned();
    let last = stem.pop()?;
    stem.extend((last..=char::MAX).nth(1));
    Some(stem)
}

impl PartialEq for KvTable {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.values().eq(other.values())
    }
}

impl Eq for KvTable {}

impl fmt::Debug for KvTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proptest::prelude::*;

    use super::*;
    use crate::state::State;

    fn entry(key: &str, flags: u64) -> Arc<KvEntry> {
        Arc::new(KvEntry { key: key.to_owned(), flags, ..KvEntry::default() })
    }

    #[test]
    fn inserting_replaces_the_entry_with_the_same_key() {
        let mut keys = KvTable::default();
        keys.insert(entry("a", 1));
        let before = keys.clone();

        keys.insert(entry("a", 2));

        assert_eq!((keys.len(), keys.get("a").unwrap().flags, before.get("a").unwrap().flags), (1, 2, 1));
        assert_ne!(keys, before, "tables are equal when their entries are");
    }

    #[test]
    fn listing_with_a_separator_visits_only_one_key_per_directory() {
        let mut keys = KvTable::default();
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
        fn a_prefix_listing_gives_the_same_result_as_a_full_scan(
            written in prop::collection::btree_map("[a/0\u{d7ff}\u{10ffff}]{1,6}", 1..500u64, 0..200),
            prefix in "a?/{0,4}",
            separator in "[a/\u{d7ff}\u{10ffff}]{0,2}",
            hidden in "[a/0]{2}",
        ) {
            let mut state = State::default();
            for (key, modify_index) in written {
                state.indexes.kv = state.indexes.kv.max(modify_index);
                state.restore_key(Arc::new(KvEntry { key, modify_index, ..KvEntry::default() }));
            }
            let under: Vec<_> = state.kv.values().filter(|entry| entry.key.starts_with(&prefix)).collect();
            let newest = under.iter().map(|entry| entry.modify_index).max().unwrap_or(1);
            prop_assert_eq!(state.kv_prefix_index(&prefix), newest);

            let visible = |key: &str| !key.contains(&hidden);
            let name = |key: &str| match key[prefix.len()..].split_once(&separator) {
                Some((directory, _)) if !separator.is_empty() => format!("{prefix}{directory}{separator}"),
                _ => key.to_owned(),
            };
            let mut expected: Vec<_> = under.iter().filter(|one| visible(&one.key)).map(|one| name(&one.key)).collect();
            expected.dedup();
            prop_assert_eq!(state.kv.names_under(&prefix, &separator, visible).flatten().collect::<Vec<_>>(), expected);
        }
    }
}
