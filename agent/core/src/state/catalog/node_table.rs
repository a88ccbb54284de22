//! A table of the records that belong to nodes: service instances or checks.
//!
//! Each record contains its own key, so the table stores no second copy of the key. As a result, cloning a tree node of
//! the underlying map copies no strings.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use super::{Check, HealthInstance, NodeName, Service};

/// A record that is identified by its node and an ID.
pub trait NodeScopedRecord {
    /// The record's key: the node name as registered, and the service ID or check ID.
    fn key(&self) -> (&str, &str);
}

impl NodeScopedRecord for Service {
    fn key(&self) -> (&str, &str) {
        (&self.node, &self.id)
    }
}

impl NodeScopedRecord for Check {
    fn key(&self) -> (&str, &str) {
        (&self.node, &self.id)
    }
}

impl NodeScopedRecord for HealthInstance {
    fn key(&self) -> (&str, &str) {
        self.service.key()
    }
}

impl NodeScopedRecord for (&str, &str) {
    fn key(&self) -> (&str, &str) {
        *self
    }
}

/// A table of records, ordered by case-folded node name and ID. `clone` takes a snapshot and copies no records.
///
/// The map's key already points to the whole record, so a value may seem unnecessary. However, [`OrdMap::diff`] notices
/// a replaced record only by comparing values, so the value points to the record too.
pub struct NodeTable<T>(OrdMap<OrderedByKey<T>, Arc<T>>);

impl<T: NodeScopedRecord> NodeTable<T> {
    /// The number of records.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no records.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Looks up a record by node name and ID.
    pub fn find(&self, node: &str, id: &str) -> Option<&Arc<T>> {
        self.0.get(&(node, id) as &dyn NodeScopedRecord)
    }

    /// Returns the record with this key, like [`NodeTable::find`].
    pub fn get(&self, (node, id): &(NodeName, String)) -> Option<&Arc<T>> {
        self.find(node, id)
    }

    /// Whether there is a record with this key.
    pub fn contains_key(&self, key: &(NodeName, String)) -> bool {
        self.get(key).is_some()
    }

    /// Iterates over all records, sorted by node and ID.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<T>> {
        self.0.values()
    }

    /// Iterates over all records, like [`NodeTable::iter`].
    pub fn values(&self) -> impl Iterator<Item = &Arc<T>> {
        self.iter()
    }

    /// Iterates over the records of a node, sorted by ID.
    pub fn records_on_node<'a>(&'a self, node: &'a str) -> impl Iterator<Item = &'a Arc<T>> {
        let first: &dyn NodeScopedRecord = &(node, "");
        let records = self.0.range::<_, dyn NodeScopedRecord>((Bound::Included(first), Bound::Unbounded));
        records.map(|(_, record)| record).take_while(move |record| record.key().0.eq_ignore_ascii_case(node))
    }

    /// Iterates in order over the records that differ between this table and `newer`, as `(old, new)` pairs. The cost
    /// is proportional to the number of differences.
    pub fn diff<'a>(&'a self, newer: &'a Self) -> impl Iterator<Item = (Option<&'a Arc<T>>, Option<&'a Arc<T>>)>
    where
        T: Eq,
    {
        self.0.diff(&newer.0).map(|item| match item {
            DiffItem::Add(_, new) => (None, Some(new)),
            DiffItem::Update { old: (_, old), new: (_, new) } => (Some(old), Some(new)),
            DiffItem::Remove(_, old) => (Some(old), None),
        })
    }

    /// Returns two records: the last one at or before `key`, and the first one at or after `key`. On an exact match,
    /// both are the same record.
    pub(super) fn neighbors_of(&self, key: &dyn NodeScopedRecord) -> [Option<&Arc<T>>; 2] {
        [self.0.get_prev(key), self.0.get_next(key)].map(|entry| entry.map(|(_, record)| record))
    }

    /// Stores a record, and returns the previous record with the same key.
    pub fn insert(&mut self, record: Arc<T>) -> Option<Arc<T>> {
        self.0.insert(OrderedByKey(record.clone()), record)
    }

    /// Removes and returns the record with this node name and ID.
    pub(super) fn take(&mut self, node: &str, id: &str) -> Option<Arc<T>> {
        self.0.remove(&(node, id) as &dyn NodeScopedRecord)
    }
}

impl<T> Clone for NodeTable<T> {
    fn clone(&self) -> Self {
        NodeTable(self.0.clone())
    }
}

impl<T> Default for NodeTable<T> {
    fn default() -> Self {
        NodeTable(OrdMap::new())
    }
}

impl<T: NodeScopedRecord + Eq> PartialEq for NodeTable<T> {
    fn eq(&self, other: &Self) -> bool {
        self.diff(other).next().is_none()
    }
}

impl<T: NodeScopedRecord + Eq> Eq for NodeTable<T> {}

impl<T: NodeScopedRecord + fmt::Debug> fmt::Debug for NodeTable<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

/// A record, ordered only by its key.
struct OrderedByKey<T>(Arc<T>);

impl<T> Clone for OrderedByKey<T> {
    fn clone(&self) -> Self {
        OrderedByKey(self.0.clone())
    }
}

impl<'a, T: NodeScopedRecord + 'a> Borrow<dyn NodeScopedRecord + 'a> for OrderedByKey<T> {
    fn borrow(&self) -> &(dyn NodeScopedRecord + 'a) {
        &*self.0
    }
}

impl<T: NodeScopedRecord> Ord for OrderedByKey<T> {
    fn cmp(&self, other: &Self) -> Ordering {
        compare_keys(self.0.key(), other.0.key())
    }
}

impl<T: NodeScopedRecord> PartialOrd for OrderedByKey<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T: NodeScopedRecord> PartialEq for OrderedByKey<T> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl<T: NodeScopedRecord> Eq for OrderedByKey<T> {}

impl Ord for dyn NodeScopedRecord + '_ {
    fn cmp(&self, other: &Self) -> Ordering {
        compare_keys(self.key(), other.key())
    }
}

impl PartialOrd for dyn NodeScopedRecord + '_ {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for dyn NodeScopedRecord + '_ {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for dyn NodeScopedRecord + '_ {}

fn compare_keys((node, id): (&str, &str), (other_node, other_id): (&str, &str)) -> Ordering {
    compare_ignoring_case(node, other_node).then_with(|| id.cmp(other_id))
}

/// Compares the folded forms of two names, without allocating them.
fn compare_ignoring_case(a: &str, b: &str) -> Ordering {
    let differs = |(a, b): &(u8, u8)| a != b && !a.eq_ignore_ascii_case(b);
    match a.bytes().zip(b.bytes()).find(differs) {
        Some((a, b)) => a.to_ascii_lowercase().cmp(&b.to_ascii_lowercase()),
        None => a.len().cmp(&b.len()),
    }
}
