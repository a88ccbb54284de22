//! Stable sorts that share their code, as Go's `sort.SliceStable` does.
//!
//! The standard library compiles over 2 kB of sorting code for every comparison closure. These methods sort positions
//! through one dynamic comparison, and then move the items. Use them wherever sorting is not the main cost.

use std::cmp::Ordering;

/// Replacements for the slice methods with the same names, without the prefix.
pub trait CompactSort<T> {
    /// Like [`slice::sort_by`].
    fn compact_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Like [`slice::sort_by_key`].
    fn compact_sort_by_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K);

    /// Like [`slice::sort_by_cached_key`].
    fn compact_sort_by_cached_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K);
}

impl<T> CompactSort<T> for [T] {
    fn compact_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let sources = sorted_positions(self.len(), &mut |one, other| compare(&self[one], &self[other]));
        rearrange(sources, &mut |one, other| self.swap(one, other));
    }

    fn compact_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.compact_sort_by(|one, other| key(one).cmp(&key(other)));
    }

    fn compact_sort_by_cached_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K) {
        if self.len() > 1 {
            let keys: Vec<K> = self.iter().map(key).collect();
            let sources = sorted_positions(keys.len(), &mut |one, other| keys[one].cmp(&keys[other]));
            rearrange(sources, &mut |one, other| self.swap(one, other));
        }
    }
}

#[inline(never)]
fn sorted_positions(count: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut positions: Vec<usize> = (0..count).collect();
    positions.sort_by(|one, other| compare(*one, *other));
    positions
}

/// Moves the item at `sources[n]` to position `n`, one cycle of the permutation at a time.
#[inline(never)]
fn rearrange(mut sources: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..sources.len() {
        let mut place = start;
        loop {
            let source = std::mem::replace(&mut sources[place], place);
            if source == start {
                break;
            }
            swap(place, source);
            place = source;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_short_list_is_sorted_as_by_the_standard_library() {
        for (length, digits) in (0..=5).flat_map(|length| (0..5u32.pow(length)).map(move |digits| (length, digits))) {
            // The second field shows whether equal keys keep their order.
            let items: Vec<_> = (0..length).map(|place| (digits / 5u32.pow(place) % 5, place)).collect();
            let mut expected = items.clone();
            let mut by_key = items.clone();
            let mut by_cached_key = items;

            expected.sort_by_key(|item| item.0);
            by_key.compact_sort_by_key(|item| item.0);
            by_cached_key.compact_sort_by_cached_key(|item| item.0);

            assert_eq!((&by_key, &by_cached_key), (&expected, &expected));
        }
    }
}
