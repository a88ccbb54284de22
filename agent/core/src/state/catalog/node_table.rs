//! A table of the records that belong to nodes: service instances or checks.

use std::cmp::Ordering;
use std::sync::Arc;

use super::{Check, HealthInstance, NodeName, Service};
use crate::state::tree::{Keyed, Tree};

/// A record that is identified by its node and an ID.
pub trait OnNode: Send + Sync + 'static {
    /// The node name as registered, and the ID.
    fn key(&self) -> (&str, &str);
}

impl OnNode for Service {
    fn key(&self) -> (&str, &str) {
        (&self.node, &self.id)
    }
}

impl OnNode for Check {
    fn key(&self) -> (&str, &str) {
        (&self.node, &self.id)
    }
}

impl OnNode for HealthInstance {
    fn key(&self) -> (&str, &str) {
        self.service.key()
    }
}

impl<T: OnNode> Keyed for Arc<T> {
    fn compare(&self, other: &Self) -> Ordering {
        compare_keys(self.key(), other.key())
    }
}

fn compare_keys((node, id): (&str, &str), (other_node, other_id): (&str, &str)) -> Ordering {
    compare_folded(node, other_node).then_with(|| id.cmp(other_id))
}

/// Compares the folded forms of two names, without allocating them.
fn compare_folded(a: &str, b: &str) -> Ordering {
    let differs = |(a, b): &(u8, u8)| a != b && !a.eq_ignore_ascii_case(b);
    match a.bytes().zip(b.bytes()).find(differs) {
        Some((a, b)) => a.to_ascii_lowercase().cmp(&b.to_ascii_lowercase()),
        None => a.len().cmp(&b.len()),
    }
}

/// Records by folded node name and ID. `clone` is a snapshot and copies nothing.
pub type NodeTable<T> = Tree<Arc<T>>;

impl<T: OnNode> NodeTable<T> {
    /// The record with an ID on a node.
    pub fn find(&self, node: &str, id: &str) -> Option<&Arc<T>> {
        self.search(|record| compare_keys(record.key(), (node, id)))
    }

    /// As [`NodeTable::find`].
    pub fn get(&self, (node, id): &(NodeName, String)) -> Option<&Arc<T>> {
        self.find(node, id)
    }

    /// Whether there is a record with this key.
    pub fn contains_key(&self, key: &(NodeName, String)) -> bool {
        self.get(key).is_some()
    }

    /// All records, by node and ID.
    pub fn values(&self) -> impl Iterator<Item = &Arc<T>> {
        self.iter()
    }

    /// The records of a node, by ID.
    pub fn on<'a>(&'a self, node: &'a str) -> impl Iterator<Item = &'a Arc<T>> {
        let records = self.range(self.position_of((node, ""))..self.len());
        records.take_while(move |record| record.key().0.eq_ignore_ascii_case(node))
    }

    /// The position that a record with this key has or would have.
    pub(super) fn position_of(&self, key: (&str, &str)) -> usize {
        self.position(|record| compare_keys(record.key(), key).is_lt())
    }

    /// Removes the record with an ID on a node.
    pub(super) fn take(&mut self, node: &str, id: &str) -> Option<Arc<T>> {
        self.remove(|record| compare_keys(record.key(), (node, id)))
    }
}
