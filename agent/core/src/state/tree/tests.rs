//! Compares the tree with an ordinary map, and counts its work.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::split_mix::SplitMix64;

thread_local! {
    static COMPARISONS: Cell<usize> = const { Cell::new(0) };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry(usize, Index);

impl Keyed for Entry {
    fn compare(&self, other: &Self) -> Ordering {
        COMPARISONS.set(COMPARISONS.get() + 1);
        self.0.cmp(&other.0)
    }

    fn modify_index(&self) -> Index {
        self.1
    }
}

type Model = BTreeMap<usize, Entry>;

/// Checks the widths and summaries of a subtree, and returns its height.
fn height(subtree: &Subtree<Entry>) -> usize {
    let expected = Subtree::new(Node::clone(&subtree.node));
    assert_eq!((subtree.len, subtree.newest), (expected.len, expected.newest));
    assert!(subtree.width() <= WIDTH_MAX);
    let Node::Branch(children) = &*subtree.node else { return 0 };
    assert!(children.len() >= 2);
    assert!(children.iter().all(|(first, child)| first == child.first() && child.width() >= WIDTH_MIN));
    let heights: BTreeSet<usize> = children.iter().map(|(_, child)| height(child)).collect();
    assert_eq!(heights.len(), 1);
    heights.first().unwrap() + 1
}

fn assert_same(tree: &Tree<Entry>, model: &Model, random: &mut SplitMix64) {
    height(&tree.0);
    let all: Vec<&Entry> = model.values().collect();
    assert_eq!(tree.iter().collect::<Vec<_>>(), all);
    for _ in 0..20 {
        let (key, start) = (random.below(1000), random.below(all.len() + 1));
        let range = start..start + random.below(all.len() - start + 1);
        assert_eq!(tree.search(|entry| entry.0.cmp(&key)), model.get(&key));
        assert_eq!(tree.position(|entry| entry.0 < key), model.range(..key).count());
        assert_eq!(tree.at(start), all.get(start).copied());
        assert_eq!(tree.range(range.clone()).collect::<Vec<_>>(), all[range.clone()]);
        assert_eq!(tree.newest(range.clone()), all[range].iter().map(|entry| entry.1).max().unwrap_or(0));
    }
}

fn leaves(tree: &Tree<Entry>) -> BTreeMap<LeafId, Vec<Entry>> {
    tree.leaves(0..tree.len()).map(|leaf| (leaf.id(), leaf.records.to_vec())).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn it_behaves_like_a_map_while_it_grows_and_shrinks(seed: u64) {
        let mut random = SplitMix64::new(seed);
        let (mut tree, mut model) = (Tree::default(), Model::new());
        for (round, insertions_in_ten) in [9, 9, 9, 9, 5, 5, 1, 1, 0, 0, 0, 0, 9].into_iter().enumerate() {
            // Without a snapshot, nodes change in place.
            let snapshot = (round % 2 == 0).then(|| (tree.clone(), model.clone()));
            let known = leaves(&tree);
            for _ in 0..random.below(600) {
                let entry = Entry(random.below(1000), random.below(5000) as Index);
                if random.below(10) < insertions_in_ten {
                    prop_assert_eq!(tree.insert(entry), model.insert(entry.0, entry));
                } else {
                    let key = model.range(entry.0..).next().map_or(entry.0, |(key, _)| *key);
                    prop_assert_eq!(tree.remove(|other| other.0.cmp(&key)), model.remove(&key));
                }
            }
            assert_same(&tree, &model, &mut random);
            for (id, records) in leaves(&tree) {
                prop_assert!(known.get(&id).is_none_or(|known| *known == records), "a changed leaf kept its identity");
            }
            if let Some((old, old_model)) = snapshot {
                assert_same(&old, &old_model, &mut random);
                let pairs = (0..1000).map(|key| (old_model.get(&key), model.get(&key)));
                prop_assert!(old.diff(&tree).eq(pairs.filter(|(before, after)| before != after)));
            }
        }
    }
}

#[test]
fn one_change_touches_few_leaves_and_is_found_with_few_comparisons() {
    let mut tree = Tree::default();
    (0..20_000).for_each(|number| _ = tree.insert(Entry(2 * number, 1)));
    let known = leaves(&tree);
    for key in [0, 1, 15, 16, 20_000, 20_001, 39_998, 50_000] {
        let (mut inserted, mut removed) = (tree.clone(), tree.clone());
        inserted.insert(Entry(key, 2));
        removed.remove(|entry| entry.0.cmp(&(key.min(39_998) / 2 * 2)));
        for changed in [inserted, removed] {
            assert_eq!(leaves(&changed).keys().filter(|id| !known.contains_key(id)).count(), 1, "{key}");
            COMPARISONS.set(0);
            assert_eq!(tree.diff(&changed).count(), 1);
            assert!(COMPARISONS.get() <= 4 * WIDTH_MAX, "{} comparisons for {key}", COMPARISONS.get());
        }
    }
}
