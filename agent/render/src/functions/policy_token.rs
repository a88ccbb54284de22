//! The `policyToken` function, which inserts an ACL token into a template that was received from a hub.

use std::collections::BTreeMap;
use std::fmt;

use super::{Function, function};
use crate::language::Value;

/// Maps a policy name to the secret ID of the ACL token that a template may render for that policy. `Debug` shows only
/// the names.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct TokensByPolicy(pub BTreeMap<String, String>);

impl fmt::Debug for TokensByPolicy {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_set().entries(self.0.keys()).finish()
    }
}

pub const FUNCTIONS: &[Function] = &[function("policyToken", 1, |scope, given| {
    let secret = scope.options.policy_tokens.0.get(&*given.text(0)?);
    let secret =
        secret.ok_or("only a template from a hub can render a token: move the template to the fleet directory")?;
    scope.holds_secrets = true;
    Ok(Value::from(secret.clone()))
})];
