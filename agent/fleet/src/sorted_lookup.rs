//! Joins tables in one pass, using their order by site name. Searching the tables separately for each site would
//! dominate the cost of a fleet query.

use std::cmp::Ordering;
use std::iter::Peekable;

/// A cursor over entries that are sorted by name. Names must be looked up in ascending order.
pub(super) struct SortedCursor<I: Iterator>(Peekable<I>);

impl<K: AsRef<str>, V, I: Iterator<Item = (K, V)>> SortedCursor<I> {
    pub fn new(entries: I) -> SortedCursor<I> {
        SortedCursor(entries.peekable())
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
    fn the_cursor_finds_later_names_after_a_missing_name() {
        let mut lookup = SortedCursor::new([("b", 1), ("c", 2), ("shop", 3), ("shop-1", 4), ("x", 5)].into_iter());
        let found = ["a", "b", "d", "shop-1", "w", "x", "z"].map(|name| lookup.advance_to(name));
        assert_eq!(found, [None, Some(1), None, Some(4), None, Some(5), None]);
    }
}
