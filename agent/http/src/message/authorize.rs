//! The permission checks that handlers apply to a request's token. The rules are in [`agent_core::acl`].

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use agent_core::acl::Resolved;
pub use agent_core::acl::{Access, Resource};

/// What is said to who may not do something.
pub const DENIED: &str = "Permission denied";

/// There is no such token, or it has expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnknownToken;

impl fmt::Display for UnknownToken {
    /// In Consul's words, which clients know.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ACL not found")
    }
}

impl std::error::Error for UnknownToken {}

/// What a token may do; `None` for everything.
pub type Rights = Option<Arc<Resolved>>;

/// Decides for one request, by its token.
#[derive(Debug)]
pub struct Authorizer {
    token: String,
    limits: Option<Limits>,
}

/// What a token may do, where that is not everything.
#[derive(Debug)]
struct Limits {
    /// Nothing where there is no such token.
    resolved: Option<Arc<Resolved>>,
    /// Whether something was refused, so that a list may lack it.
    refused: AtomicBool,
}

impl agent_core::acl::Authorize for Authorizer {
    fn allows(&self, access: Access, resource: Resource<'_>) -> bool {
        Authorizer::allows(self, access, resource)
    }
}

impl Authorizer {
    /// The authorizer of a token that may do everything; empty is the anonymous one.
    pub fn new(token: String) -> Self {
        Authorizer { token, limits: None }
    }

    /// From now on the token may do no more than this.
    pub fn limit(&mut self, found: Result<Rights, UnknownToken>) {
        let limits = |resolved| Limits { resolved, refused: AtomicBool::new(false) };
        self.limits = match found {
            Ok(None) => None,
            Ok(Some(resolved)) => Some(limits(Some(resolved))),
            Err(UnknownToken) => Some(limits(None)),
        };
    }

    /// The token it decides for.
    pub fn token(&self) -> &str {
        &self.token
    }

    /// Another one, where the request has none.
    pub fn or_token(&mut self, token: impl FnOnce() -> String) {
        if self.token.is_empty() {
            self.token = token();
        }
    }

    /// What the token may do; `None` for everything, or where there is no such token.
    pub fn resolved(&self) -> Option<&Arc<Resolved>> {
        self.limits.as_ref()?.resolved.as_ref()
    }

    /// Whether there is no such token.
    pub fn is_unknown(&self) -> bool {
        self.limits.as_ref().is_some_and(|limits| limits.resolved.is_none())
    }

    /// Whether the token may do it.
    pub fn allows(&self, access: Access, resource: Resource<'_>) -> bool {
        let Some(Limits { resolved, refused }) = &self.limits else { return true };
        let allows = resolved.as_ref().is_some_and(|resolved| resolved.rights.allows(access, resource));
        if !allows {
            refused.store(true, Ordering::Relaxed);
        }
        allows
    }

    /// Whether something was refused.
    pub fn has_refused(&self) -> bool {
        self.limits.as_ref().is_some_and(|limits| limits.refused.load(Ordering::Relaxed))
    }

    /// Notes that something was refused when an answer was made that is used again.
    pub fn note_refused(&self) {
        if let Some(limits) = &self.limits {
            limits.refused.store(true, Ordering::Relaxed);
        }
    }
}
