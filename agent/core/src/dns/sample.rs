//! Visits the records of a tree in random order, without touching all of them when only the first few are needed.

use std::collections::BTreeSet;

use crate::split_mix::{SplitMix64, shuffle};
use crate::state::tree::{Keyed, Tree};

/// How many records are drawn for each one that is wanted, since the caller may reject some.
const DRAWS_PER_WANTED: usize = 8;

/// Every record once, in an order that follows from `seed`. All orders are equally likely.
///
/// The first records are drawn one by one. The others are listed and shuffled only if the caller reads that far.
pub(super) fn in_random_order<T: Keyed>(tree: &Tree<T>, seed: u64, wanted: usize) -> impl Iterator<Item = &T> {
    // Beyond a quarter of the tree, a draw repeats too often.
    let draws = if wanted <= tree.len() / 4 { (wanted * DRAWS_PER_WANTED).min(tree.len() / 4) } else { 0 };
    let mut random = SplitMix64::new(seed);
    let mut drawn = BTreeSet::new();
    let mut rest: Option<Vec<&T>> = None;
    std::iter::from_fn(move || {
        while drawn.len() < draws {
            let position = random.below(tree.len());
            if drawn.insert(position) {
                return tree.at(position);
            }
        }
        let list_rest = || {
            let others = tree.iter().enumerate().filter(|(position, _)| !drawn.contains(position));
            let mut others: Vec<&T> = others.map(|(_, record)| record).collect();
            shuffle(&mut others, random.next_u64());
            others
        };
        rest.get_or_insert_with(list_rest).pop()
    })
}

#[cfg(test)]
mod tests {
    use std::cmp::Ordering;

    use super::*;

    #[derive(Clone)]
    struct Number(usize);

    impl Keyed for Number {
        fn compare(&self, other: &Self) -> Ordering {
            self.0.cmp(&other.0)
        }
    }

    fn numbers(count: usize) -> Tree<Number> {
        let mut tree = Tree::default();
        (0..count).for_each(|number| _ = tree.insert(Number(number)));
        tree
    }

    #[test]
    fn every_record_is_visited_once() {
        for (count, wanted) in [(0, 0), (0, 4), (1, 4), (16, 4), (500, 4), (500, 125), (500, usize::MAX)] {
            let mut visited: Vec<usize> = in_random_order(&numbers(count), 7, wanted).map(|number| number.0).collect();
            visited.sort_unstable();
            assert_eq!(visited, Vec::from_iter(0..count));
        }
    }

    #[test]
    fn records_are_equally_likely_however_many_the_caller_rejects() {
        let tree = numbers(200);
        for every in [1, 50] {
            let mut firsts = vec![0; 200 / every];
            for seed in 0..200 * firsts.len() as u64 {
                firsts[in_random_order(&tree, seed, 1).find(|number| number.0 % every == 0).unwrap().0 / every] += 1;
            }
            assert!(firsts.iter().all(|count| (140..260).contains(count)), "{firsts:?}");
        }
    }
}
