//! A summary of the names and metadata of a site's nodes. The hub uses it to find a site that can test a change.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{json_bytes, without_digits};
use crate::fleet::{Labels, NAME_LABEL};

/// The maximum size of an encoded summary.
const BYTES_MAX: usize = 384;

/// Maps each metadata key to the values that occur for that key on a site's nodes. The key `name` maps to the node
/// names. Values that do not fit into the size limit are omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLabels(BTreeMap<String, BTreeSet<String>>);

impl NodeLabels {
    /// Summarizes nodes, given by name and metadata. If not all values fit, the summary prefers values that distinguish
    /// kinds of nodes. For example, once it has `till-1`, it prefers `kiosk-1` to `till-2`. It also prefers a role to a
    /// serial number.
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
        let (mut summary, mut bytes) = (NodeLabels::default(), "{}".len());
        for (_, _, key, value) in ranked {
            let key_bytes = if summary.0.contains_key(key) { 0 } else { json_bytes(&key) + ":[]".len() };
            let added = key_bytes + json_bytes(&value) + ",".len();
            if bytes + added <= BYTES_MAX {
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
    fn the_summary_of_a_large_site_is_bounded_and_includes_a_node_with_a_unique_role() {
        let node = |role: &str, number: u32| {
            let serial = crate::digest::Digest::of(&number.to_be_bytes()).hex();
            (format!("{role}-{number}"), Labels::from([("role".into(), role.into()), ("id".into(), serial)]))
        };
        let nodes: Vec<_> = (0..200).map(|number| node("till", number)).chain([node("weigher", 200)]).collect();
        let summary = NodeLabels::of(nodes.iter().map(|(name, meta)| (name.as_str(), meta)));
        assert!(json_bytes(&summary) <= BYTES_MAX, "{summary:?}");
        for (key, pattern, expected) in
            [("role", "weigher", true), ("name", "weigher-*", true), ("role", "kiosk", false)]
        {
            assert_eq!(summary.may_match(&Labels::from([(key.into(), pattern.into())])), expected, "{key}={pattern}");
        }
    }
}
