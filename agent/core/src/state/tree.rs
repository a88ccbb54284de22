//! A persistent B-tree of records that contain their own keys.
//!
//! It offers three things that `imbl::OrdMap` does not:
//!
//! - Each subtree knows its size and its newest record, so a position, a random sample or the index of a key prefix
//!   takes logarithmic time.
//! - A leaf has an identity ([`LeafId`]) that lasts as long as its records are unchanged, so work that was done for one
//!   state can be reused for the next.
//! - Keys are not stored a second time. A record costs one pointer, and copying a node copies no strings.

mod walk;

use std::cmp::Ordering;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

pub use walk::{Leaf, LeafId};

use super::tables::Index;

/// The most records in a leaf, and the most children of a branch.
const WIDTH_MAX: usize = 16;

/// A narrower node is merged with a sibling.
const WIDTH_MIN: usize = 4;

/// An element of a [`Tree`]. It must be cheap to clone.
pub trait Keyed: Clone + Send + Sync + 'static {
    /// Compares the keys of two records.
    fn compare(&self, other: &Self) -> Ordering;

    /// The index that [`Tree::newest`] reports for this record.
    fn modify_index(&self) -> Index {
        0
    }
}

/// Records in the order of their keys. `clone` is a snapshot and copies nothing.
///
/// Lookups take a function that compares a record's key with the wanted key.
#[derive(Clone)]
pub struct Tree<T>(Subtree<T>);

#[derive(Clone)]
struct Subtree<T> {
    len: usize,
    newest: Index,
    node: Arc<Node<T>>,
}

#[derive(Clone)]
enum Node<T> {
    Leaf(Vec<T>),
    /// Each child with its first record.
    Branch(Vec<(T, Subtree<T>)>),
}

impl<T: Keyed> Tree<T> {
    /// The number of records.
    pub fn len(&self) -> usize {
        self.0.len
    }

    /// Whether there are no records.
    pub fn is_empty(&self) -> bool {
        self.0.len == 0
    }

    /// The record with a key.
    pub fn search(&self, key: impl Fn(&T) -> Ordering) -> Option<&T> {
        let mut node = &*self.0.node;
        loop {
            match node {
                Node::Leaf(records) => return records.binary_search_by(&key).ok().map(|at| &records[at]),
                Node::Branch(children) => node = &children[child_for(children, &key)].1.node,
            }
        }
    }

    /// The number of records for which `is_before` holds. They must precede all others.
    pub fn position(&self, is_before: impl Fn(&T) -> bool) -> usize {
        let (mut node, mut position) = (&*self.0.node, 0);
        loop {
            match node {
                Node::Leaf(records) => return position + records.partition_point(&is_before),
                Node::Branch(children) => {
                    let at = children[1..].partition_point(|(first, _)| is_before(first));
                    position += children[..at].iter().map(|(_, child)| child.len).sum::<usize>();
                    node = &children[at].1.node;
                }
            }
        }
    }

    /// The record at a position.
    pub fn at(&self, position: usize) -> Option<&T> {
        self.0.leaf_at(position).map(|(_, records, offset)| &records[offset])
    }

    /// The greatest [`Keyed::modify_index`] in a range of positions; zero if the range is empty.
    pub fn newest(&self, range: Range<usize>) -> Index {
        self.0.newest_in(range)
    }

    /// Stores a record, and returns the one that had its key.
    pub fn insert(&mut self, record: T) -> Option<T> {
        let replaced = self.0.insert(record);
        if let Some(right) = self.0.split() {
            self.0 = Subtree::new(Node::Branch(vec![self.0.clone().into_child(), right.into_child()]));
        }
        replaced
    }

    /// Removes the record with a key.
    pub fn remove(&mut self, key: impl Fn(&T) -> Ordering) -> Option<T> {
        // Without this lookup, a missing key would copy nodes and change their identity.
        self.search(&key)?;
        let removed = self.0.remove(&key);
        if let Node::Branch(children) = &*self.0.node
            && let [(_, only)] = &children[..]
        {
            self.0 = only.clone();
        }
        removed
    }
}

/// The child whose range of keys includes `key`.
fn child_for<T>(children: &[(T, Subtree<T>)], key: &impl Fn(&T) -> Ordering) -> usize {
    children[1..].partition_point(|(first, _)| key(first).is_le())
}

impl<T: Keyed> Subtree<T> {
    fn new(node: Node<T>) -> Self {
        let mut subtree = Subtree { len: 0, newest: 0, node: Arc::new(node) };
        subtree.summarize();
        subtree
    }

    fn summarize(&mut self) {
        let add = |(len, newest): (usize, Index), (more, index)| (len + more, newest.max(index));
        (self.len, self.newest) = match &*self.node {
            Node::Leaf(records) => records.iter().map(|record| (1, record.modify_index())).fold((0, 0), add),
            Node::Branch(children) => children.iter().map(|(_, child)| (child.len, child.newest)).fold((0, 0), add),
        };
    }

    fn width(&self) -> usize {
        match &*self.node {
            Node::Leaf(records) => records.len(),
            Node::Branch(children) => children.len(),
        }
    }

    /// Only the root can be empty, and this is not called for an empty root.
    fn first(&self) -> &T {
        match &*self.node {
            Node::Leaf(records) => &records[0],
            Node::Branch(children) => &children[0].0,
        }
    }

    fn into_child(self) -> (T, Self) {
        (self.first().clone(), self)
    }

    /// The leaf that contains a position, its records, and the offset of the position among them.
    fn leaf_at(&self, mut position: usize) -> Option<(&Arc<Node<T>>, &[T], usize)> {
        let mut node = &self.node;
        loop {
            match &**node {
                Node::Leaf(records) => return (position < records.len()).then_some((node, records, position)),
                Node::Branch(children) => {
                    let mut children = children.iter().map(|(_, child)| child);
                    let mut child = children.next()?;
                    while position >= child.len {
                        position -= child.len;
                        child = children.next()?;
                    }
                    node = &child.node;
                }
            }
        }
    }

    fn newest_in(&self, Range { mut start, mut end }: Range<usize>) -> Index {
        if start >= end.min(self.len) {
            return 0;
        }
        match &*self.node {
            _ if start == 0 && end >= self.len => self.newest,
            Node::Leaf(records) => records[start..end.min(self.len)].iter().map(T::modify_index).fold(0, Index::max),
            Node::Branch(children) => children.iter().fold(0, |newest, (_, child)| {
                let newest = newest.max(child.newest_in(start..end));
                (start, end) = (start.saturating_sub(child.len), end.saturating_sub(child.len));
                newest
            }),
        }
    }

    /// May leave the node too wide: the caller splits it.
    fn insert(&mut self, record: T) -> Option<T> {
        let index = record.modify_index();
        let replaced = match Arc::make_mut(&mut self.node) {
            Node::Leaf(records) => match records.binary_search_by(|other| other.compare(&record)) {
                Ok(at) => Some(std::mem::replace(&mut records[at], record)),
                Err(at) => {
                    records.insert(at, record);
                    None
                }
            },
            Node::Branch(children) => {
                let at = child_for(children, &|other: &T| other.compare(&record));
                let replaced = children[at].1.insert(record);
                repair(children, at);
                replaced
            }
        };
        match &replaced {
            Some(old) if old.modify_index() > index => self.summarize(),
            _ => (self.len, self.newest) = (self.len + usize::from(replaced.is_none()), self.newest.max(index)),
        }
        replaced
    }

    /// May leave the node too narrow: the caller merges it.
    fn remove(&mut self, key: &impl Fn(&T) -> Ordering) -> Option<T> {
        let removed = match Arc::make_mut(&mut self.node) {
            Node::Leaf(records) => records.remove(records.binary_search_by(key).ok()?),
            Node::Branch(children) => {
                let at = child_for(children, key);
                let removed = children[at].1.remove(key)?;
                repair(children, at);
                removed
            }
        };
        self.summarize();
        Some(removed)
    }

    /// Splits off the upper half of a node that is too wide.
    fn split(&mut self) -> Option<Self> {
        let width = self.width();
        if width <= WIDTH_MAX {
            return None;
        }
        let upper = match Arc::make_mut(&mut self.node) {
            Node::Leaf(records) => Node::Leaf(upper_half(records)),
            Node::Branch(children) => Node::Branch(upper_half(children)),
        };
        self.summarize();
        Some(Subtree::new(upper))
    }

    fn append(&mut self, next: Self) {
        match (Arc::make_mut(&mut self.node), Arc::unwrap_or_clone(next.node)) {
            (Node::Leaf(records), Node::Leaf(more)) => records.extend(more),
            (Node::Branch(children), Node::Branch(more)) => children.extend(more),
            _ => unreachable!("siblings have the same height"),
        }
        self.summarize();
    }
}

fn upper_half<E>(elements: &mut Vec<E>) -> Vec<E> {
    let upper = elements.split_off(elements.len() / 2);
    elements.shrink_to_fit();
    upper
}

/// Restores the width and the first record of a child that has changed. A branch has at least 2 children.
fn repair<T: Keyed>(children: &mut Vec<(T, Subtree<T>)>, mut at: usize) {
    if children[at].1.width() < WIDTH_MIN {
        at = at.saturating_sub(1);
        let (_, next) = children.remove(at + 1);
        children[at].1.append(next);
    }
    let (first, child) = &mut children[at];
    *first = child.first().clone();
    if let Some(upper) = child.split() {
        children.insert(at + 1, upper.into_child());
    }
}

impl<T: Keyed> Default for Tree<T> {
    fn default() -> Self {
        Tree(Subtree::new(Node::Leaf(Vec::new())))
    }
}

impl<T: Keyed + PartialEq> PartialEq for Tree<T> {
    fn eq(&self, other: &Self) -> bool {
        self.diff(other).next().is_none()
    }
}

impl<T: Keyed + Eq> Eq for Tree<T> {}

impl<T: Keyed + fmt::Debug> fmt::Debug for Tree<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests;
