//! A cache of the permissions of recently used tokens.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_core::acl::{ResolvedToken, RulePool};
use agent_core::eviction::evict_neighbor;
use agent_core::state::tables::Index;
use subtle::ConstantTimeEq;

/// The approximate size of an entry without its secret and permissions, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 160;

/// A cache of resolved tokens by secret. Their rules are shared, and may take as much memory again.
pub(super) struct ResolvedTokens {
    bytes_max: usize,
    bytes: usize,
    /// The ACL state version for which the entries are valid. Any change to the ACL state invalidates all entries.
    version: Index,
    /// The entries, keyed by the first 8 bytes of the secret, because integers compare quickly.
    found: BTreeMap<u64, Vec<Entry>>,
    rules: RulePool,
}

/// A secret, its token and their size.
type Entry = (Box<str>, Arc<ResolvedToken>, usize);

fn cache_key(secret: &str) -> u64 {
    secret.as_bytes().first_chunk().map_or(0, |bytes| u64::from_ne_bytes(*bytes))
}

/// Whether two secrets are equal. The time does not depend on where they differ.
fn secrets_are_equal(one: &str, other: &str) -> bool {
    one.as_bytes().ct_eq(other.as_bytes()).into()
}

impl ResolvedTokens {
    pub(super) fn new(bytes_max: usize) -> ResolvedTokens {
        ResolvedTokens { bytes_max, bytes: 0, version: 0, found: BTreeMap::new(), rules: RulePool::new(bytes_max) }
    }

    pub(super) fn find(&self, secret: &str, version: Index) -> Option<Arc<ResolvedToken>> {
        (self.version == version).then(|| self.entry(secret).map(|(_, resolved, _)| Arc::clone(resolved)))?
    }

    pub(super) fn insert(&mut self, secret: &str, version: Index, mut resolved: ResolvedToken) -> Arc<ResolvedToken> {
        self.evict(secret);
        if self.version != version {
            *self = ResolvedTokens { version, ..ResolvedTokens::new(self.bytes_max) };
        }
        let bytes = ENTRY_OVERHEAD_BYTES + secret.len() + resolved.rights.share_rules(&mut self.rules);
        let resolved = Arc::new(resolved);
        let key = cache_key(secret);
        if bytes <= self.bytes_max {
            while self.bytes + bytes > self.bytes_max
                && let Some((_, evicted)) = evict_neighbor(&mut self.found, &key)
            {
                self.bytes -= evicted.iter().map(|(.., bytes)| bytes).sum::<usize>();
            }
            self.bytes += bytes;
            self.found.entry(key).or_default().push((secret.into(), Arc::clone(&resolved), bytes));
        }
        resolved
    }

    fn evict(&mut self, secret: &str) {
        if let Some(entries) = self.found.get_mut(&cache_key(secret))
            && let Some(place) = entries.iter().position(|(known, ..)| **known == *secret)
        {
            self.bytes -= entries.swap_remove(place).2;
        }
    }

    fn entry(&self, secret: &str) -> Option<&Entry> {
        self.found.get(&cache_key(secret))?.iter().find(|(known, ..)| secrets_are_equal(known, secret))
    }
}

#[cfg(test)]
mod tests {
    use agent_core::acl::DefaultPolicy;
    use agent_core::acl::rules::{Grant, ResourceKind, Rule};

    use super::*;

    #[test]
    fn the_cache_stays_within_its_byte_limit_with_ten_thousand_tokens() {
        let mut kept = ResolvedTokens::new(1 << 20);
        for number in 0..10_000 {
            let rules = vec![Rule::exact(ResourceKind::Key, &format!("app/{number}"), Grant::Write)];
            let secret = format!("{number:036}");
            kept.insert(&secret, 1, ResolvedToken::new(rules, DefaultPolicy::Deny, "a"));
            assert!(kept.bytes <= 1 << 20 && kept.find(&secret, 1).is_some());
        }
        let really = kept.found.values().flatten().map(|(.., bytes)| bytes).sum::<usize>();
        assert_eq!(kept.bytes, really);
        assert!(kept.find(&format!("{:036}", 9_999), 2).is_none(), "something has changed");
    }

    #[test]
    fn tokens_with_a_large_common_policy_and_identities_of_their_own_all_stay_cached() {
        let mut kept = ResolvedTokens::new(512 << 10);
        let secret = |number: usize| format!("{number:08}-secret");
        let rule = |name: String| Rule::exact(ResourceKind::Service, &name, Grant::Write);
        for number in 0..200 {
            let rules = (0..500).map(|n| rule(format!("service-{n}"))).chain([rule(format!("service-{number}-till"))]);
            kept.insert(&secret(number), 1, ResolvedToken::new(rules.collect(), DefaultPolicy::Deny, "a"));
        }
        assert_eq!((0..200).filter_map(|number| kept.find(&secret(number), 1)).count(), 200);
    }
}
