//! Random ACL policies, and a model of the access that they allow. The model shares no code with the agent.

use rand::RngExt;
use rand::rngs::StdRng;

/// The service names of the generated cases. The list is short, so that rules, records and requests often use the same
/// name. Some names differ only in letter case.
pub const SERVICES: &[&str] = &["web", "web", "db", "db", "DB", "web-sidecar-proxy"];
pub const NODES: &[&str] = &["n1", "n1", "n2", "n2", "N2", "n3"];
pub const KEYS: &[&str] = &["a", "a/x", "a/y/z", "b/x", "b/y"];
pub const KEY_PREFIXES: &[&str] = &["", "a", "a/", "a/y/", "b/"];

/// The access levels of a rule, from lowest to highest precedence among rules for the same name.
const ACCESS_LEVELS: [&str; 3] = ["read", "write", "deny"];

pub fn pick<T: Copy>(random: &mut StdRng, items: &[T]) -> T {
    items[random.random_range(..items.len())]
}

struct Rule {
    kind: &'static str,
    name: &'static str,
    is_prefix: bool,
    grant: &'static str,
}

pub struct Policy {
    pub text: String,
    rules: Vec<Rule>,
}

impl Policy {
    pub fn random(random: &mut StdRng) -> Policy {
        let services = [SERVICES, &["*"]].concat();
        let nodes = [NODES, &["agent"]].concat();
        let kinds = [
            ("service", &services[..], &["", "", "w", "d"][..]),
            ("query", SERVICES, &["", "d"]),
            ("event", SERVICES, &["", "d"]),
            ("node", &nodes, &["", "n"]),
            ("session", &nodes, &["", "n"]),
            ("agent", &nodes, &["", "n"]),
            ("key", KEYS, KEY_PREFIXES),
        ];
        let mut policy = Policy { text: String::new(), rules: Vec::new() };
        for (kind, names, prefixes) in kinds {
            for _ in 0..random.random_range(0..5) {
                let is_prefix = random.random_bool(0.4);
                let name = pick(random, if is_prefix { prefixes } else { names });
                let grant = pick(random, &["read", "write", "write", "write", "deny"]);
                policy.add(random, Rule { kind, name, is_prefix, grant });
            }
        }
        for kind in ["operator", "acl"] {
            let grant = pick(random, &["", "read", "write", "deny"]);
            policy.text += &format!("{kind} = {grant:?}\n");
        }
        policy
    }

    fn add(&mut self, random: &mut StdRng, rule: Rule) {
        let keyword = format!("{}{}", rule.kind, if rule.is_prefix { "_prefix" } else { "" });
        let keyword = if random.random_bool(0.15) { keyword.to_uppercase() } else { keyword };
        let mut fields = format!("policy = {:?}", rule.grant);
        if rule.kind == "service" {
            let grant = pick(random, &ACCESS_LEVELS);
            fields += &format!(" intentions = {grant:?}");
            self.rules.push(Rule { kind: "intention", grant, ..rule });
        }
        self.text += &format!("{keyword} {:?} {{ {fields} }}\n", rule.name);
        self.rules.push(rule);
    }

    /// Whether the policy allows `access` (`read` or `write`) to the resource with this `kind` and `name`. KV key names
    /// are case-sensitive, and all other names are not.
    pub fn allows(&self, default_allow: bool, access: &str, kind: &str, name: &str) -> bool {
        let fold = |name: &str| if kind == "key" { name.to_owned() } else { name.to_lowercase() };
        let matches = |rule: &&Rule| {
            rule.kind == kind
                && if rule.is_prefix { fold(name).starts_with(&fold(rule.name)) } else { fold(name) == fold(rule.name) }
        };
        let rank = |rule: &&Rule| {
            (!rule.is_prefix, rule.name.len(), ACCESS_LEVELS.iter().position(|grant| *grant == rule.grant))
        };
        let closest = self.rules.iter().filter(matches).max_by_key(rank);
        closest.map_or(default_allow, |rule| rule.grant == "write" || rule.grant == access)
    }
}
