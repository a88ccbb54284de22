//! A token's permissions: its merged rules, indexed for fast lookup.

use serde::{Deserialize, Serialize};

use super::rule_table::RuleTable;
use super::rules::{Grant, Kind, Rule};
use super::{Access, Resource};
use crate::state::tables::fold_case;

/// The default policy, which applies when no rule matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Default {
    /// Nothing is allowed.
    Deny,
    /// Everything is allowed, except for access to the ACL system and port forwarding to sites.
    Allow,
}

/// The permissions of a token. An exact name takes precedence over a prefix, and a longer prefix over a shorter prefix.
///
/// The catalog, certificates and intentions treat `db` and `DB` as one name. A request is therefore checked twice, once
/// as written and once ignoring case, and both checks must allow it. As a result, a grant applies only to the exact
/// letter case in its rule, but a restriction applies in any letter case.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "RuleTable")]
pub struct Permissions {
    written: RuleTable,
    /// The rules with lowercase names, if any name differs from its lowercase form.
    #[serde(skip)]
    folded: Option<Box<RuleTable>>,
    /// The permission sets that must all allow a request. See [`Permissions::intersection`].
    #[serde(skip)]
    all_of: Option<Box<[Permissions]>>,
}

impl From<RuleTable> for Permissions {
    fn from(written: RuleTable) -> Permissions {
        let differs = written.entries().any(|(kind, name, _)| kind.ignores_case() && has_upper_case(name));
        let folded = differs.then(|| {
            let rules = written.rules().filter(|rule| rule.kind.ignores_case());
            let rules = rules.map(|rule| Rule { name: fold_case(&rule.name), ..rule });
            Box::new(RuleTable::new(rules, written.default, Grant::stricter))
        });
        Permissions { written, folded, all_of: None }
    }
}

impl Permissions {
    /// Merges rules. Among rules for the same name, `deny` takes precedence. If none of those rules is `deny`, the
    /// widest grant applies.
    #[must_use]
    pub fn new(rules: impl IntoIterator<Item = Rule>, default: Default) -> Permissions {
        RuleTable::new(rules, default, Grant::max).into()
    }

    /// Returns permissions that allow a request only if every entry in `limits` allows it. The result has no rules of
    /// its own, so it grants nothing if it is serialized.
    #[must_use]
    pub fn intersection(limits: Vec<Permissions>) -> Permissions {
        Permissions { all_of: Some(limits.into()), ..Permissions::new([], Default::Deny) }
    }

    /// Whether these permissions are an intersection. A caller gets an intersection if its request arrives over a site
    /// connection. Such permissions must never be widened.
    #[must_use]
    pub fn is_intersection(&self) -> bool {
        self.all_of.is_some()
    }

    /// The permission sets that must all allow a request: the parts of an intersection, or else this set itself.
    #[must_use]
    pub fn limits(&self) -> &[Permissions] {
        self.all_of.as_deref().unwrap_or(std::slice::from_ref(self))
    }

    /// Whether `access` to `resource` is allowed.
    #[must_use]
    pub fn allows(&self, access: Access, resource: Resource<'_>) -> bool {
        if let Some(limits) = &self.all_of {
            return limits.iter().all(|limit| limit.allows(access, resource));
        }
        if let (Access::Write, Resource::KeyPrefix(prefix)) = (access, resource) {
            return self.written.allows_key_prefix_write(prefix);
        }
        let (kind, name) = resource.rule_kind_and_name();
        let case_matters = kind.ignores_case() && (self.folded.is_some() || has_upper_case(name));
        self.written.allows(access, kind, name)
            && (!case_matters || self.folded.as_deref().unwrap_or(&self.written).allows(access, kind, &fold_case(name)))
    }

    /// Whether `access` is allowed for every name of a resource type.
    #[must_use]
    pub fn allows_all(&self, access: Access, resource: fn(&str) -> Resource<'_>) -> bool {
        if let Some(limits) = &self.all_of {
            return limits.iter().all(|limit| limit.allows_all(access, resource));
        }
        // Checking two names per rule is enough to cover all possible names. The first is the rule's own name. The
        // second is that name with a NUL appended, and stands for all longer names that have no more specific rule.
        let names = self.rules().map(|rule| rule.name).chain([String::new()]);
        names.flat_map(|name| [format!("{name}\0"), name]).all(|name| self.allows(access, resource(&name)))
    }

    /// Whether there is a rule of this kind. If there is, the fallback for a kind without rules does not apply.
    #[must_use]
    pub fn has_rule(&self, kind: Kind) -> bool {
        self.written.entries().any(|(known, ..)| *known == kind)
    }

    /// Returns a copy without the rule kinds that older agents cannot decode.
    #[must_use]
    pub fn without_newer_rule_kinds(&self) -> Permissions {
        Permissions::new(self.rules().filter(|rule| rule.kind <= Kind::Session), self.default())
    }

    /// The policy that applies when no rule matches.
    #[must_use]
    pub fn default(&self) -> Default {
        self.written.default
    }

    /// Whether every request is denied.
    #[must_use]
    pub fn denies_everything(&self) -> bool {
        self.default() == Default::Deny && self.written.entries().all(|(_, _, grant)| *grant == Grant::Deny)
    }

    /// Whether every write is denied.
    #[must_use]
    pub fn are_read_only(&self) -> bool {
        self.default() == Default::Deny && self.written.entries().all(|(_, _, grant)| *grant != Grant::Write)
    }

    /// The merged rules.
    pub fn rules(&self) -> impl Iterator<Item = Rule> {
        self.written.rules()
    }

    /// Approximate memory use in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.written.size() + self.folded.as_ref().map_or(0, |folded| folded.size())
    }
}

fn has_upper_case(name: &str) -> bool {
    name.bytes().any(|byte| byte.is_ascii_uppercase())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::acl::rule_table::grant_allows;
    use crate::acl::rules::{RuleSyntax, parse};

    fn parse_permissions(text: &str, default: Default) -> Permissions {
        Permissions::new(parse(text, RuleSyntax::Current).expect("they are right"), default)
    }

    #[test]
    fn the_most_specific_rule_applies() {
        // The expected results were recorded from Consul 1.8.7.
        let rights = parse_permissions(
            r#"key_prefix "a/" { policy = "write" }
            key "a/b" { policy = "deny" }
            key_prefix "a/l/" { policy = "read" }
            key "b" { policy = "read" }
            key "b" { policy = "write" }"#,
            Default::Deny,
        );
        for (key, expected) in [
            ("a/b", [false, false]),
            ("a/c", [true, true]),
            ("a/l/x", [true, false]),
            ("b", [true, true]),
            ("bb", [false, false]),
        ] {
            let may = [Access::Read, Access::Write].map(|access| rights.allows(access, Resource::Key(key)));
            assert_eq!(may, expected, "{key}");
        }
        for (prefix, expected) in [("a/", false), ("a/l/", false), ("a/c", true), ("", false)] {
            assert_eq!(rights.allows(Access::Write, Resource::KeyPrefix(prefix)), expected, "{prefix}");
        }
        assert!(!rights.allows(Access::List, Resource::KeyPrefix("a/l/")), "to read is not to list");
    }

    #[test]
    fn intention_permissions_come_from_the_service_rule() {
        let rights = parse_permissions(
            r#"service "web" { policy = "write" }
            service_prefix "db" { policy = "read" intentions = "write" }
            service "db-secret" { policy = "deny" }
            service "log" { policy = "read" intentions = "deny" }"#,
            Default::Deny,
        );
        for (service, expected) in [
            ("web", [true, false]),
            ("db", [true, true]),
            ("db-secret", [false, false]),
            ("log", [false, false]),
            ("other", [false, false]),
            ("*", [true, false]),
        ] {
            let may = [Access::Read, Access::Write].map(|access| rights.allows(access, Resource::Intention(service)));
            assert_eq!(may, expected, "{service}");
        }
        let all =
            self::parse_permissions(r#"service_prefix "" { policy = "write" intentions = "write" }"#, Default::Deny);
        assert!(all.allows(Access::Write, Resource::Intention("*")));
        assert!(all.without_newer_rule_kinds().rules().all(|rule| rule.kind == Kind::Service));
    }

    #[test]
    fn the_default_policy_applies_without_a_rule_but_never_grants_acl_access() {
        for (default, expected) in [(Default::Allow, true), (Default::Deny, false)] {
            let rights = parse_permissions("node \"x\" { policy = \"deny\" }", default);
            assert_eq!(rights.allows(Access::Write, Resource::Operator), expected);
            assert_eq!(rights.allows(Access::Write, Resource::KeyPrefix("")), expected);
            assert_eq!(rights.denies_everything(), default == Default::Deny);
            assert!(!rights.allows(Access::Read, Resource::Acl));
            assert!(!rights.allows(Access::Read, Resource::Node("x")));
        }
    }

    #[test]
    fn only_restrictive_service_and_node_rules_are_case_insensitive() {
        let text = r#"service_prefix "" { policy = "write" intentions = "write" }
            service "db" { policy = "deny" }
            service_prefix "Pay" { policy = "read" }
            service "log" { policy = "write" }
            service "LOG" { policy = "read" }
            node "n1" { policy = "write" }
            key_prefix "" { policy = "write" }
            key "a" { policy = "deny" }"#;
        let sent = postcard::to_allocvec(&parse_permissions(text, Default::Deny)).unwrap();
        let rights: Permissions = postcard::from_bytes(&sent).unwrap();
        for (resource, expected) in [
            (Resource::Service("DB"), [false, false]),
            (Resource::Intention("Db"), [false, false]),
            (Resource::Service("payments"), [true, false]),
            (Resource::Service("log"), [true, false]),
            (Resource::Service("Web"), [true, true]),
            (Resource::Node("N1"), [false, false]),
            (Resource::Key("A"), [true, true]),
        ] {
            assert_eq!(
                [Access::Read, Access::Write].map(|access| rights.allows(access, resource)),
                expected,
                "{resource:?}"
            );
        }
    }

    #[test]
    fn an_asterisk_in_a_rule_is_not_a_wildcard() {
        for (text, default, expected) in [
            (r#"service "*" { policy = "write" intentions = "write" }"#, Default::Deny, [true, false]),
            (r#"service "" { policy = "write" intentions = "write" }"#, Default::Deny, [true, false]),
            (r#"service_prefix "*" { policy = "deny" }"#, Default::Allow, [true, false]),
            (r#"service_prefix "" { policy = "deny" }"#, Default::Allow, [false, false]),
        ] {
            let rights = parse_permissions(text, default);
            let allowed = [Access::Read, Access::Write].map(|access| rights.allows(access, Resource::Intention("*")));
            assert_eq!(allowed, expected, "{text}");
        }
    }

    #[test]
    fn mesh_and_peering_rules_override_the_operator_rule() {
        for (text, expected) in [
            (r#"operator = "write""#, [true, true]),
            (r#"operator = "write" mesh = "deny""#, [false, true]),
            (r#"operator = "write" peering = "read""#, [true, false]),
            (r#"operator = "deny" mesh = "write""#, [true, false]),
        ] {
            let rights = parse_permissions(text, Default::Deny);
            assert_eq!(
                [Resource::Mesh, Resource::Peering].map(|one| rights.allows(Access::Write, one)),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn fleet_access_falls_back_to_the_operator_and_acl_rules_if_there_is_no_fleet_rule() {
        for (text, default, expected) in [
            ("", Default::Allow, [false, false]),
            (r#"acl = "write""#, Default::Deny, [false, false]),
            (r#"operator = "write" acl = "read""#, Default::Deny, [true, false]),
            (r#"operator = "write" acl = "write""#, Default::Deny, [true, true]),
            (r#"operator = "write" acl = "write" fleet = "deny""#, Default::Deny, [false, false]),
            (r#"fleet = "write""#, Default::Deny, [true, true]),
        ] {
            let rights = parse_permissions(text, default);
            assert_eq!(
                [Access::Read, Access::Write].map(|access| rights.allows(access, Resource::Fleet)),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn fleet_and_rollout_rules_are_not_sent_to_other_agents() {
        use crate::fleet::wire::RuleSet;
        let rights = parse_permissions(r#"fleet = "write" rollout = "write""#, Default::Deny);
        assert_eq!(rights.without_newer_rule_kinds().rules().count(), 0);
        assert!(RuleSet::from(&rights).rules.is_empty());
        assert!(RuleSet::deny_by_default(rights.rules().collect()).rules.is_empty());
    }

    #[test]
    fn the_default_policy_decides_intention_access_if_no_service_rule_matches() {
        for (default, expected) in [(Default::Allow, true), (Default::Deny, false)] {
            let rights = parse_permissions(r#"service "db" { policy = "read" }"#, default);
            assert_eq!(rights.allows(Access::Write, Resource::Intention("web")), expected);
        }
    }

    #[test]
    fn a_write_to_a_key_prefix_requires_write_access_to_every_key_under_the_prefix() {
        for (narrower, expected) in [
            (r#"key "a/" { policy = "read" }"#, false),
            (r#"key "a/b" { policy = "read" }"#, false),
            (r#"key_prefix "a/b/" { policy = "list" }"#, false),
            (r#"key "a" { policy = "deny" }"#, true),
            (r#"key "b" { policy = "deny" }"#, true),
            (r#"service "a/b" { policy = "deny" }"#, true),
        ] {
            let rights = parse_permissions(narrower, Default::Allow);
            assert_eq!(rights.allows(Access::Write, Resource::KeyPrefix("a/")), expected, "{narrower}");
        }
    }

    #[test]
    fn an_intersection_of_permission_sets_allows_access_only_if_every_set_does() {
        let limit = |prefix| {
            Permissions::new([Rule { is_prefix: true, ..Rule::exact(Kind::Key, prefix, Grant::Write) }], Default::Deny)
        };
        let both = Permissions::intersection(vec![limit("a"), limit("ab")]);
        assert_eq!(["abc", "ac", "b"].map(|key| both.allows(Access::Write, Resource::Key(key))), [true, false, false]);
        assert!(both.is_intersection() && !limit("a").is_intersection());
    }

    #[test]
    fn deny_all_and_read_only_permissions_are_recognized() {
        for (policy, default, expected) in [
            ("deny", Default::Deny, [true, true]),
            ("list", Default::Deny, [false, true]),
            ("write", Default::Deny, [false, false]),
            ("deny", Default::Allow, [false, false]),
        ] {
            let rights = parse_permissions(&format!(r#"key_prefix "a" {{ policy = "{policy}" }}"#), default);
            assert_eq!([rights.denies_everything(), rights.are_read_only()], expected, "{policy} {default:?}");
        }
    }

    /// A reference implementation that scans all rules.
    fn reference_allows(rules: &[Rule], access: Access, name: &str) -> bool {
        let matches = |rule: &&Rule| if rule.is_prefix { name.starts_with(&rule.name) } else { name == rule.name };
        let best = rules.iter().filter(matches).max_by_key(|rule| (!rule.is_prefix, rule.name.len(), rule.grant));
        best.is_some_and(|rule| grant_allows(rule.grant, access))
    }

    proptest! {
        #[test]
        fn lookups_match_a_naive_reference_implementation(
            rules in prop::collection::vec(("[ab]{0,4}", any::<bool>(), 0..4_usize), 0..12),
            names in prop::collection::vec("[abc]{0,5}", 1..8),
        ) {
            let grants = [Grant::Read, Grant::List, Grant::Write, Grant::Deny];
            let rule = |(name, is_prefix, grant)| Rule { kind: Kind::Key, name, is_prefix, grant: grants[grant] };
            let rules: Vec<Rule> = rules.into_iter().map(rule).collect();
            let rights = Permissions::new(rules.clone(), Default::Deny);
            for name in names {
                for access in [Access::Read, Access::List, Access::Write] {
                    prop_assert_eq!(rights.allows(access, Resource::Key(&name)), reference_allows(&rules, access, &name), "{}", name);
                }
                let all = ["", "a", "b", "ab", "ba", "aaaaaa"].map(|end| format!("{name}{end}"));
                if rights.allows(Access::Write, Resource::KeyPrefix(&name)) {
                    prop_assert!(all.iter().all(|key| reference_allows(&rules, Access::Write, key)), "{}", name);
                }
            }
        }
    }
}
