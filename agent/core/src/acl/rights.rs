//! A token's permissions: its merged rules, indexed for fast lookup.

use serde::{Deserialize, Serialize};

use super::rule_table::RuleTable;
use super::rules::{Grant, ResourceKind, Rule};
use super::{Access, Resource, RulePool};
use crate::state::tables::fold_case;

/// The default policy, which applies when no rule matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DefaultPolicy {
    /// Nothing is allowed.
    Deny,
    /// Everything is allowed, except for access to the ACL system and port forwarding to sites.
    Allow,
}

/// The permissions of a token. An exact name takes precedence over a prefix, and a longer prefix over a shorter prefix.
///
/// Grants are case-sensitive, but restrictions are not. A rule that allows `db` does not allow `DB`. A rule that denies
/// `db` also denies `DB`.
///
/// The reason is that the catalog, certificates and intentions treat `db` and `DB` as one name. Each request is
/// therefore checked twice: once as written, and once ignoring case. Both checks must allow it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "RuleTable")]
pub struct Permissions {
    written: RuleTable,
    /// A copy of the rules with all names in lowercase, for checking a request while ignoring case. It includes only
    /// the resource kinds whose names ignore case, such as services.
    ///
    /// `None` if those names are lowercase already. The original rules, in the `written` field, then serve for both
    /// checks.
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
    pub fn new(rules: impl IntoIterator<Item = Rule>, default: DefaultPolicy) -> Permissions {
        RuleTable::new(rules, default, Grant::max).into()
    }

    /// Returns permissions that allow a request only if every entry in `limits` allows it.
    ///
    /// The result does not survive serialization: a deserialized copy denies everything.
    #[must_use]
    pub fn intersection(limits: Vec<Permissions>) -> Permissions {
        Permissions { all_of: Some(limits.into()), ..Permissions::new([], DefaultPolicy::Deny) }
    }

    /// Whether these permissions were combined from other sets by `intersection`. That is the case for a request that
    /// arrives over a site connection. Such permissions must never be widened.
    #[must_use]
    pub fn is_intersection(&self) -> bool {
        self.all_of.is_some()
    }

    /// Returns the permission sets that must all allow a request. For an intersection, these are its parts. For
    /// ordinary permissions, the only set is `self`.
    #[must_use]
    pub fn intersection_parts(&self) -> &[Permissions] {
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
    pub fn allows_all_names(&self, access: Access, resource: fn(&str) -> Resource<'_>) -> bool {
        if let Some(limits) = &self.all_of {
            return limits.iter().all(|limit| limit.allows_all_names(access, resource));
        }
        // It is impossible to try every name, so try two samples for each rule. For a rule about `web`, the first
        // sample is `web` itself. The second is `web` plus a NUL character. It represents every longer name that starts
        // with `web` and has no more specific rule.
        let names = self.rules().map(|rule| rule.name).chain([String::new()]);
        names.flat_map(|name| [format!("{name}\0"), name]).all(|name| self.allows(access, resource(&name)))
    }

    /// Whether every key that starts with `prefix` can be read.
    #[must_use]
    pub fn reads_all_keys(&self, prefix: &str) -> bool {
        self.intersection_parts().iter().all(|part| {
            let mut denials =
                part.written.entries().filter(|(kind, _, grant)| (*kind, *grant) == (ResourceKind::Key, Grant::Deny));
            part.allows(Access::Read, Resource::Key(&format!("{prefix}\0")))
                && !denials.any(|(_, name, _)| name.starts_with(prefix))
        })
    }

    /// Whether some key that starts with `prefix` may be readable.
    #[must_use]
    pub fn reads_any_key(&self, prefix: &str) -> bool {
        self.intersection_parts().iter().all(|part| {
            let mut grants =
                part.written.entries().filter(|(kind, _, grant)| *kind == ResourceKind::Key && *grant != Grant::Deny);
            part.allows(Access::Read, Resource::Key(&format!("{prefix}\0")))
                || grants.any(|(_, name, _)| name.starts_with(prefix))
        })
    }

    /// Whether there is a rule of this kind. If there is none, access may fall back to other rules, as `mesh` falls
    /// back to `operator`.
    #[must_use]
    pub fn has_rule(&self, kind: ResourceKind) -> bool {
        self.written.entries().any(|(known, ..)| *known == kind)
    }

    /// The policy that applies when no rule matches.
    #[must_use]
    pub fn default_policy(&self) -> DefaultPolicy {
        self.written.default
    }

    /// Whether at least one resource of a kind, such as one service, may be read.
    #[must_use]
    pub fn reads_any(&self, resource: fn(&str) -> Resource<'_>) -> bool {
        self.rules().map(|rule| rule.name).chain([String::new()]).any(|name| self.allows(Access::Read, resource(&name)))
    }

    /// Whether every request is denied.
    #[must_use]
    pub fn denies_everything(&self) -> bool {
        self.default_policy() == DefaultPolicy::Deny
            && self.written.entries().all(|(_, _, grant)| *grant == Grant::Deny)
    }

    /// Whether every write is denied.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.default_policy() == DefaultPolicy::Deny
            && self.written.entries().all(|(_, _, grant)| *grant != Grant::Write)
    }

    /// The token's rules, after merging the rules that have the same kind and name.
    pub fn rules(&self) -> impl Iterator<Item = Rule> {
        self.written.rules()
    }

    /// Approximate memory use in bytes, including the rules that other tokens share.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.clone().share_rules(&mut RulePool::new(0))
    }

    /// Shares the rules with the other tokens of a cache. Returns the approximate memory use outside the pool, in bytes.
    pub fn share_rules(&mut self, pool: &mut RulePool) -> usize {
        self.written.share_rules(pool) + self.folded.as_mut().map_or(0, |folded| folded.share_rules(pool))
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

    fn parse_permissions(text: &str, default: DefaultPolicy) -> Permissions {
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
            DefaultPolicy::Deny,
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
            DefaultPolicy::Deny,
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
        let all = self::parse_permissions(
            r#"service_prefix "" { policy = "write" intentions = "write" }"#,
            DefaultPolicy::Deny,
        );
        assert!(all.allows(Access::Write, Resource::Intention("*")));
    }

    #[test]
    fn the_default_policy_applies_without_a_rule_but_never_grants_acl_access() {
        for (default, expected) in [(DefaultPolicy::Allow, true), (DefaultPolicy::Deny, false)] {
            let rights = parse_permissions("node \"x\" { policy = \"deny\" }", default);
            assert_eq!(rights.allows(Access::Write, Resource::Operator), expected);
            assert_eq!(rights.allows(Access::Write, Resource::KeyPrefix("")), expected);
            assert_eq!(rights.denies_everything(), default == DefaultPolicy::Deny);
            assert!(!rights.allows(Access::Read, Resource::Acl));
            assert!(!rights.allows(Access::Read, Resource::Node("x")));
        }
    }

    #[test]
    fn service_and_node_rules_ignore_case_when_denying_but_not_when_granting() {
        let text = r#"service_prefix "" { policy = "write" intentions = "write" }
            service "db" { policy = "deny" }
            service_prefix "Pay" { policy = "read" }
            service "log" { policy = "write" }
            service "LOG" { policy = "read" }
            node "n1" { policy = "write" }
            key_prefix "" { policy = "write" }
            key "a" { policy = "deny" }"#;
        let sent = postcard::to_vec(&parse_permissions(text, DefaultPolicy::Deny)).unwrap();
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
            (r#"service "*" { policy = "write" intentions = "write" }"#, DefaultPolicy::Deny, [true, false]),
            (r#"service "" { policy = "write" intentions = "write" }"#, DefaultPolicy::Deny, [true, false]),
            (r#"service_prefix "*" { policy = "deny" }"#, DefaultPolicy::Allow, [true, false]),
            (r#"service_prefix "" { policy = "deny" }"#, DefaultPolicy::Allow, [false, false]),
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
            let rights = parse_permissions(text, DefaultPolicy::Deny);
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
            ("", DefaultPolicy::Allow, [false, false]),
            (r#"acl = "write""#, DefaultPolicy::Deny, [false, false]),
            (r#"operator = "write" acl = "read""#, DefaultPolicy::Deny, [true, false]),
            (r#"operator = "write" acl = "write""#, DefaultPolicy::Deny, [true, true]),
            (r#"operator = "write" acl = "write" fleet = "deny""#, DefaultPolicy::Deny, [false, false]),
            (r#"fleet = "write""#, DefaultPolicy::Deny, [true, true]),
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
    fn permissions_cross_a_site_connection_without_fleet_and_rollout_rules() {
        use crate::sites::caller::AclRuleSet;
        let rights = parse_permissions(r#"fleet = "write" rollout = "write""#, DefaultPolicy::Deny);
        assert!(AclRuleSet::from(&rights).rules.is_empty());
        assert!(AclRuleSet::deny_by_default(rights.rules().collect()).rules.is_empty());
    }

    #[test]
    fn the_default_policy_decides_intention_access_if_no_service_rule_matches() {
        for (default, expected) in [(DefaultPolicy::Allow, true), (DefaultPolicy::Deny, false)] {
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
            let rights = parse_permissions(narrower, DefaultPolicy::Allow);
            assert_eq!(rights.allows(Access::Write, Resource::KeyPrefix("a/")), expected, "{narrower}");
        }
    }

    #[test]
    fn an_intersection_of_permission_sets_allows_access_only_if_every_set_does() {
        let limit = |prefix| {
            Permissions::new(
                [Rule { is_prefix: true, ..Rule::exact(ResourceKind::Key, prefix, Grant::Write) }],
                DefaultPolicy::Deny,
            )
        };
        let both = Permissions::intersection(vec![limit("a"), limit("ab")]);
        assert_eq!(["abc", "ac", "b"].map(|key| both.allows(Access::Write, Resource::Key(key))), [true, false, false]);
        assert!(both.is_intersection() && !limit("a").is_intersection());
    }

    #[test]
    fn permissions_report_whether_they_deny_everything_or_are_read_only() {
        for (policy, default, expected) in [
            ("deny", DefaultPolicy::Deny, [true, true]),
            ("list", DefaultPolicy::Deny, [false, true]),
            ("write", DefaultPolicy::Deny, [false, false]),
            ("deny", DefaultPolicy::Allow, [false, false]),
        ] {
            let rights = parse_permissions(&format!(r#"key_prefix "a" {{ policy = "{policy}" }}"#), default);
            assert_eq!([rights.denies_everything(), rights.is_read_only()], expected, "{policy} {default:?}");
        }
    }

    /// A reference implementation that scans all rules.
    fn allows_by_linear_scan(rules: &[Rule], access: Access, name: &str) -> bool {
        let matches = |rule: &&Rule| if rule.is_prefix { name.starts_with(&rule.name) } else { name == rule.name };
        let best = rules.iter().filter(matches).max_by_key(|rule| (!rule.is_prefix, rule.name.len(), rule.grant));
        best.is_some_and(|rule| grant_allows(rule.grant, access))
    }

    proptest! {
        #[test]
        fn key_permissions_match_a_linear_scan_of_the_rules(
            rules in prop::collection::vec(("[ab]{0,4}", any::<bool>(), 0..4_usize), 0..12),
            names in prop::collection::vec("[abc]{0,5}", 1..8),
        ) {
            let grants = [Grant::Read, Grant::List, Grant::Write, Grant::Deny];
            let rule = |(name, is_prefix, grant)| Rule { kind: ResourceKind::Key, name, is_prefix, grant: grants[grant] };
            let rules: Vec<Rule> = rules.into_iter().map(rule).collect();
            let rights = Permissions::new(rules.clone(), DefaultPolicy::Deny);
            for name in names {
                for access in [Access::Read, Access::List, Access::Write] {
                    prop_assert_eq!(rights.allows(access, Resource::Key(&name)), allows_by_linear_scan(&rules, access, &name), "{}", name);
                }
                let all = ["", "a", "b", "ab", "ba", "aaaaaa"].map(|end| format!("{name}{end}"));
                if rights.allows(Access::Write, Resource::KeyPrefix(&name)) {
                    prop_assert!(all.iter().all(|key| allows_by_linear_scan(&rules, Access::Write, key)), "{}", name);
                }
            }
        }
    }
}
