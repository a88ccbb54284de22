//! A cache of the permissions of recently used tokens.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_core::acl::ResolvedToken;
use agent_core::state::tables::Index;

/// The approximate size of an entry without its secret and permissions, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 160;

/// A cache of resolved tokens by secret. The cache is cleared when it is full.
pub(super) struct ResolvedTokens {
    bytes_max: usize,
    bytes: usize,
    /// The ACL state version for which the entries are valid. Any change to the ACL state invalidates all entries.
    version: Index,
    /// The entries, keyed by the first 8 bytes of the secret, because integers compare quickly.
    found: BTreeMap<u64, Vec<Entry>>,
}

type Entry = (Box<str>, Arc<ResolvedToken>);

fn cache_key(secret: &str) -> u64 {
    secret.as_bytes().first_chunk().map_or(0, |bytes| u64::from_ne_bytes(*bytes))
}

/// Whether two secrets are equal. Compares 8 bytes at a time for speed: in the statically linked binaries, libc would
/// compare byte by byte.
fn secrets_are_equal(one: &str, other: &str) -> bool {
    let ((one_words, one_rest), (other_words, other_rest)) =
        (one.as_bytes().as_chunks::<8>(), other.as_bytes().as_chunks::<8>());
    let mut words = one_words.iter().zip(other_words);
    one.len() == other.len()
        && words.all(|(one, other)| u64::from_ne_bytes(*one) == u64::from_ne_bytes(*other))
        && one_rest == other_rest
}

impl ResolvedTokens {
    pub(super) fn new(bytes_max: usize) -> ResolvedTokens {
        ResolvedTokens { bytes_max, bytes: 0, version: 0, found: BTreeMap::new() }
    }

    pub(super) fn find(&self, secret: &str, version: Index) -> Option<Arc<ResolvedToken>> {
        (self.version == version).then(|| self.entry(secret).map(|(_, resolved)| Arc::clone(resolved)))?
    }

    pub(super) fn insert(&mut self, secret: &str, version: Index, resolved: Arc<ResolvedToken>) {
        self.evict(secret);
        let bytes = entry_size_bytes(secret, &resolved);
        if self.version != version || self.bytes + bytes > self.bytes_max {
            *self = ResolvedTokens { version, ..ResolvedTokens::new(self.bytes_max) };
        }
        if bytes <= self.bytes_max {
            self.bytes += bytes;
            self.found.entry(cache_key(secret)).or_default().push((secret.into(), resolved));
        }
    }

    fn evict(&mut self, secret: &str) {
        if let Some(entries) = self.found.get_mut(&cache_key(secret))
            && let Some(place) = entries.iter().position(|(known, ..)| **known == *secret)
        {
            let (_, resolved) = entries.swap_remove(place);
            self.bytes -= entry_size_bytes(secret, &resolved);
        }
    }

    fn entry(&self, secret: &str) -> Option<&Entry> {
        self.found.get(&cache_key(secret))?.iter().find(|(known, ..)| secrets_are_equal(known, secret))
    }
}

fn entry_size_bytes(secret: &str, resolved: &ResolvedToken) -> usize {
    ENTRY_OVERHEAD_BYTES + secret.len() + resolved.rights.size_bytes()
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
            kept.insert(&secret, 1, Arc::new(ResolvedToken::new(rules, DefaultPolicy::Deny, "a")));
            assert!(kept.bytes <= 1 << 20 && kept.find(&secret, 1).is_some());
        }
        let really =
            kept.found.values().flatten().map(|(secret, resolved)| entry_size_bytes(secret, resolved)).sum::<usize>();
        assert_eq!(kept.bytes, really);
        assert!(kept.find(&format!("{:036}", 9_999), 2).is_none(), "something has changed");
    }
}
