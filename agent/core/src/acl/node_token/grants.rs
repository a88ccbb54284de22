//! Decides which tokens a node may have, and derives their permissions from a site's applied revision.

use std::collections::{BTreeMap, BTreeSet};

use super::{Needs, Purpose};
use crate::acl::rules::{Grant, Kind, Rule, RuleSyntax, parse};
use crate::fleet::applied::NamedDefinition;
use crate::fleet::desired::{ItemKind, PolicyItem};
use crate::fleet::{Labels, selects};
use crate::state::State;
use crate::state::plugin::KEY_PREFIX as PLUGIN_KEY_PREFIX;

/// The maximum number of policy tokens for one node. A policy token is linked to one of the hub's policies.
pub const POLICY_TOKENS_MAX: usize = 16;

/// The size limit for the rules of one token, so that all tokens of a node fit in one command.
const RULE_BYTES_MAX: usize = 192 << 10;

/// The parts of a hub's service or template definition that require permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DefinitionRequirements {
    /// A service with its checks and its sidecar.
    Service {
        /// The services that the registration writes.
        names: BTreeSet<String>,
        /// Whether the registration includes a proxy. A proxy needs permission to discover other services.
        has_proxy: bool,
    },
    /// A template.
    Template {
        /// The policies for which the template renders tokens.
        policies: BTreeSet<String>,
    },
}

/// The parts of a site's applied revision that grant permissions to nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HubGrants {
    key_prefixes: Vec<String>,
    /// The hub's policies by name. Each policy is reduced to the rules that apply to DNS queries.
    policies: BTreeMap<String, Vec<Rule>>,
    /// The definitions, each with its `nodes` selector.
    definitions: Vec<(Labels, DefinitionRequirements)>,
}

impl HubGrants {
    /// Reads the applied revision. The caller provides `decode`, because this crate cannot decode definitions.
    pub fn of(state: &State, decode: impl Fn(&NamedDefinition) -> Option<DefinitionRequirements>) -> HubGrants {
        let mut grants = HubGrants::default();
        for ((kind, name), content) in state.applied_bundle().items {
            if kind == ItemKind::Prefix {
                grants.key_prefixes.push(name);
            } else if kind == ItemKind::Policy {
                let policy = state.blob(&content).and_then(|bytes| serde_json::from_slice::<PolicyItem>(&bytes).ok());
                let rules = policy.and_then(|policy| parse(&policy.rules, RuleSyntax::Current).ok());
                grants.policies.insert(name, dns_rules(rules.unwrap_or_default()));
            }
        }
        for named in state.node_definitions().definitions {
            grants.definitions.extend(decode(&named).map(|used| (named.definition.nodes, used)));
        }
        grants
    }

    /// Returns the tokens that a node may have. Each value lists the rules that the token has in addition to its linked
    /// policies.
    pub(super) fn tokens_for(&self, needs: &Needs) -> BTreeMap<Purpose, Vec<Rule>> {
        let (mut rules, mut policies) = (Vec::new(), BTreeSet::new());
        let (mut has_template, mut reads_catalog) = (false, false);
        for (_, used) in self.definitions.iter().filter(|(nodes, _)| selects(nodes, &needs.node, &needs.labels)) {
            match used {
                DefinitionRequirements::Service { names, has_proxy } => {
                    rules.extend(names.iter().map(|name| Rule::exact(Kind::Service, name, Grant::Write)));
                    reads_catalog |= has_proxy;
                }
                DefinitionRequirements::Template { policies: named } => {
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
            rules.push(Rule::exact(Kind::Agent, &needs.node, Grant::Read));
            rules.extend(self.key_prefixes.iter().map(|prefix| key_prefix_rule(prefix, Grant::List)));
        }
        let policies = policies.into_iter().take(POLICY_TOKENS_MAX);
        let mut tokens: BTreeMap<_, _> = policies.map(|name| (Purpose::Policy(name.clone()), Vec::new())).collect();
        if needs.hub_token && !rules.is_empty() {
            rules.truncate(count_rules_within_size_limit(&rules));
            tokens.insert(Purpose::Hub, rules);
        }
        tokens.extend(self.policies.get(&needs.dns_policy).map(|rules| (Purpose::Dns, rules.clone())));
        // Add the agent token whenever the node gets any other token. The agent token stores the node's request for
        // tokens, and the other tokens are derived from that request.
        if needs.agent_token || !tokens.is_empty() {
            tokens.insert(Purpose::Agent, agent_rules(&needs.node));
        }
        tokens
    }
}

fn key_prefix_rule(prefix: &str, grant: Grant) -> Rule {
    Rule { kind: Kind::Key, name: prefix.to_owned(), is_prefix: true, grant }
}

fn catalog_rules() -> [Rule; 2] {
    [Rule::all(Kind::Node, Grant::Read), Rule::all(Kind::Service, Grant::Read)]
}

/// Returns the permissions for an agent's own work. They include read access to the catalog, because alias checks read
/// the checks of other nodes.
fn agent_rules(node: &str) -> Vec<Rule> {
    let own = [Rule::exact(Kind::Node, node, Grant::Write), key_prefix_rule(PLUGIN_KEY_PREFIX, Grant::Read)];
    own.into_iter().chain(catalog_rules()).collect()
}

/// Reduces a policy to the rules that DNS needs. A node chooses its own DNS policy, so that choice must not grant the
/// node any other permissions.
fn dns_rules(mut rules: Vec<Rule>) -> Vec<Rule> {
    rules.retain(|rule| matches!(rule.kind, Kind::Node | Kind::Service | Kind::Query));
    rules.iter_mut().filter(|rule| rule.grant != Grant::Deny).for_each(|rule| rule.grant = Grant::Read);
    // If the rules exceed the size limit, grant nothing, because truncating the list could drop a deny rule.
    if count_rules_within_size_limit(&rules) < rules.len() { Vec::new() } else { rules }
}

/// The number of leading rules that fit in one token.
fn count_rules_within_size_limit(rules: &[Rule]) -> usize {
    let mut bytes = 0;
    let fits = |rule: &&Rule| {
        bytes += serde_json::to_string(rule).map_or(0, |json| json.len() + 1);
        bytes <= RULE_BYTES_MAX
    };
    rules.iter().take_while(fits).count()
}
