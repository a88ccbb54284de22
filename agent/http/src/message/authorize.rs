//! The permission checks that handlers apply to a request's token. The rules are in [`agent_core::acl`].

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use agent_core::acl::ResolvedToken;
use agent_core::acl::effect::MissingPermission;
pub use agent_core::acl::{Access, Resource};
use agent_mesh_rules::permission::PermissionCheck;
use agent_node_rules::secret::Secret;
use hyper::StatusCode;

use super::ApiError;

/// The error message for a denied request.
pub const PERMISSION_DENIED_MESSAGE: &str = "Permission denied";

/// Returns a 403 error for a denial that no single permission explains.
pub fn permission_denied_error(reason: impl std::fmt::Display) -> ApiError {
    ApiError::new(StatusCode::FORBIDDEN, format!("{PERMISSION_DENIED_MESSAGE}: {reason}"))
}

/// The error for a token that does not exist or has expired.
///
/// The text is Consul's, because clients match on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("ACL not found")]
pub struct UnknownToken;

/// The permissions of a token; `None` if unrestricted.
pub type TokenPermissions = Option<Arc<ResolvedToken>>;

/// Authorizes one request by its token.
#[derive(Debug)]
pub struct Authorizer {
    token: Secret,
    /// Whether the request had no token, so that `token` is the agent's default token.
    is_default_token: bool,
    limits: Option<TokenRestrictions>,
}

/// The permissions of a restricted token.
#[derive(Debug)]
struct TokenRestrictions {
    /// The token's permissions; `None` for an unknown token.
    resolved: Option<Arc<ResolvedToken>>,
    /// Whether a permission check has failed. If so, items may have been filtered out of a list.
    refused: AtomicBool,
}

impl agent_core::acl::Authorize for Authorizer {
    fn allows(&self, access: Access, resource: Resource<'_>) -> bool {
        Authorizer::allows(self, access, resource)
    }
}

impl Authorizer {
    /// Creates an authorizer that holds `token`, but allows everything until `restrict_to_permissions` is called. An
    /// empty token is the anonymous token.
    pub fn new(token: String) -> Self {
        Authorizer { token: Secret(token), is_default_token: false, limits: None }
    }

    /// Restricts the request to its token's permissions. `found` is the result of looking up the token.
    ///
    /// If the permissions have changed, [`Authorizer::was_access_denied`] is reset to false.
    pub fn restrict_to_permissions(&mut self, found: Result<TokenPermissions, UnknownToken>) {
        let is_unchanged =
            matches!((&found, self.resolved_token()), (Ok(Some(new)), Some(old)) if new.mark == old.mark);
        let refused = AtomicBool::new(is_unchanged && self.was_access_denied());
        let limits = |resolved| TokenRestrictions { resolved, refused };
        self.limits = match found {
            Ok(None) => None,
            Ok(Some(resolved)) => Some(limits(Some(resolved))),
            Err(UnknownToken) => Some(limits(None)),
        };
    }

    /// The token's secret.
    pub fn token(&self) -> &str {
        &self.token.0
    }

    /// Sets a fallback token if the request has none.
    pub fn set_token_if_missing(&mut self, token: impl FnOnce() -> String) {
        if self.token.0.is_empty() {
            (self.token, self.is_default_token) = (Secret(token()), true);
        }
    }

    /// The token that the request itself carried, or an empty string.
    pub fn explicit_token(&self) -> &str {
        if self.is_default_token { "" } else { self.token() }
    }

    /// The token's permissions. Returns `None` both for an unrestricted request and for an unknown token;
    /// `is_token_unknown` tells the two apart.
    pub fn resolved_token(&self) -> Option<&Arc<ResolvedToken>> {
        self.limits.as_ref()?.resolved.as_ref()
    }

    /// Whether the token is unknown.
    pub fn is_token_unknown(&self) -> bool {
        self.limits.as_ref().is_some_and(|limits| limits.resolved.is_none())
    }

    /// Whether the token has this permission.
    pub fn allows(&self, access: Access, resource: Resource<'_>) -> bool {
        let Some(TokenRestrictions { resolved, refused }) = &self.limits else { return true };
        let allows = resolved.as_ref().is_some_and(|resolved| resolved.rights.allows(access, resource));
        if !allows {
            refused.store(true, Ordering::Relaxed);
        }
        allows
    }

    /// Checks that the token has this permission.
    ///
    /// # Errors
    /// 403 if the permission is denied or the token is unknown.
    pub fn require(&self, access: Access, resource: Resource<'_>) -> Result<(), ApiError> {
        if self.allows(access, resource) { Ok(()) } else { Err(self.denial(&MissingPermission::new(access, resource))) }
    }

    /// Checks a rule that combines several permissions.
    ///
    /// # Errors
    /// 403 with the last permission that the rule found missing.
    pub fn require_rule(&self, rule: impl FnOnce(&PermissionCheck<'_>) -> bool) -> Result<(), ApiError> {
        let denial = Cell::new(None);
        match rule(&|access, resource| self.require(access, resource).map_err(|error| denial.set(Some(error))).is_ok())
        {
            true => Ok(()),
            false => Err(denial.take().unwrap_or_else(ApiError::denied)),
        }
    }

    /// The error for a permission that the token lacks.
    pub fn denial(&self, missing: &MissingPermission) -> ApiError {
        match self.is_token_unknown() {
            true => UnknownToken.into(),
            false => ApiError::new(StatusCode::FORBIDDEN, missing.message_for(self.resolved_token().map(Arc::as_ref))),
        }
    }

    /// Whether any permission check has failed.
    pub fn was_access_denied(&self) -> bool {
        self.limits.as_ref().is_some_and(|limits| limits.refused.load(Ordering::Relaxed))
    }

    /// Returns whether any permission check has failed, as [`Authorizer::was_access_denied`] does, and resets that
    /// flag.
    pub fn take_access_denied_flag(&self) -> bool {
        self.limits.as_ref().is_some_and(|limits| limits.refused.swap(false, Ordering::Relaxed))
    }

    /// Returns an authorizer with the same permissions, but without the token's secret. The copy's `was_access_denied`
    /// starts as false.
    pub fn clone_without_token(&self) -> Authorizer {
        let copy = |limits: &TokenRestrictions| TokenRestrictions {
            resolved: limits.resolved.clone(),
            refused: AtomicBool::new(false),
        };
        Authorizer { token: Secret::default(), is_default_token: false, limits: self.limits.as_ref().map(copy) }
    }

    /// Makes `was_access_denied` return true. Used when a request reuses a cached response from which ACLs have
    /// filtered results.
    pub fn set_access_denied_flag(&self) {
        if let Some(limits) = &self.limits {
            limits.refused.store(true, Ordering::Relaxed);
        }
    }
}
