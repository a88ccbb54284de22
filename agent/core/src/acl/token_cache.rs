//! A cache for tokens that are resolved by another agent. A server resolves tokens for a client agent, and the primary
//! datacenter resolves them for a secondary datacenter.
//!
//! The cache decides when a token must be looked up again, and which permissions the token has while lookups fail. The
//! cache size is limited in bytes.

use std::sync::Arc;
use std::time::Duration;

use super::{DefaultPolicy, ResolvedToken, RulePool};
use crate::Instant;
use crate::client::last_seen::StaleResponseCache;
use crate::state::tables::UnixMs;

/// The delay before a failed lookup is retried. The down policy applies in the meantime.
const LOOKUP_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The permissions of a token while it cannot be resolved (`acl.down_policy`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DownPolicy {
    /// The token is allowed everything except managing ACLs and forwarding ports to sites.
    Allow,
    /// The token has no permissions.
    Deny,
    /// The token's last known permissions, or no permissions if the token is not cached.
    ExtendCache,
}

/// The result of a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenLookupOutcome {
    /// The token's permissions.
    Found(Arc<ResolvedToken>),
    /// There is no such token.
    Unknown,
    /// No response arrived.
    Unreachable,
}

/// A cache of the last lookup result for each token.
pub struct TokenCache {
    ttl: Duration,
    down_policy: DownPolicy,
    found: StaleResponseCache<TokenLookupOutcome>,
    rules: RulePool,
    /// The unsuccessful lookups. They are cached separately, so that invalid secrets cannot evict valid tokens during
    /// an outage.
    failed: StaleResponseCache<TokenLookupOutcome>,
}

impl TokenCache {
    /// An empty cache whose entries are fresh for `ttl`.
    #[must_use]
    pub fn new(ttl: Duration, down_policy: DownPolicy, bytes_max: usize) -> TokenCache {
        TokenCache {
            ttl,
            down_policy,
            found: StaleResponseCache::new(bytes_max),
            rules: RulePool::new(bytes_max),
            failed: StaleResponseCache::new(bytes_max / 8),
        }
    }

    /// The last lookup of a token, and whether it is still fresh.
    pub fn last_lookup(&mut self, now: Instant, secret: &str) -> Option<(TokenLookupOutcome, bool)> {
        let (lookup, at) = self.found.find(secret.as_bytes()).or_else(|| self.failed.find(secret.as_bytes()))?;
        let ttl = if lookup == TokenLookupOutcome::Unreachable { LOOKUP_RETRY_DELAY.min(self.ttl) } else { self.ttl };
        Some((lookup, now.saturating_since(at) < ttl))
    }

    /// Stores a lookup result, and returns the result that the caller must use. If the lookup got no response and the
    /// down policy is `extend-cache`, this method renews the token's cached entry and returns that entry instead.
    pub fn record_lookup(&mut self, now: Instant, secret: &str, mut lookup: TokenLookupOutcome) -> TokenLookupOutcome {
        let key = secret.as_bytes();
        if lookup == TokenLookupOutcome::Unreachable && self.down_policy == DownPolicy::ExtendCache {
            lookup = self.found.find(key).map_or(lookup, |(cached, _)| cached);
        }
        self.found.evict(key);
        self.failed.evict(key);
        match &mut lookup {
            TokenLookupOutcome::Found(token) => {
                let bytes = Arc::make_mut(token).rights.share_rules(&mut self.rules);
                self.found.insert(now, key, lookup.clone(), bytes)
            }
            TokenLookupOutcome::Unknown | TokenLookupOutcome::Unreachable => {
                self.failed.insert(now, key, lookup.clone(), 0)
            }
        }
        lookup
    }

    /// Removes a token's cached permissions, so that the token is looked up on a server the next time it is used.
    pub fn evict(&mut self, secret: &str) {
        self.found.evict(secret.as_bytes());
    }

    /// Returns the permissions for a lookup result, or `None` for an unknown or expired token.
    #[must_use]
    pub fn permissions(&self, lookup: TokenLookupOutcome, now_ms: UnixMs) -> Option<Arc<ResolvedToken>> {
        let default = match (lookup, self.down_policy) {
            (TokenLookupOutcome::Found(token), _) => return token.is_unexpired(now_ms).then_some(token),
            (TokenLookupOutcome::Unknown, _) => return None,
            (TokenLookupOutcome::Unreachable, DownPolicy::Allow) => DefaultPolicy::Allow,
            (TokenLookupOutcome::Unreachable, DownPolicy::Deny | DownPolicy::ExtendCache) => DefaultPolicy::Deny,
        };
        Some(Arc::new(ResolvedToken::from_down_policy(default)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::rules::{Grant, ResourceKind, Rule};
    use crate::acl::{Access, Resource};

    const TTL: Duration = Duration::from_secs(30);

    fn lookup_of_read_only_token() -> TokenLookupOutcome {
        let token = ResolvedToken::new(
            vec![Rule::for_all_names(ResourceKind::Key, Grant::Read)],
            DefaultPolicy::Deny,
            "accessor",
        );
        TokenLookupOutcome::Found(Arc::new(ResolvedToken { expires_ms: 100, ..token }))
    }

    #[test]
    fn the_down_policy_applies_once_a_cached_token_is_stale() {
        let policies = [DownPolicy::ExtendCache, DownPolicy::Deny, DownPolicy::Allow];
        for (policy, expected) in policies.into_iter().zip([[true, false], [false, false], [true, true]]) {
            let mut cache = TokenCache::new(TTL, policy, 1 << 20);
            let start = Instant::default();
            cache.record_lookup(start, "cached", lookup_of_read_only_token());
            assert_eq!(cache.last_lookup(start + TTL, "cached"), Some((lookup_of_read_only_token(), false)));
            let allowed = ["cached", "other"].map(|secret| {
                let lookup = cache.record_lookup(start + TTL, secret, TokenLookupOutcome::Unreachable);
                assert_eq!(
                    cache.last_lookup(start + TTL, secret),
                    Some((lookup.clone(), true)),
                    "not every request waits"
                );
                let token = cache.permissions(lookup, 99).unwrap();
                assert!(!token.rights.allows(Access::Read, Resource::Acl));
                token.rights.allows(Access::Read, Resource::Key("a"))
            });
            assert_eq!(allowed, expected, "{policy:?}");
        }
    }

    #[test]
    fn deleted_and_expired_tokens_stay_invalid_during_an_outage() {
        let mut cache = TokenCache::new(TTL, DownPolicy::ExtendCache, 64 << 10);
        let now = Instant::default();
        cache.record_lookup(now, "deleted", lookup_of_read_only_token());
        cache.record_lookup(now, "deleted", TokenLookupOutcome::Unknown);
        assert_eq!(
            cache.record_lookup(now, "deleted", TokenLookupOutcome::Unreachable),
            TokenLookupOutcome::Unreachable
        );
        assert_eq!(cache.permissions(lookup_of_read_only_token(), 100), None);
    }

    #[test]
    fn failed_lookups_do_not_evict_valid_tokens_from_the_cache() {
        let mut cache = TokenCache::new(TTL, DownPolicy::ExtendCache, 64 << 10);
        let now = Instant::default();
        cache.record_lookup(now, "valid", lookup_of_read_only_token());
        (0..5_000)
            .for_each(|number| drop(cache.record_lookup(now, &number.to_string(), TokenLookupOutcome::Unreachable)));
        assert_eq!(cache.last_lookup(now, "valid"), Some((lookup_of_read_only_token(), true)));
    }
}
