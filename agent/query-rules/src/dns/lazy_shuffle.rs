//! Shuffles a list lazily, so that a caller that needs only the first few elements does not pay for the others.

use agent_core::split_mix::SplitMix64;

/// Yields every element once, in an order determined by `seed`. All orders are equally likely (Fisher-Yates shuffle).
pub(super) fn in_random_order<T>(mut elements: Vec<T>, seed: u64) -> impl Iterator<Item = T> {
    let mut random = SplitMix64::new(seed);
    std::iter::from_fn(move || (!elements.is_empty()).then(|| elements.swap_remove(random.next_below(elements.len()))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shuffle_yields_every_element_once() {
        for count in [0, 1, 500] {
            let mut visited: Vec<usize> = in_random_order(Vec::from_iter(0..count), 7).collect();
            visited.sort_unstable();
            assert_eq!(visited, Vec::from_iter(0..count));
        }
    }

    #[test]
    fn the_first_shuffled_element_that_passes_a_filter_is_uniformly_distributed() {
        for every in [1, 25] {
            let mut firsts = vec![0; 100 / every];
            for seed in 0..400 * firsts.len() as u64 {
                let first = in_random_order(Vec::from_iter(0..100), seed).find(|number| number % every == 0);
                firsts[first.unwrap() / every] += 1;
            }
            assert!(firsts.iter().all(|count| (300..500).contains(count)), "{firsts:?}");
        }
    }
}
