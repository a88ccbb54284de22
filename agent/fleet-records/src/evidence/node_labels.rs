//! A summary of the names and metadata of a site's nodes. A rollout uses it to find a site that has the right nodes to
//! try out a changed definition.

use std::collections::{BTreeMap, BTreeSet};

use agent_core::labels::{Labels, NAME_LABEL};
use serde::{Deserialize, Serialize};

use super::{json_size, without_digits};

/// The maximum size of a `NodeLabels` value, encoded as JSON.
const SUMMARY_BYTES_MAX: usize = 384;

/// Maps each metadata key to the values that occur for that key on a site's nodes. The key `name` maps to the node
/// names. Values that do not fit into the size limit are omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLabels(BTreeMap<String, BTreeSet<String>>);

impl NodeLabels {
    /// Collects the names and metadata values of `nodes`, up to `SUMMARY_BYTES_MAX`.
    ///
    /// A large site has more values than fit, so the summary favors variety. Given `till-1`, `till-2` and `kiosk-1`, it
    /// adds `till-2` last, because that name differs from `till-1` only in a digit. It also prefers keys with few
    /// distinct values, such as a role, to keys with many, such as a serial number.
    pub fn of<'a>(nodes: impl Iterator<Item = (&'a str, &'a Labels)>) -> NodeLabels {
        let mut all: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for (name, meta) in nodes {
            let pairs = meta.iter().map(|(key, value)| (key.as_str(), value.as_str()));
            for (key, value) in pairs.filter(|(_, value)| !value.is_empty()).chain([(NAME_LABEL, name)]) {
                all.entry(key).or_default().insert(value);
            }
        }
        let mut ranked = Vec::new();
        for (key, values) in &all {
            let kinds = values.iter().map(|value| without_digits(value)).collect::<BTreeSet<_>>().len();
            let mut seen = BTreeSet::new();
            ranked.extend(values.iter().map(|value| (!seen.insert(without_digits(value)), kinds, *key, *value)));
        }
        ranked.sort_unstable();
        let mut summary = NodeLabels::default();
        let mut bytes = "{}".len();
        for (_, _, key, value) in ranked {
            let key_bytes = if summary.0.contains_key(key) { 0 } else { json_size(&key) + ":[]".len() };
            let added = key_bytes + json_size(&value) + ",".len();
            if bytes + added <= SUMMARY_BYTES_MAX {
                bytes += added;
                summary.0.entry(key.to_owned()).or_default().insert(value.to_owned());
            }
        }
        summary
    }

    /// Whether each label of a selector matches at least one node. Different labels may match different nodes.
    pub fn may_match(&self, selector: &Labels) -> bool {
        selector.iter().all(|(key, pattern)| {
            self.0.get(key).is_some_and(|values| values.iter().any(|value| agent_compat::go::matches(pattern, value)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_unique_role_among_200_nodes_survives_label_truncation() {
        let node = |role: &str, number: u32| {
            let serial = agent_core::digest::Digest::of(&number.to_be_bytes()).hex();
            (format!("{role}-{number}"), Labels::from([("role".into(), role.into()), ("id".into(), serial)]))
        };
        let nodes: Vec<_> = (0..200).map(|number| node("till", number)).chain([node("weigher", 200)]).collect();
        let summary = NodeLabels::of(nodes.iter().map(|(name, meta)| (name.as_str(), meta)));
        assert!(json_size(&summary) <= SUMMARY_BYTES_MAX, "{summary:?}");
        for (key, pattern, expected) in
            [("role", "weigher", true), ("name", "weigher-*", true), ("role", "kiosk", false)]
        {
            assert_eq!(summary.may_match(&Labels::from([(key.into(), pattern.into())])), expected, "{key}={pattern}");
        }
    }
}
