//! The sender of a request that crosses a site connection, and the rules that limit it. No ACL token crosses.

use serde::{Deserialize, Serialize};

use crate::acl::rules::Rule;
use crate::acl::{Access, DefaultPolicy, Permissions, ResolvedToken, Resource};
use crate::digest::Digest;
use crate::state::tables::Index;

/// The permissions that travel with a request in place of its token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    /// The accessor ID of the client's token; empty if its datacenter has no ACLs.
    pub accessor: String,
    /// The site at which the request started. Only the hub sets this field.
    pub site: Option<String>,
    /// The rule sets that limit the request. Every rule set must allow the request.
    pub limits: Vec<AclRuleSet>,
}

/// ACL rules with their default policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclRuleSet {
    /// The rules.
    pub rules: Vec<Rule>,
    /// The policy that applies when no rule matches.
    pub default: DefaultPolicy,
}

impl AclRuleSet {
    /// Creates a rule set that denies everything that `rules` do not grant.
    pub fn deny_by_default(mut rules: Vec<Rule>) -> AclRuleSet {
        rules.retain(|rule| rule.kind.may_cross_site_connection());
        AclRuleSet { rules, default: DefaultPolicy::Deny }
    }

    /// Whether these rules allow mesh connections to `service`. A site needs read access to a service to connect to it.
    pub fn can_connect_to_service(&self, service: &str) -> bool {
        Permissions::new(self.rules.iter().cloned(), self.default).allows(Access::Read, Resource::Service(service))
    }
}

impl From<&Permissions> for AclRuleSet {
    fn from(permissions: &Permissions) -> AclRuleSet {
        AclRuleSet {
            rules: permissions.rules().filter(|rule| rule.kind.may_cross_site_connection()).collect(),
            default: permissions.default_policy(),
        }
    }
}

impl Caller {
    /// Converts the caller to an ACL token that allows only what every rule set in `self.limits` allows. `modify_index`
    /// is the Raft index in this datacenter at which those permissions last changed.
    pub fn into_resolved_token(self, modify_index: Index) -> ResolvedToken {
        let encoded = postcard::to_vec(&self.limits).expect("postcard supports every type in a rule");
        let limits = self.limits.into_iter().map(|AclRuleSet { rules, default }| Permissions::new(rules, default));
        ResolvedToken {
            rights: Permissions::intersection(limits.collect()),
            mark: Digest::of_chunks([&b"intersection"[..], &encoded]),
            accessor: self.site.map_or_else(|| format!("hub:{}", self.accessor), |site| format!("site:{site}")),
            expires_ms: 0,
            modify_index,
        }
    }
}
