//! Iterates over a [`Tree`]: by record, by leaf, and by difference from another version.

use std::cmp::Ordering;
use std::ops::Range;
use std::sync::{Arc, Weak};

use super::{Keyed, Node, Subtree, Tree};

/// The consecutive records of one leaf.
pub struct Leaf<'a, T> {
    /// The records that are within the requested range.
    pub records: &'a [T],
    node: &'a Arc<Node<T>>,
}

/// The identity of a leaf. Two leaves with the same identity have the same records.
///
/// It keeps no record alive. It only reserves the leaf's address, and a leaf that is changed while it has an identity
/// moves to a new address (see [`Arc::make_mut`]).
#[derive(Clone, Debug)]
pub struct LeafId(Weak<dyn Send + Sync>);

impl<T: Keyed> Leaf<'_, T> {
    /// The identity of this leaf.
    pub fn id(&self) -> LeafId {
        let node: Weak<Node<T>> = Arc::downgrade(self.node);
        LeafId(node)
    }
}

impl Ord for LeafId {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.as_ptr().addr().cmp(&other.0.as_ptr().addr())
    }
}

impl PartialOrd for LeafId {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for LeafId {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for LeafId {}

impl<T: Keyed> Tree<T> {
    /// All records, in order.
    pub fn iter(&self) -> impl Iterator<Item = &T> + use<'_, T> {
        self.range(0..self.len())
    }

    /// The records in a range of positions.
    pub fn range(&self, range: Range<usize>) -> impl Iterator<Item = &T> + use<'_, T> {
        self.leaves(range).flat_map(|leaf| leaf.records)
    }

    /// The records in a range of positions, grouped by leaf.
    pub fn leaves(&self, mut range: Range<usize>) -> impl Iterator<Item = Leaf<'_, T>> + use<'_, T> {
        std::iter::from_fn(move || {
            if range.is_empty() {
                return None;
            }
            let (node, records, offset) = self.0.leaf_at(range.start)?;
            let records = &records[offset..][..range.len().min(records.len() - offset)];
            range.start += records.len();
            Some(Leaf { records, node })
        })
    }

    /// The records that differ in `newer`, in order, each as its old and its new version. Shared subtrees are skipped,
    /// so the cost is proportional to the changes between two versions of a tree.
    pub fn diff<'a>(&'a self, newer: &'a Self) -> impl Iterator<Item = (Option<&'a T>, Option<&'a T>)>
    where
        T: PartialEq,
    {
        let (mut old, mut new) = (Pending(vec![Step::Subtree(&self.0)]), Pending(vec![Step::Subtree(&newer.0)]));
        std::iter::from_fn(move || {
            loop {
                let order = match (old.0.last(), new.0.last()) {
                    (None, None) => return None,
                    (Some(Step::Subtree(a)), Some(Step::Subtree(b))) if Arc::ptr_eq(&a.node, &b.node) => {
                        old.0.pop();
                        new.0.pop();
                        continue;
                    }
                    (Some(Step::Record(a)), Some(Step::Record(b))) => a.compare(b),
                    (Some(Step::Record(_)), None) => Ordering::Less,
                    (None, Some(Step::Record(_))) => Ordering::Greater,
                    _ => {
                        // The larger subtree may begin with the smaller one.
                        if old.next_len() >= new.next_len() {
                            old.open()
                        } else {
                            new.open()
                        }
                        continue;
                    }
                };
                let before = if order.is_le() { old.take() } else { None };
                let after = if order.is_ge() { new.take() } else { None };
                if before != after {
                    return Some((before, after));
                }
            }
        })
    }
}

/// The part of a tree that remains to be compared, in reverse order.
struct Pending<'a, T>(Vec<Step<'a, T>>);

enum Step<'a, T> {
    Subtree(&'a Subtree<T>),
    Record(&'a T),
}

impl<'a, T> Pending<'a, T> {
    /// The size of the next step, if it is a subtree.
    fn next_len(&self) -> Option<usize> {
        match self.0.last()? {
            Step::Subtree(subtree) => Some(subtree.len),
            Step::Record(_) => None,
        }
    }

    /// Replaces the next step, a subtree, with its contents.
    fn open(&mut self) {
        let Some(Step::Subtree(subtree)) = self.0.pop() else { return };
        match &*subtree.node {
            Node::Leaf(records) => self.0.extend(records.iter().rev().map(Step::Record)),
            Node::Branch(children) => self.0.extend(children.iter().rev().map(|(_, child)| Step::Subtree(child))),
        }
    }

    /// Removes the next step, a record.
    fn take(&mut self) -> Option<&'a T> {
        let Step::Record(record) = self.0.pop()? else { return None };
        Some(record)
    }
}
