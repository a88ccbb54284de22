//! Plans the replication of a key prefix from another datacenter.

use std::collections::BTreeSet;
use std::sync::Arc;

use agent_core::state::State;
use agent_core::state::command::{Command, KvOp, KvWrite};
use agent_core::state::plugin::{self, KEY_PREFIX};
use agent_core::state::txn::TxnOp;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;

/// The maximum number of writes per transaction.
const TRANSACTION_OPS_MAX: usize = 64;

/// The maximum total value size per transaction, in bytes. A single larger value gets its own transaction.
const TRANSACTION_VALUE_BYTES_MAX: usize = 512 << 10;

/// A replication rule. The field names match consul-replicate's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyReplicationRule {
    /// The source datacenter.
    pub datacenter: String,
    /// The key prefix in the source datacenter.
    pub source: String,
    /// The local key prefix. Defaults to `source`.
    pub destination: Option<String>,
    /// The key prefixes in the source datacenter that are excluded. Keys under these prefixes are not replicated, and
    /// the corresponding local keys are not deleted.
    #[serde(default)]
    pub exclude: Vec<String>,
}

/// The response to a `?recurse&since=` request.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct KeyChanges {
    /// Whether the receiver must reset its copy of the keys. If so, `changed` lists all keys instead of only the
    /// changes.
    reset: bool,
    /// The deleted keys.
    deleted: Vec<String>,
    /// The created or modified keys.
    changed: Vec<ChangedKey>,
    /// Whether ACLs filtered the response. In a filtered response, a missing key has not necessarily been deleted.
    #[serde(skip)]
    pub is_partial: bool,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ChangedKey {
    key: String,
    flags: u64,
    value: Option<String>,
}

impl KeyChanges {
    /// Whether an encoded response lists every key instead of the changes.
    #[must_use]
    pub fn is_full_listing(encoded: &[u8]) -> bool {
        serde_json::from_slice::<KeyChanges>(encoded).is_ok_and(|news| news.reset)
    }
}

/// The error for a value from the source datacenter that is not valid Base64.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("could not decode the value of {key}: {cause}")]
pub struct MalformedValue {
    key: String,
    cause: base64::DecodeError,
}

impl KeyReplicationRule {
    /// Returns the local key prefix.
    #[must_use]
    pub fn destination(&self) -> &str {
        self.destination.as_ref().unwrap_or(&self.source)
    }

    /// Maps a source key to its local key. Returns `None` if the key is not replicated.
    fn local_key(&self, there: &str) -> Option<String> {
        let rest = there.strip_prefix(&self.source).filter(|_| !self.excludes_source_key(there))?;
        Some(format!("{}{rest}", self.destination()))
    }

    /// The KV keys under `KEY_PREFIX` select which version of each plugin the agents run. Returns whether this rule may
    /// replicate any of those keys. A rule that copies keys to a different prefix does not count, because a renamed key
    /// no longer selects that plugin's version.
    #[must_use]
    pub fn can_replicate_plugin_version_keys(&self) -> bool {
        let overlaps = KEY_PREFIX.starts_with(&self.source) || self.source.starts_with(KEY_PREFIX);
        overlaps && self.destination() == self.source && !self.excludes_source_key(KEY_PREFIX)
    }

    /// Whether this rule replicates the KV key that selects the version of the plugin `name`, without renaming the key.
    #[must_use]
    pub fn replicates_plugin_version_key(&self, name: &str) -> bool {
        self.local_key(&plugin::plugin_version_key(name)) == Some(plugin::plugin_version_key(name))
    }

    fn excludes_source_key(&self, there: &str) -> bool {
        self.exclude.iter().any(|begin| there.starts_with(begin.as_str()))
    }

    /// Returns the writes that bring the local keys in line with the source.
    ///
    /// # Errors
    /// A value is not valid Base64.
    pub fn plan_writes(&self, news: KeyChanges, state: &State) -> Result<Vec<Command>, MalformedValue> {
        let mut ops = Vec::new();
        let mut there = BTreeSet::new();
        for ChangedKey { key, flags, value } in news.changed {
            let Some(here) = self.local_key(&key) else { continue };
            let value = STANDARD.decode(value.unwrap_or_default()).map_err(|cause| MalformedValue { key, cause })?;
            let known = state.kv_get_ref(&here).value;
            if known.is_none_or(|known| known.flags != flags || known.value[..] != value[..]) {
                ops.push(KvOp::Set(KvWrite { key: here.clone(), value: Arc::from(value), flags }));
            }
            if news.reset {
                there.insert(here);
            }
        }
        let gone: Vec<String> = match news.reset && !news.is_partial {
            false => news.deleted.iter().filter_map(|key| self.local_key(key)).collect(),
            true => {
                let ours = state.kv_list(self.destination()).value.into_iter().map(|entry| entry.key.to_string());
                let is_kept = |here: &String| {
                    there.contains(here)
                        || self.excludes_source_key(&format!("{}{}", self.source, &here[self.destination().len()..]))
                };
                ours.filter(|here| !is_kept(here)).collect()
            }
        };
        let gone = gone.into_iter().filter(|here| state.kv_get_ref(here).value.is_some());
        ops.extend(gone.map(|key| KvOp::Delete { key }));
        Ok(split_into_transactions(ops))
    }
}

/// Why a `replicate` block is invalid. Positions start at 0.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum RuleError {
    /// The source datacenter is missing or is the local datacenter.
    #[error("replicate[{position}].datacenter: must name the source datacenter, which cannot be the local one")]
    InvalidSource { position: usize },
    /// The destination overlaps the destination of an earlier block.
    #[error(
        "replicate[{position}]: destination {destination:?} overlaps destination {earlier_destination:?} of \
         replicate[{earlier_position}]. Use separate prefixes"
    )]
    Overlap { position: usize, destination: String, earlier_position: usize, earlier_destination: String },
}

/// Rejects rules with overlapping destinations, or with the local datacenter as their source.
///
/// # Errors
/// A rule is invalid. The error names the rule and the remedy.
pub fn validate_rules(rules: &[KeyReplicationRule], datacenter: &str) -> Result<(), RuleError> {
    for (position, rule) in rules.iter().enumerate() {
        if rule.datacenter.is_empty() || rule.datacenter.eq_ignore_ascii_case(datacenter) {
            return Err(RuleError::InvalidSource { position });
        }
        for (earlier_position, other) in rules[..position].iter().enumerate() {
            let one = rule.destination();
            let other = other.destination();
            if one.starts_with(other) || other.starts_with(one) {
                let destination = one.to_owned();
                let earlier_destination = other.to_owned();
                return Err(RuleError::Overlap { position, destination, earlier_position, earlier_destination });
            }
        }
    }
    Ok(())
}

/// Splits operations into transactions within the size limits.
fn split_into_transactions(ops: Vec<KvOp>) -> Vec<Command> {
    let mut commands = Vec::new();
    let mut together = Vec::new();
    let mut bytes = 0;
    for op in ops {
        let size = if let KvOp::Set(write) = &op { write.value.len() } else { 0 };
        if together.len() == TRANSACTION_OPS_MAX || !together.is_empty() && bytes + size > TRANSACTION_VALUE_BYTES_MAX {
            commands.push(Command::Txn(std::mem::take(&mut together)));
            bytes = 0;
        }
        bytes += size;
        together.push(TxnOp::Kv(op));
    }
    if !together.is_empty() {
        commands.push(Command::Txn(together));
    }
    commands
}

#[cfg(test)]
mod tests {
    use agent_core::state::test_harness::StateHarness;
    use serde_json::json;

    use super::*;

    fn rule() -> KeyReplicationRule {
        let datacenter = "dc1".to_owned();
        let source = "app/".to_owned();
        KeyReplicationRule {
            datacenter,
            source,
            destination: Some("copy/".to_owned()),
            exclude: vec!["app/own/".to_owned()],
        }
    }

    fn key_changes(reset: bool, deleted: &[&str], changed: &[(&str, &str)]) -> KeyChanges {
        let entry = |(key, value): &(&str, &str)| json!({"Key": key, "Flags": 7, "Value": STANDARD.encode(value)});
        let changed: Vec<_> = changed.iter().map(entry).collect();
        let news = json!({"Reset": reset, "Deleted": deleted, "Changed": changed});
        serde_json::from_value(news).expect("it is well formed")
    }

    /// Replicates the source datacenter's key changes (`news`) with the rule from `rule()`, which copies `app/` to
    /// `copy/`. Returns the number of transactions, and all resulting keys with their values.
    fn replicate_keys(trial: &mut StateHarness, news: KeyChanges) -> (usize, Vec<String>) {
        let commands = rule().plan_writes(news, &trial.state).expect("the values can be read");
        let count = commands.len();
        commands.into_iter().for_each(|command| drop(trial.apply(command)));
        let all = trial.state.kv_list("").value;
        let told = |key: &str, value: &[u8]| format!("{key}={}", String::from_utf8_lossy(value));
        (count, all.iter().map(|entry| told(&entry.key, &entry.value)).collect())
    }

    #[test]
    fn replication_makes_the_local_keys_equal_to_the_source_keys() {
        let mut trial = StateHarness::new();
        for key in ["copy/old", "copy/own/x", "other"] {
            let write = KvWrite { key: key.to_owned(), ..KvWrite::default() };
            trial.apply(Command::Kv(KvOp::Set(write)));
        }
        let all = [("app/a", "1"), ("app/b", ""), ("app/own/y", "not copied")];
        let kept = ["copy/own/x=", "other="];
        let with = |more: &[&str]| {
            let mut all: Vec<String> = [more, &kept].concat().iter().map(|text| (*text).to_owned()).collect();
            all.sort();
            all
        };
        assert_eq!(replicate_keys(&mut trial, key_changes(true, &[], &all)), (1, with(&["copy/a=1", "copy/b="])));
        assert_eq!(replicate_keys(&mut trial, key_changes(true, &[], &all)).0, 0, "nothing is written twice");
        let changed = key_changes(false, &["app/b", "app/own/x", "app/never"], &[("app/a", "2")]);
        assert_eq!(replicate_keys(&mut trial, changed), (1, with(&["copy/a=2"])));
        let unseen = KeyChanges { is_partial: true, ..key_changes(true, &[], &[]) };
        assert_eq!(replicate_keys(&mut trial, unseen).0, 0, "who may see nothing removes nothing");
        assert_eq!(replicate_keys(&mut trial, key_changes(true, &[], &[])), (1, with(&[])));
    }

    #[test]
    fn a_large_set_of_keys_is_replicated_in_several_transactions() {
        let names: Vec<String> = (0..=TRANSACTION_OPS_MAX).map(|number| format!("app/{number}")).collect();
        let many: Vec<(&str, &str)> = names.iter().map(|name| (name.as_str(), "x")).collect();
        assert_eq!(replicate_keys(&mut StateHarness::new(), key_changes(false, &[], &many)).0, 2);
        let large = "x".repeat(TRANSACTION_VALUE_BYTES_MAX);
        assert_eq!(
            replicate_keys(&mut StateHarness::new(), key_changes(false, &[], &[("app/a", &large), ("app/b", &large)]))
                .0,
            2
        );
    }

    #[test]
    fn a_rule_is_rejected_if_it_overlaps_another_rule_or_replicates_from_the_local_datacenter() {
        let below = KeyReplicationRule { destination: Some("copy/more/".to_owned()), ..rule() };
        assert_eq!(validate_rules(&[rule()], "dc2"), Ok(()));
        for (rules, datacenter, why) in [
            (vec![rule()], "DC1", "replicate[0].datacenter: must name the source"),
            (vec![rule(), below], "dc2", "replicate[1]: "),
        ] {
            assert!(validate_rules(&rules, datacenter).is_err_and(|said| said.to_string().starts_with(why)));
        }
    }
}
