//! Stores sorted rules in runs that tokens share. Where a run ends depends only on its rules, so tokens with a common
//! policy have mostly equal runs, whatever their other policies and identities.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize, Serializer};

use super::rules::{Grant, ResourceKind};
use crate::split_mix::mix_bits;

/// The average number of rules in a run.
const RULES_PER_RUN: u64 = 16;

pub(super) type Entry = (ResourceKind, Box<str>, Grant);

type Run = Arc<[Entry]>;

/// Rules that are sorted by kind and name. They are serialized as one list.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(from = "Vec<Entry>")]
pub(super) struct RuleRuns(Box<[Run]>);

impl From<Vec<Entry>> for RuleRuns {
    fn from(sorted: Vec<Entry>) -> RuleRuns {
        let hash =
            |name: &str| name.bytes().fold(1, |hash: u64, byte| hash.wrapping_mul(257).wrapping_add(byte.into()));
        let runs =
            sorted.chunk_by(|one, next| one.0 == next.0 && !mix_bits(hash(&one.1)).is_multiple_of(RULES_PER_RUN));
        RuleRuns(runs.map(Run::from).collect())
    }
}

impl Serialize for RuleRuns {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Vec::from_iter(self.iter()).serialize(serializer)
    }
}

impl RuleRuns {
    pub fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.0.iter().flat_map(|run| run.iter())
    }

    /// Returns the last rule that does not sort after `kind` and `name`.
    pub fn last_up_to(&self, kind: ResourceKind, name: &[u8]) -> Option<&Entry> {
        let is_up_to = |(of, known, _): &Entry| (*of, known.as_bytes()) <= (kind, name);
        let run = self.0[..self.0.partition_point(|run| is_up_to(&run[0]))].last()?;
        run[..run.partition_point(is_up_to)].last()
    }
}

fn size_bytes(run: &Run) -> usize {
    2 * size_of::<Run>() + run.iter().map(|(_, name, _)| size_of::<Entry>() + name.len()).sum::<usize>()
}

/// The rules that the tokens in a cache share, bounded in bytes.
#[derive(Debug)]
pub struct RulePool {
    runs: BTreeSet<Run>,
    bytes: usize,
    bytes_max: usize,
    /// The size of the runs that found no room since unused runs were last removed.
    refused_bytes: usize,
}

impl RulePool {
    /// Creates an empty pool.
    #[must_use]
    pub fn new(bytes_max: usize) -> RulePool {
        RulePool { runs: BTreeSet::new(), bytes: 0, bytes_max, refused_bytes: 0 }
    }

    /// Replaces runs with equal ones from the pool, and adds the others. Returns the memory that stays outside the pool.
    pub(super) fn share(&mut self, rules: &mut RuleRuns) -> usize {
        if self.refused_bytes > self.bytes_max / 8 {
            self.runs.retain(|run| Arc::strong_count(run) > 1);
            (self.bytes, self.refused_bytes) = (self.runs.iter().map(size_bytes).sum(), 0);
        }
        let mut own_bytes = 0;
        for run in &mut rules.0 {
            let bytes = size_bytes(run);
            match self.runs.get(&**run) {
                Some(shared) => *run = Arc::clone(shared),
                None if self.bytes + bytes > self.bytes_max => own_bytes += bytes,
                None => {
                    self.bytes += bytes;
                    self.runs.insert(Arc::clone(run));
                }
            }
        }
        self.refused_bytes += own_bytes;
        own_bytes + size_of_val(&*rules.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_searched_and_encoded_like_one_sorted_list() {
        let kinds = [ResourceKind::Key, ResourceKind::Service];
        let of_kind = |kind| (1..300).map(move |n| (kind, format!("{:03}", 2 * n).into(), Grant::Read));
        let list = Vec::<Entry>::from_iter(BTreeSet::from_iter(kinds.into_iter().flat_map(of_kind)));
        let runs = RuleRuns::from(list.clone());
        assert!(runs.0.len() > 10);
        assert_eq!(postcard::to_vec(&runs), postcard::to_vec(&list));
        for (kind, name) in kinds.into_iter().flat_map(|kind| (0..700).map(move |n| (kind, format!("{n:03}")))) {
            let expected = list.iter().rfind(|rule| (rule.0, &*rule.1) <= (kind, &name));
            assert_eq!(runs.last_up_to(kind, name.as_bytes()), expected);
        }
    }
}
