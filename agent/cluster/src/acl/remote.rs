//! Remote token resolution through [`TokenCache`]: a server resolves tokens for a client agent, and the primary
//! datacenter resolves them for a secondary that does not replicate tokens.

use std::sync::Arc;

use agent_core::acl::ResolvedToken;
use agent_core::acl::enforcement::is_bootstrapped;
use agent_core::acl::record::ANONYMOUS_SECRET;
use agent_core::acl::token_cache::TokenCache;
use agent_core::state::tables::Index;
use agent_core::store::Store;
use agent_runtime::env::BoxFuture;
use parking_lot::MutexGuard;

use super::{AccessControl, TokenLookupOutcome, TokenPermissions, UnknownToken};

/// The connection of a secondary datacenter's server to the primary.
pub trait PrimaryDatacenterClient: Send + Sync {
    /// Resolves a token at the primary. `is_cached` says whether the token is in the cache, in which case the timeout
    /// is shorter.
    fn lookup<'a>(&'a self, secret: &'a str, is_cached: bool) -> BoxFuture<'a, TokenLookupOutcome>;

    /// Advances this datacenter's Raft index, and returns the new index.
    ///
    /// Call this when a token's permissions have changed at the primary. Such a change writes nothing in this
    /// datacenter, so the local index would stay the same. But clients of blocking queries notice a change only by a
    /// higher index. The returned index is higher than any that a client has seen, so the caller uses it as the token's
    /// `modify_index`.
    fn next_index(&self) -> BoxFuture<'_, Option<Index>>;
}

fn is_anonymous(secret: &str) -> bool {
    secret.is_empty() || secret == ANONYMOUS_SECRET
}

impl AccessControl {
    /// Sets the connection to the primary datacenter. Only the first call has an effect.
    pub fn set_primary(&self, primary: Box<dyn PrimaryDatacenterClient>) {
        self.primary.get_or_init(|| primary);
    }

    /// Whether this token must be resolved at the primary datacenter. A secondary datacenter that has bootstrapped ACLs
    /// resolves its own tokens locally, including the anonymous token.
    pub fn is_resolved_by_primary(&self, store: &Store, secret: &str) -> bool {
        self.settings.token_lookup_datacenter().is_some()
            && if is_anonymous(secret) {
                !store.read(is_bootstrapped)
            } else {
                self.resolve_locally(store, secret).is_err()
            }
    }

    pub(super) async fn resolve_at_primary(
        &self,
        store: &Store,
        secret: &str,
    ) -> Result<TokenPermissions, UnknownToken> {
        let last = match self.fresh_cached_lookup(secret) {
            Ok(fresh) => return self.permissions_from_lookup(fresh),
            Err(last) => last,
        };
        let Some(primary) = self.primary.get() else {
            return self.permissions_from_lookup(TokenLookupOutcome::Unreachable);
        };
        let lookup = match primary.lookup(secret, last.is_some()).await {
            TokenLookupOutcome::Found(token) => {
                // Apply this datacenter's default policy instead of the primary's.
                let local = ResolvedToken::new(token.rights.rules().collect(), self.settings.default, &token.accessor);
                let index = match last {
                    Some(last) if last.mark == local.mark => Some(last.modify_index),
                    Some(_) => primary.next_index().await,
                    None => None,
                };
                let modify_index = index.unwrap_or_else(|| store.read(|state| state.index));
                TokenLookupOutcome::Found(Arc::new(ResolvedToken {
                    expires_ms: token.expires_ms,
                    modify_index,
                    ..local
                }))
            }
            // The primary has failed to resolve even the anonymous token. Either it has ACLs disabled, or its version
            // does not resolve tokens for other datacenters. Resolve the token locally instead.
            TokenLookupOutcome::Unknown if is_anonymous(secret) => {
                self.resolve_locally(store, secret)?.map_or(TokenLookupOutcome::Unknown, TokenLookupOutcome::Found)
            }
            failed @ (TokenLookupOutcome::Unknown | TokenLookupOutcome::Unreachable) => failed,
        };
        self.record_lookup_result(secret, lookup)
    }

    /// Returns the cached lookup of a token if it needs no refresh. An unknown token is always looked up again, because
    /// the token may have been created since.
    ///
    /// # Errors
    /// A new lookup is due. The error contains the token's last known permissions, if any.
    pub fn fresh_cached_lookup(&self, secret: &str) -> Result<TokenLookupOutcome, Option<Arc<ResolvedToken>>> {
        match self.last_lookup(secret) {
            Some((lookup @ (TokenLookupOutcome::Found(_) | TokenLookupOutcome::Unreachable), true)) => Ok(lookup),
            Some((TokenLookupOutcome::Found(last), false)) => Err(Some(last)),
            Some((TokenLookupOutcome::Unknown | TokenLookupOutcome::Unreachable, _)) | None => Err(None),
        }
    }

    /// Caches the result of a remote token lookup, and returns the token's permissions. If no server was reachable, the
    /// `down_policy` setting determines the permissions.
    ///
    /// # Errors
    /// [`UnknownToken`].
    pub fn record_lookup_result(
        &self,
        secret: &str,
        lookup: TokenLookupOutcome,
    ) -> Result<TokenPermissions, UnknownToken> {
        let lookup = self.remote_token_cache().record_lookup(self.env.now(), secret, lookup);
        self.permissions_from_lookup(lookup)
    }

    /// Converts the result of a remote token lookup to permissions, applying the down policy.
    ///
    /// # Errors
    /// [`UnknownToken`].
    pub fn permissions_from_lookup(&self, lookup: TokenLookupOutcome) -> Result<TokenPermissions, UnknownToken> {
        self.remote_token_cache().permissions(lookup, self.env.clock.wall_ms()).map(Some).ok_or(UnknownToken)
    }

    pub(super) fn last_lookup(&self, secret: &str) -> Option<(TokenLookupOutcome, bool)> {
        self.remote_token_cache().last_lookup(self.env.now(), secret)
    }

    fn remote_token_cache(&self) -> MutexGuard<'_, TokenCache> {
        self.remote.lock()
    }
}
