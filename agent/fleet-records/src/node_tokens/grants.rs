//! Decides which tokens a node may have, and derives their permissions from a site's applied revision.

use std::collections::{BTreeMap, BTreeSet};

use agent_core::acl::node_token::{NodeTokenPurpose, NodeTokenRequest};
use agent_core::acl::rules::{Grant, ResourceKind, Rule, RuleSyntax, parse};
use agent_core::labels::{Labels, matches_selector};
use agent_core::state::State;
use agent_core::state::plugin::KEY_PREFIX as PLUGIN_KEY_PREFIX;

use crate::applied::{AppliedDefinitions, AppliedRecords, NamedDefinition};
use crate::desired::{ItemKind, PolicyItem};

/// The maximum number of `NodeTokenPurpose::Policy` tokens for one node. Each such token grants one ACL policy that the
/// hub has defined.
pub const POLICY_TOKENS_MAX: usize = 16;

/// The size limit for the rules of one token, so that all tokens of a node fit in one command.
const RULE_BYTES_MAX: usize = 192 << 10;

/// The parts of a hub's service or template definition that require permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequiredAccess {
    /// A service with its checks and its sidecar.
    Service {
        /// The names of the services on which the node needs `service:write`. These are the registered services and the
        /// destinations of their proxies.
        names: BTreeSet<String>,
        /// Whether the registration includes a proxy. A proxy needs permission to discover other services.
        has_proxy: bool,
    },
    /// A template. It needs permission to read the catalog and KV keys. A template can also call `policyToken` to
    /// insert an ACL token into the rendered file.
    Template {
        /// The ACL policies that the template passes to `policyToken`. Each policy needs its own token.
        policies: BTreeSet<String>,
    },
}

/// The parts of a site's applied revision that grant permissions to nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HubGrants {
    key_prefixes: Vec<String>,
    /// The hub's ACL policies by name. Only the rules that apply to DNS queries are kept.
    policies: BTreeMap<String, Vec<Rule>>,
    /// The definitions, each with its `nodes` selector.
    definitions: Vec<(Labels, RequiredAccess)>,
}

impl HubGrants {
    /// Reads the applied revision. The caller provides `decode`, because this crate cannot decode definitions.
    pub fn of(state: &State, decode: impl Fn(&NamedDefinition) -> Option<RequiredAccess>) -> HubGrants {
        let mut grants = HubGrants::default();
        for ((kind, name), content) in state.applied_bundle().items {
            if kind == ItemKind::Prefix {
                grants.key_prefixes.push(name);
            } else if kind == ItemKind::Policy {
                let policy = state.blob(&content).and_then(|bytes| serde_json::from_slice::<PolicyItem>(&bytes).ok());
                let rules = policy.and_then(|policy| parse(&policy.rules, RuleSyntax::Current).ok());
                grants.policies.insert(name, restrict_rules_to_dns(rules.unwrap_or_default()));
            }
        }
        for named in state.node_definitions().definitions {
            grants.definitions.extend(decode(&named).map(|used| (named.definition.nodes, used)));
        }
        grants
    }

    /// Decides which tokens a node is entitled to. Returns one map entry for each token, keyed by the token's purpose.
    ///
    /// The value lists the ACL rules to embed in the token. A token can also get permissions from linked policies,
    /// which are not listed here.
    pub(super) fn token_rules_by_purpose(&self, needs: &NodeTokenRequest) -> BTreeMap<NodeTokenPurpose, Vec<Rule>> {
        let mut rules = Vec::new();
        let mut policies = BTreeSet::new();
        let mut has_template = false;
        let mut reads_catalog = false;
        for (_, used) in
            self.definitions.iter().filter(|(nodes, _)| matches_selector(nodes, &needs.node, &needs.labels))
        {
            match used {
                RequiredAccess::Service { names, has_proxy } => {
                    rules.extend(names.iter().map(|name| Rule::exact(ResourceKind::Service, name, Grant::Write)));
                    reads_catalog |= has_proxy;
                }
                RequiredAccess::Template { policies: named } => {
                    policies.extend(named.iter().filter(|name| self.policies.contains_key(*name)));
                    (has_template, reads_catalog) = (true, true);
                }
            }
        }
        if reads_catalog {
            rules.extend(catalog_rules());
        }
        if has_template {
            // The template function `node` reads the node name from the agent, which requires `agent:read`.
            rules.push(Rule::exact(ResourceKind::Agent, &needs.node, Grant::Read));
            rules.extend(self.key_prefixes.iter().map(|prefix| key_prefix_rule(prefix, Grant::List)));
        }
        let policies = policies.into_iter().take(POLICY_TOKENS_MAX);
        let mut tokens: BTreeMap<_, _> =
            policies.map(|name| (NodeTokenPurpose::Policy(name.clone()), Vec::new())).collect();
        if needs.hub_token && !rules.is_empty() {
            rules.truncate(count_rules_within_size_limit(&rules));
            tokens.insert(NodeTokenPurpose::Hub, rules);
        }
        tokens.extend(self.policies.get(&needs.dns_policy).map(|rules| (NodeTokenPurpose::Dns, rules.clone())));
        // The agent token also stores a copy of the node's `NodeTokenRequest`. The leader needs that copy to update the
        // node's tokens later. So a node that gets any token at all also gets an agent token, even if it did not ask
        // for one.
        if needs.agent_token || !tokens.is_empty() {
            tokens.insert(NodeTokenPurpose::Agent, agent_rules(&needs.node));
        }
        tokens
    }
}

fn key_prefix_rule(prefix: &str, grant: Grant) -> Rule {
    Rule { kind: ResourceKind::Key, name: prefix.to_owned(), is_prefix: true, grant }
}

fn catalog_rules() -> [Rule; 2] {
    [Rule::for_all_names(ResourceKind::Node, Grant::Read), Rule::for_all_names(ResourceKind::Service, Grant::Read)]
}

/// Returns the permissions for an agent's own work. They include read access to the catalog, because alias checks read
/// the checks of other nodes.
fn agent_rules(node: &str) -> Vec<Rule> {
    let own = [Rule::exact(ResourceKind::Node, node, Grant::Write), key_prefix_rule(PLUGIN_KEY_PREFIX, Grant::Read)];
    own.into_iter().chain(catalog_rules()).collect()
}

/// Reduces a policy to the rules that DNS needs.
///
/// A node chooses its own DNS policy. Without this reduction, a node could gain other permissions by choosing a
/// powerful policy.
fn restrict_rules_to_dns(mut rules: Vec<Rule>) -> Vec<Rule> {
    rules.retain(|rule| matches!(rule.kind, ResourceKind::Node | ResourceKind::Service | ResourceKind::Query));
    rules.iter_mut().filter(|rule| rule.grant != Grant::Deny).for_each(|rule| rule.grant = Grant::Read);
    // If the rules exceed the size limit, grant nothing, because truncating the list could drop a deny rule.
    if count_rules_within_size_limit(&rules) < rules.len() { Vec::new() } else { rules }
}

/// Returns how many rules, counted from the start of `rules`, fit within `RULE_BYTES_MAX`.
fn count_rules_within_size_limit(rules: &[Rule]) -> usize {
    let mut bytes = 0;
    let fits = |rule: &&Rule| {
        bytes += serde_json::to_string(rule).map_or(0, |json| json.len() + 1);
        bytes <= RULE_BYTES_MAX
    };
    rules.iter().take_while(fits).count()
}
