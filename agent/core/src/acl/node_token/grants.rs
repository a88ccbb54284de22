//! Decides which tokens a node may have, and derives their permissions from a site's applied revision.

use std::collections::{BTreeMap, BTreeSet};

use super::{Needs, Purpose};
use crate::acl::rules::{Grant, Kind, Rule, RuleSyntax, parse};
use crate::fleet::applied::NamedDefinition;
use crate::fleet::desired::{ItemKind, PolicyItem};
use crate::fleet::{Labels, selects};
use crate::state::State;
use crate::state::plugin::KEY_PREFIX as PLUGIN_KEY_PREFIX;

/// The maximum number of the hub's policies for which one node gets tokens.
pub const POLICY_TOKENS_MAX: usize = 16;

/// The size limit for the rules of one token, so that all tokens of a node fit in one command.
const RULE_BYTES_MAX: usize = 192 << 10;

/// What one of the hub's definitions needs permission for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DefinitionUse {
    /// A service with its checks and its sidecar.
    Service {
        /// The services that the registration writes.
        names: BTreeSet<String>,
        /// Whether a proxy is included, which must discover other services.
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
    /// The hub's policies by name, each with the part of its rules that DNS queries use.
    policies: BTreeMap<String, Vec<Rule>>,
    /// The definitions, each with its `nodes` selector.
    definitions: Vec<(Labels, DefinitionUse)>,
}

impl HubGrants {
    /// Reads the applied revision. The caller provides `decode`, because this crate cannot decode definitions.
    pub fn of(state: &State, decode: impl Fn(&NamedDefinition) -> Option<DefinitionUse>) -> HubGrants {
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

    /// Returns the tokens that a node may have, each with the rules that it has in addition to linked policies.
    pub(super) fn tokens_for(&self, needs: &Needs) -> BTreeMap<Purpose, Vec<Rule>> {
        let (mut rules, mut policies) = (Vec::new(), BTreeSet::new());
        let (mut has_template, mut reads_catalog) = (false, false);
        for (_, used) in self.definitions.iter().filter(|(nodes, _)| selects(nodes, &needs.node, &needs.labels)) {
            match used {
                DefinitionUse::Service { names, has_proxy } => {
                    rules.extend(names.iter().map(|name| Rule::exact(Kind::Service, name, Grant::Write)));
                    reads_catalog |= has_proxy;
                }
                DefinitionUse::Template { policies: named } => {
                    policies.extend(named.iter().filter(|name| self.policies.contains_key(*name)));
                    (has_template, reads_catalog) = (true, true);
                }
            }
        }
        if reads_catalog {
            rules.extend(catalog_rules());
        }
        if has_template {
            // The function `node` asks the agent for its name.
            rules.push(Rule::exact(Kind::Agent, &needs.node, Grant::Read));
            rules.extend(self.key_prefixes.iter().map(|prefix| key_prefix_rule(prefix, Grant::List)));
        }
        let policies = policies.into_iter().take(POLICY_TOKENS_MAX);
        let mut tokens: BTreeMap<_, _> = policies.map(|name| (Purpose::Policy(name.clone()), Vec::new())).collect();
        if needs.hub_token && !rules.is_empty() {
            rules.truncate(count_within_size_limit(&rules));
            tokens.insert(Purpose::Hub, rules);
        }
        tokens.extend(self.policies.get(&needs.dns_policy).map(|rules| (Purpose::Dns, rules.clone())));
        // The agent token stores the request from which the other tokens follow.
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

/// The permissions for an agent's own work. Alias checks read the checks of other nodes.
fn agent_rules(node: &str) -> Vec<Rule> {
    let own = [Rule::exact(Kind::Node, node, Grant::Write), key_prefix_rule(PLUGIN_KEY_PREFIX, Grant::Read)];
    own.into_iter().chain(catalog_rules()).collect()
}

/// Narrows a policy to what DNS needs. The node chooses its DNS policy, and must gain nothing else by that choice.
fn dns_rules(mut rules: Vec<Rule>) -> Vec<Rule> {
    rules.retain(|rule| matches!(rule.kind, Kind::Node | Kind::Service | Kind::Query));
    rules.iter_mut().filter(|rule| rule.grant != Grant::Deny).for_each(|rule| rule.grant = Grant::Read);
    // A part of the rules could lack a denial.
    if count_within_size_limit(&rules) < rules.len() { Vec::new() } else { rules }
}

/// The number of leading rules that fit in one token.
fn count_within_size_limit(rules: &[Rule]) -> usize {
    let mut bytes = 0;
    let fits = |rule: &&Rule| {
        bytes += serde_json::to_string(rule).map_or(0, |json| json.len() + 1);
        bytes <= RULE_BYTES_MAX
    };
    rules.iter().take_while(fits).count()
}
