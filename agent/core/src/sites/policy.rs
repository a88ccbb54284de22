//! Site policies: the permissions of sites at the hub and at other sites. The policies apply with or without ACLs.
//!
//! A policy selects sites by label, so one write covers a whole fleet, including sites that join later.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::acl::rules::{Grant, ResourceKind, Rule, RuleSyntax, RulesError, parse, validate};
use crate::ca::enrollment::VersionedRecord;
use crate::labels::{LabelError, Labels, check_selector, is_name_byte, is_valid_name, matches_selector};
use crate::sites::caller::AclRuleSet;
use crate::sites::record::{load_record, new_record, store_record_op};
use crate::sites::{SiteStanding, site_standing};
use crate::state::State;
use crate::state::plugin::KEY_PREFIX;
use crate::state::tables::{Collection, DocumentOp, Index};
use crate::watch::Topic;

const DOCUMENT_ID: &str = "policies";

/// The placeholder for the name of the requesting site.
const SITE_NAME_PLACEHOLDER: &str = "${site}";

const RULES_BYTES_MAX: usize = 32 << 10;

/// Grants permissions to sites.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct SitePolicy {
    /// Selects the requesting sites; empty for all.
    pub from: Labels,
    /// Selects the sites to which the policy gives access. If the selector is empty, the policy gives access to the hub
    /// instead. Unlike in `from`, empty does not mean all sites.
    pub to: Labels,
    /// Services that may be discovered and reached through the mesh.
    pub services: Vec<String>,
    /// ACL rules for keys, nodes and services.
    pub rules: String,
}

/// Why a site policy is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum PolicyError {
    /// The policy's name is invalid.
    #[error("a policy name must have 1 to 63 lowercase letters, digits, dashes or underscores")]
    InvalidName,
    /// The `From` or `To` selector is invalid.
    #[error("{field}: {cause}")]
    Selector { field: &'static str, cause: LabelError },
    /// The policy exceeds the size limit.
    #[error(
        "Rules and Services exceed {RULES_BYTES_MAX} bytes in total: combine similar rules by using a prefix or \
         the {SITE_NAME_PLACEHOLDER} variable"
    )]
    TooLarge,
    /// An entry of `Services` is not an exact name.
    #[error("Services must list exact service names: to match several services, add a service_prefix rule to Rules")]
    InexactService,
    /// `Rules` does not contain valid ACL rules.
    #[error(transparent)]
    Rules(#[from] RulesError),
    /// The policy has no rules.
    #[error("the policy has no rules for keys, nodes or services: set Rules or Services")]
    Empty,
    /// A rule grants a permission that sites cannot have.
    #[error(
        "{}:{} is not supported in Rules. A site policy can grant only key access, node:read and service:read",
         .kind.resource_keyword(), .grant.policy_keyword()
    )]
    UnsupportedRule { kind: ResourceKind, grant: Grant },
    /// The name in a rule has an unknown variable.
    #[error("{name:?} in Rules has an unknown variable: only {SITE_NAME_PLACEHOLDER} is supported")]
    UnknownVariable { name: String },
    /// A prefix rule would also match the names of other sites.
    #[error(
        "the prefix {prefix:?} in Rules would also match sites with longer names (shop-1 would match shop-10): \
         add a slash or a dot after {SITE_NAME_PLACEHOLDER}"
    )]
    AmbiguousPrefix { prefix: String },
}

impl SitePolicy {
    fn compile(&self) -> Result<Vec<Rule>, RulesError> {
        let mut rules = parse(&self.rules, RuleSyntax::Current)?;
        for service in &self.services {
            let names = [service.clone(), format!("{service}-sidecar-proxy")];
            rules.extend(names.map(|name| Rule::exact(ResourceKind::Service, &name, Grant::Read)));
            // Reading a service instance also requires read access to its node.
            rules.push(Rule::for_all_names(ResourceKind::Node, Grant::Read));
        }
        Ok(rules)
    }

    fn check(&self) -> Result<(), PolicyError> {
        check_selector(&self.from).map_err(|cause| PolicyError::Selector { field: "From", cause })?;
        check_selector(&self.to).map_err(|cause| PolicyError::Selector { field: "To", cause })?;
        if self.rules.len() + self.services.iter().map(String::len).sum::<usize>() > RULES_BYTES_MAX {
            return Err(PolicyError::TooLarge);
        }
        if self.services.iter().any(|name| name.is_empty() || name.contains(['*', ','])) {
            return Err(PolicyError::InexactService);
        }
        validate(&self.rules, RuleSyntax::Current)?;
        let rules = self.compile()?;
        if rules.is_empty() {
            return Err(PolicyError::Empty);
        }
        rules.iter().try_for_each(check_rule)
    }
}

fn check_rule(rule: &Rule) -> Result<(), PolicyError> {
    let is_supported = match rule.kind {
        ResourceKind::Key => true,
        // These kinds of rule may not grant write access. `Intention` is listed because every service rule implies an
        // intention rule.
        ResourceKind::Node | ResourceKind::Service | ResourceKind::Intention => rule.grant != Grant::Write,
        _ => false,
    };
    if !is_supported {
        return Err(PolicyError::UnsupportedRule { kind: rule.kind, grant: rule.grant });
    }
    if ["${", "$site"].iter().any(|start| rule.name.replace(SITE_NAME_PLACEHOLDER, "").contains(start)) {
        return Err(PolicyError::UnknownVariable { name: rule.name.clone() });
    }
    match rule.name.rsplit_once(SITE_NAME_PLACEHOLDER) {
        Some((_, rest)) if rule.is_prefix && rest.bytes().all(is_name_byte) => {
            Err(PolicyError::AmbiguousPrefix { prefix: rule.name.clone() })
        }
        _ => Ok(()),
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct StoredPolicies {
    policies: BTreeMap<String, SitePolicy>,
}

fn load_stored_policies(state: &State) -> VersionedRecord<StoredPolicies> {
    load_record(state, DOCUMENT_ID).unwrap_or_else(|| new_record(StoredPolicies::default()))
}

/// All policies by name.
pub fn list(state: &State) -> BTreeMap<String, SitePolicy> {
    load_stored_policies(state).content.known.policies
}

/// Creates or replaces a policy.
///
/// # Errors
/// A field is invalid. The message names the field.
pub fn write_policy_op(state: &State, name: &str, policy: SitePolicy) -> Result<DocumentOp, PolicyError> {
    if !is_valid_name(name) {
        return Err(PolicyError::InvalidName);
    }
    policy.check()?;
    let mut record = load_stored_policies(state);
    record.content.known.policies.insert(name.to_owned(), policy);
    Ok(store_record_op(DOCUMENT_ID, &record))
}

/// Deletes a policy. Returns `None` if it does not exist.
pub fn delete_policy_op(state: &State, name: &str) -> Option<DocumentOp> {
    let mut record = load_stored_policies(state);
    record.content.known.policies.remove(name)?;
    Some(store_record_op(DOCUMENT_ID, &record))
}

/// Returns the topic that signals a change to any policy.
pub fn policies_topic() -> Topic {
    Topic::document(Collection::Site, DOCUMENT_ID)
}

/// Returns the index of the last change to a policy, or zero if no policy was ever written.
pub fn last_change_index(state: &State) -> Index {
    state.document(Collection::Site, DOCUMENT_ID).value.map_or(0, |document| document.modify_index)
}

/// All policies with their rules parsed.
#[derive(Debug, Default)]
pub struct CompiledPolicies(Vec<(SitePolicy, Vec<Rule>)>);

impl CompiledPolicies {
    /// Parses the stored policies. If any policy cannot be parsed, no policy applies, because the unparsable policy may
    /// contain a restriction.
    pub fn compile(state: &State) -> CompiledPolicies {
        let compiled = list(state).into_values().map(|policy| policy.compile().map(|rules| (policy, rules)));
        CompiledPolicies(compiled.collect::<Result<_, _>>().unwrap_or_default())
    }

    /// Returns a site's permissions at the hub. Every site may download published plugins.
    pub fn site_to_hub_permissions(&self, from: (&str, &Labels)) -> AclRuleSet {
        let mut rules = self.rules(from, Labels::is_empty);
        rules.push(Rule { kind: ResourceKind::Key, name: KEY_PREFIX.to_owned(), is_prefix: true, grant: Grant::List });
        AclRuleSet::deny_by_default(rules)
    }

    /// Returns the permissions that the requesting site `from` has at the destination site `to`. Returns `None` if the
    /// requesting site is not allowed to know that the destination exists.
    pub fn site_to_site_permissions(&self, from: (&str, &Labels), to: (&str, &Labels)) -> Option<AclRuleSet> {
        let rules = self.rules(from, |selector| !selector.is_empty() && matches_selector(selector, to.0, to.1));
        (from.0 != to.0 && rules.iter().any(|rule| rule.grant != Grant::Deny))
            .then(|| AclRuleSet::deny_by_default(rules))
    }

    fn rules(&self, (name, labels): (&str, &Labels), applies_to: impl Fn(&Labels) -> bool) -> Vec<Rule> {
        let applying =
            self.0.iter().filter(|(policy, _)| applies_to(&policy.to) && matches_selector(&policy.from, name, labels));
        let rules = applying.flat_map(|(_, rules)| rules);
        rules.map(|rule| Rule { name: rule.name.replace(SITE_NAME_PLACEHOLDER, name), ..*rule }).collect()
    }
}

/// Whether the hub must reject mesh connections from the site `datacenter` to `service`. This is the case if the site
/// was removed, or if no site policy lets it use `service`.
///
/// Intentions alone cannot restrict a site. A site issues its own mesh certificates, so it can claim any service name
/// that an intention allows.
pub fn is_mesh_connection_forbidden(state: &State, datacenter: &str, service: &str) -> bool {
    let name = datacenter.to_ascii_lowercase();
    site_standing(state, &name).is_some_and(|record| {
        is_site_barred_from_service(&CompiledPolicies::compile(state), &name, &record.content.known, service)
    })
}

/// Returns every site for which [`is_mesh_connection_forbidden`] is true.
pub fn sites_barred_from_service(state: &State, service: &str) -> BTreeSet<String> {
    let policies = CompiledPolicies::compile(state);
    let forbids = |name: &&str| {
        site_standing(state, name)
            .is_some_and(|record| is_site_barred_from_service(&policies, name, &record.content.known, service))
    };
    state.site_documents().map(|(name, _)| name).filter(forbids).map(str::to_owned).collect()
}

fn is_site_barred_from_service(policies: &CompiledPolicies, name: &str, site: &SiteStanding, service: &str) -> bool {
    site.removed
        || site.device.is_some()
            && !policies.site_to_hub_permissions((name, &site.labels)).can_connect_to_service(service)
}
