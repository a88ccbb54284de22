//! Merged rules, sorted for lookup by exact name and longest prefix. Names are compared byte by byte;
//! [`super::Permissions`] handles letter case.

use agent_compat::sort::CompactSort;
use serde::{Deserialize, Serialize};

use super::rule_runs::{Entry, RulePool, RuleRuns};
use super::rules::{Grant, ResourceKind, Rule};
use super::{Access, DefaultPolicy};

/// The merged rules of a token. The table is sent to client agents, so its layout must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RuleTable {
    pub(super) default: DefaultPolicy,
    /// The exact-match rules, sorted by kind and name.
    exact: RuleRuns,
    /// The prefix rules, sorted by kind and prefix.
    prefixes: RuleRuns,
}

impl RuleTable {
    /// Builds the table. `merge` combines the grants of rules for the same name.
    pub(super) fn new(
        rules: impl IntoIterator<Item = Rule>,
        default: DefaultPolicy,
        merge: fn(Grant, Grant) -> Grant,
    ) -> Self {
        let mut exact = Vec::new();
        let mut prefixes = Vec::new();
        for Rule { kind, name, is_prefix, grant } in rules {
            let table = if is_prefix { &mut prefixes } else { &mut exact };
            table.push((kind, name.into_boxed_str(), grant));
        }
        for table in [&mut exact, &mut prefixes] {
            table.compact_sort_by(|one, other| (one.0, &one.1).cmp(&(other.0, &other.1)));
            table.dedup_by(|later, first| {
                let is_repeat = (later.0, &later.1) == (first.0, &first.1);
                if is_repeat {
                    first.2 = merge(first.2, later.2);
                }
                is_repeat
            });
        }
        RuleTable { default, exact: exact.into(), prefixes: prefixes.into() }
    }

    pub(super) fn allows(&self, access: Access, kind: ResourceKind, name: &str) -> bool {
        if kind == ResourceKind::Intention {
            return self.allows_intention(access, name);
        }
        match self.exact_match_grant(kind, name).or_else(|| self.longest_prefix_grant(kind, name)) {
            Some(grant) => grant_allows(grant, access),
            None if matches!(kind, ResourceKind::Mesh | ResourceKind::Peering | ResourceKind::Rollout) => {
                self.allows(access, ResourceKind::Operator, "")
            }
            None if kind == ResourceKind::Fleet => {
                self.allows(access, ResourceKind::Operator, "") && self.allows(access, ResourceKind::Acl, "")
            }
            None => self.default == DefaultPolicy::Allow && !matches!(kind, ResourceKind::Acl | ResourceKind::Forward),
        }
    }

    /// Whether `access` to a service's intentions is allowed. The most specific rule that matches the service decides.
    fn allows_intention(&self, access: Access, service: &str) -> bool {
        if service == "*" {
            return self.allows_wildcard_intention(access);
        }
        let by_prefix = || intention_grant(&self.prefixes, self.longest_prefix(ResourceKind::Service, service)?.0);
        let grant = intention_grant(&self.exact, service).or_else(by_prefix);
        grant.map_or(self.default == DefaultPolicy::Allow, |grant| grant_allows(grant, access))
    }

    /// Authorizes access to a wildcard intention. A read requires read access for at least one service, and a write
    /// requires write access for all services.
    fn allows_wildcard_intention(&self, access: Access) -> bool {
        let unmatched = self
            .longest_prefix_grant(ResourceKind::Service, "")
            .is_none()
            .then_some(self.default == DefaultPolicy::Allow);
        let grants = [&self.exact, &self.prefixes].into_iter().flat_map(|table| {
            let services = table.iter().filter(|(kind, ..)| *kind == ResourceKind::Service);
            services.filter_map(move |(_, name, _)| intention_grant(table, name))
        });
        let mut decisions = grants.map(|grant| grant_allows(grant, access)).chain(unmatched);
        match access {
            Access::Read | Access::List => decisions.any(|allowed| allowed),
            Access::Write => decisions.all(|allowed| allowed),
        }
    }

    /// Whether every key under a prefix is writable, including keys that do not exist yet.
    pub(super) fn allows_key_prefix_write(&self, prefix: &str) -> bool {
        let above = match self.longest_prefix_grant(ResourceKind::Key, prefix) {
            Some(grant) => grant == Grant::Write,
            None => self.default == DefaultPolicy::Allow,
        };
        let below = |table: &RuleRuns| {
            let mut rules =
                table.iter().filter(|(kind, name, _)| *kind == ResourceKind::Key && name.starts_with(prefix));
            rules.all(|(_, _, grant)| *grant == Grant::Write)
        };
        above && below(&self.exact) && below(&self.prefixes)
    }

    fn exact_match_grant(&self, kind: ResourceKind, name: &str) -> Option<Grant> {
        find_grant(&self.exact, kind, name)
    }

    /// Returns the grant of the longest prefix rule that matches `name`.
    fn longest_prefix_grant(&self, kind: ResourceKind, name: &str) -> Option<Grant> {
        self.longest_prefix(kind, name).map(|(_, grant)| grant)
    }

    fn longest_prefix(&self, kind: ResourceKind, name: &str) -> Option<(&str, Grant)> {
        let mut longest = name.as_bytes();
        loop {
            let (of, found, grant) = self.prefixes.last_up_to(kind, longest)?;
            if *of != kind {
                return None;
            }
            if name.starts_with(&**found) {
                return Some((found, *grant));
            }
            // `found` is not a prefix of `name`, so search again with the prefix that the two share. For example, if
            // `name` is `app/x` and `found` is `app/db`, search for `app/`.
            //
            // This skips no match. A longer prefix of `name` would sort after `found`, so the search would already have
            // returned it.
            let common = name.bytes().zip(found.bytes()).take_while(|(one, other)| one == other).count();
            longest = &name.as_bytes()[..common];
        }
    }

    pub(super) fn rules(&self) -> impl Iterator<Item = Rule> {
        let rule = |is_prefix| {
            move |(kind, name, grant): &Entry| Rule { kind: *kind, name: name.to_string(), is_prefix, grant: *grant }
        };
        self.exact.iter().map(rule(false)).chain(self.prefixes.iter().map(rule(true)))
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.exact.iter().chain(self.prefixes.iter())
    }

    /// See [`RulePool::share`].
    pub(super) fn share_rules(&mut self, pool: &mut RulePool) -> usize {
        size_of::<Self>() + pool.share(&mut self.exact) + pool.share(&mut self.prefixes)
    }
}

fn find_grant(table: &RuleRuns, kind: ResourceKind, name: &str) -> Option<Grant> {
    let (of, known, grant) = table.last_up_to(kind, name.as_bytes())?;
    ((*of, &**known) == (kind, name)).then_some(*grant)
}

/// Returns the grant in the `intentions` field of a service rule. Without that field, the intentions are readable if
/// the service is readable.
fn intention_grant(table: &RuleRuns, name: &str) -> Option<Grant> {
    find_grant(table, ResourceKind::Intention, name)
        .or_else(|| Some(find_grant(table, ResourceKind::Service, name)?.stricter(Grant::Read)))
}

pub(super) fn grant_allows(grant: Grant, access: Access) -> bool {
    match grant {
        Grant::Deny => false,
        Grant::Read => access == Access::Read,
        Grant::List => access != Access::Write,
        Grant::Write => true,
    }
}
