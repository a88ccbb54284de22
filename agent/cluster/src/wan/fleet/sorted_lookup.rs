//! Joins tables that are sorted by site name in one pass. A search for each site would dominate the cost of a fleet query.

use std::cmp::Ordering;
use std::iter::Peekable;

/// Looks up names in ascending order, in entries that are sorted by name.
pub(super) struct SortedLookup<I: Iterator>(Peekable<I>);

impl<K: AsRef<str>, V, I: Iterator<Item = (K, V)>> SortedLookup<I> {
    pub fn new(entries: I) -> SortedLookup<I> {
        SortedLookup(entries.peekable())
    }

    /// Returns the value of `name`, which must sort after every name that was looked up before.
    pub fn advance_to(&mut self, name: &str) -> Option<V> {
        loop {
            match self.0.peek()?.0.as_ref().cmp(name) {
                Ordering::Less => _ = self.0.next(),
                Ordering::Equal => return self.0.next().map(|(_, value)| value),
                Ordering::Greater => return None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_name_skips_no_later_entry() {
        let mut lookup = SortedLookup::new([("b", 1), ("c", 2), ("shop", 3), ("shop-1", 4), ("x", 5)].into_iter());
        let found = ["a", "b", "d", "shop-1", "w", "x", "z"].map(|name| lookup.advance_to(name));
        assert_eq!(found, [None, Some(1), None, Some(4), None, Some(5), None]);
    }
}
