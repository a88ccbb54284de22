//! Delegated permissions, which are sent over a site connection instead of the caller's token.
//!
//! The receiving server gives each request a temporary token, so that all handlers treat the request like a local one.
//! The temporary token exists only in this process and only while the request runs. Its permissions are enforced even
//! if ACLs are disabled.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_core::acl::ResolvedToken;
use agent_core::acl::node_token::has_permissions_from_hub;
use agent_core::acl::record::Record;
use agent_core::acl::resolve::{TokenResolutionContext, resolve};
use agent_core::sites::caller::{AclRuleSet, Caller};
use agent_core::state::tables::{Collection, Index, UnixMs};
use agent_core::store::Store;
use agent_wan_rules::replication::records::is_local_token;
use parking_lot::MutexGuard;

use super::{AccessControl, TokenPermissions, UnknownToken};

/// The prefix of a temporary token's secret. ACLs are always enforced for a token with this prefix, even after the
/// request has been forwarded to another server.
const DELEGATED_SECRET_PREFIX: &str = "lictor-delegated:";

/// The prefix of a temporary token's secret if the request started at a site.
const SITE_CALLER_SECRET_PREFIX: &str = "lictor-delegated:site:";

/// Whether a token is a temporary token that represents a remote caller on a site connection.
pub fn is_delegated_token(secret: &str) -> bool {
    secret.starts_with(DELEGATED_SECRET_PREFIX)
}

/// Whether `secret` is the temporary token of a request that a site sent to its hub.
pub fn is_site_request_token(secret: &str) -> bool {
    secret.starts_with(SITE_CALLER_SECRET_PREFIX)
}

/// A guard for a temporary token. The token is valid until the guard is dropped.
pub struct DelegatedTokenGuard<'a> {
    access: &'a AccessControl,
    secret: String,
}

impl DelegatedTokenGuard<'_> {
    pub fn secret(&self) -> &str {
        &self.secret
    }
}

impl Drop for DelegatedTokenGuard<'_> {
    fn drop(&mut self) {
        self.access.delegated_tokens().remove(&self.secret);
    }
}

impl AccessControl {
    /// Whether a request with this token must be authorized.
    pub fn requires_authorization(&self, secret: &str) -> bool {
        self.settings.enabled || is_delegated_token(secret)
    }

    /// Creates a temporary token for a remote caller. `index` is the local index at which the caller's permissions last
    /// changed.
    pub fn create_delegated_token(&self, caller: Caller, index: Index) -> DelegatedTokenGuard<'_> {
        let secret = format!(
            "{}{}",
            if caller.site.is_some() { SITE_CALLER_SECRET_PREFIX } else { DELEGATED_SECRET_PREFIX },
            self.env.uuid()
        );
        let token = Arc::new(caller.into_resolved_token(index));
        self.delegated_tokens().insert(secret.clone(), token);
        DelegatedTokenGuard { access: self, secret }
    }

    pub(super) fn resolve_delegated_token(&self, secret: &str) -> Result<TokenPermissions, UnknownToken> {
        self.delegated_tokens().get(secret).cloned().map(Some).ok_or(UnknownToken)
    }

    /// Resolves a token from this datacenter's state. Returns its permissions in `datacenter`, and its expiry time
    /// (zero if it never expires).
    pub fn caller_permissions_in_datacenter(
        &self,
        store: &Store,
        secret: &str,
        datacenter: &str,
    ) -> Result<(Caller, UnixMs), UnknownToken> {
        let Some(token) = self.resolve_token_for_datacenter(store, secret, datacenter)? else {
            return Ok((Caller::default(), 0));
        };
        Ok((
            Caller { limits: vec![AclRuleSet::from(&token.rights)], accessor: token.accessor, site: None },
            token.expires_ms,
        ))
    }

    /// Resolves a token from this datacenter's state, with the policies that are valid in `datacenter`. Returns `None`
    /// if ACLs are disabled here.
    ///
    /// # Errors
    /// The token is unknown, or may not be used over a site connection.
    pub fn resolve_token_for_datacenter(
        &self,
        store: &Store,
        secret: &str,
        datacenter: &str,
    ) -> Result<Option<ResolvedToken>, UnknownToken> {
        // Reject a delegated token: it has already crossed one site connection, and must not cross a second. Also
        // reject a token that would have to be looked up in the primary datacenter, because this method reads only the
        // local state.
        if is_delegated_token(secret) || self.is_resolved_by_primary(store, secret) {
            return Err(UnknownToken);
        }
        if self.resolve_locally(store, secret)?.is_none() {
            return Ok(None);
        }
        let state = store.snapshot();
        if Record::by_name(&state, Collection::AclToken, secret)
            .is_some_and(|token| is_local_token(&token) && !has_permissions_from_hub(&token))
        {
            return Err(UnknownToken);
        }
        let scope = TokenResolutionContext { datacenter: datacenter.to_owned(), default: self.settings.default };
        resolve(&state, secret, self.env.clock.wall_ms(), &scope).map(Some).ok_or(UnknownToken)
    }

    fn delegated_tokens(&self) -> MutexGuard<'_, BTreeMap<String, Arc<ResolvedToken>>> {
        self.delegations.lock()
    }
}
