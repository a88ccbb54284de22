//! What a site tells its hub about the limits that it applies to a revision, so that a plan can predict a rejection.
//!
//! Each part of the summary is either complete or absent, and an absent part permits everything. A plan therefore never
//! predicts a false rejection because a part was omitted.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use serde::{Deserialize, Serialize};

use crate::acl::rules::{Grant, Kind, Rule};
use crate::acl::{Access, Default as DefaultPolicy, Permissions, Resource};
use crate::digest::Digest;
use crate::fleet::trailer::{self, is_default};
use crate::plugin::signature::PublicKey;

/// The maximum size of an encoded summary.
const SUMMARY_BYTES_MAX: usize = 1280;

/// The limits of a site. The default permits everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LimitSummary {
    /// `fleet.template_directories`.
    #[serde(skip_serializing_if = "is_default")]
    pub directories: Option<Vec<String>>,
    /// The names in `fleet.commands`.
    #[serde(skip_serializing_if = "is_default")]
    pub commands: Option<Vec<String>>,
    /// `fleet.http_methods`.
    #[serde(skip_serializing_if = "is_default")]
    pub methods: Option<Vec<String>>,
    /// `fleet.allow_proxies`.
    #[serde(skip_serializing_if = "is_default")]
    pub proxies: Option<bool>,
    /// `fleet.plugin_allow` in JSON, without its URLs, which may contain secrets.
    #[serde(skip_serializing_if = "is_default")]
    pub grants: Option<String>,
    /// Whether `fleet.plugin_allow` has URLs.
    #[serde(skip_serializing_if = "is_default")]
    pub grants_urls: bool,
    /// The rules of `wan.hub_policy` that concern revisions.
    #[serde(skip_serializing_if = "is_default")]
    pub hub_policy: Option<Vec<Rule>>,
    /// `plugin_trust`.
    #[serde(skip_serializing_if = "is_default")]
    pub plugin_trust: Vec<PublicKey>,
    /// `limits.kv_max_value_size`, if it is lower than the limit for a key in a revision.
    #[serde(skip_serializing_if = "is_default")]
    pub value_bytes_max: Option<u64>,
}

impl LimitSummary {
    /// Returns the parts that the node `node` may send to its hub, within the size limit.
    ///
    /// If the hub lacks permission to read the node's configuration, the summary contains only the permissions that
    /// `wan.hub_policy` grants to the hub. In that case, the policy's `deny` rules are also omitted, because they would
    /// reveal the denied names. The reported policy is then more permissive than the real policy.
    #[must_use]
    pub fn for_hub(mut self, node: &str) -> LimitSummary {
        if let Some(mut rules) = self.hub_policy.take() {
            if !Permissions::new(rules.iter().cloned(), DefaultPolicy::Deny).allows(Access::Read, Resource::Agent(node))
            {
                self = LimitSummary::default();
                rules.retain(|rule| rule.grant != Grant::Deny);
            }
            rules.retain(|rule| matches!(rule.kind, Kind::Acl | Kind::Key | Kind::Node | Kind::Service));
            self.hub_policy = Some(rules);
        }
        while self.encoded_bytes() > SUMMARY_BYTES_MAX {
            self = self.without_largest_part();
        }
        self
    }

    fn encoded_bytes(&self) -> usize {
        trailer::encode(self).len()
    }

    fn without_largest_part(&self) -> LimitSummary {
        let candidates = [
            LimitSummary { directories: None, ..self.clone() },
            LimitSummary { commands: None, ..self.clone() },
            LimitSummary { methods: None, ..self.clone() },
            LimitSummary { grants: None, ..self.clone() },
            LimitSummary { hub_policy: None, ..self.clone() },
            LimitSummary { plugin_trust: Vec::new(), ..self.clone() },
        ];
        candidates.into_iter().min_by_key(LimitSummary::encoded_bytes).unwrap_or_default()
    }

    fn digest(&self) -> Digest {
        Digest::of(&trailer::encode(self))
    }
}

/// The distinct summaries that a hub server holds. Most sites have the same limits, and share one copy.
#[derive(Debug, Default)]
pub struct SummaryPool(BTreeMap<Digest, Weak<LimitSummary>>);

impl SummaryPool {
    /// Replaces the summary of a report with the shared copy.
    pub fn share(&mut self, report: &mut Arc<super::Report>) {
        let Some(summary) = &report.details.limits else { return };
        let known = self.0.entry(summary.digest()).or_default();
        match known.upgrade() {
            None => *known = Arc::downgrade(summary),
            Some(shared) if Arc::ptr_eq(&shared, summary) => {}
            Some(shared) => Arc::make_mut(report).details.limits = Some(shared),
        }
    }

    /// Forgets the summaries that no report uses.
    pub fn evict_unused(&mut self) {
        self.0.retain(|_, summary| summary.strong_count() > 0);
    }
}

/// Sites that have reported the same limits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LimitGroup {
    /// The limits.
    pub limits: Arc<LimitSummary>,
    /// The names of the sites.
    pub sites: Vec<String>,
}

impl LimitGroup {
    /// Groups the sites by the limits in their last reports. Omits sites that have reported no limits.
    pub fn of_sites(sites: &[super::SiteState]) -> Vec<LimitGroup> {
        let mut groups = BTreeMap::new();
        for site in sites {
            let Some(limits) = site.last_report().and_then(|report| report.details.limits.as_ref()) else { continue };
            let new = || LimitGroup { limits: Arc::clone(limits), sites: Vec::new() };
            groups.entry(limits.digest()).or_insert_with(new).sites.push(site.name.clone());
        }
        groups.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::rules::{RuleSyntax, parse};
    use crate::fleet::report::{Delta, Details, Report, ReportUpdate};

    fn summary(commands: usize, hub_policy: Option<&str>) -> LimitSummary {
        LimitSummary {
            directories: Some(vec!["/etc/till".to_owned()]),
            commands: Some((0..commands).map(|number| format!("command-{number}")).collect()),
            hub_policy: hub_policy.map(|text| parse(text, RuleSyntax::Current).unwrap()),
            ..LimitSummary::default()
        }
    }

    fn report_with(limits: LimitSummary) -> Report {
        Report { details: Details { limits: Some(Arc::new(limits)), ..Details::default() }, ..Report::default() }
    }

    #[test]
    fn a_command_list_is_omitted_entirely_if_it_is_too_large_for_the_summary() {
        assert_eq!(summary(5, None).for_hub("box"), summary(5, None));
        assert_eq!(summary(500, None).for_hub("box"), LimitSummary { commands: None, ..summary(0, None) });
    }

    #[test]
    fn a_hub_needs_agent_read_permission_to_see_more_than_its_own_grants_in_the_summary() {
        let grants = r#"key_prefix "" { policy = "write" }"#;
        let policy = format!(r#"{grants} key_prefix "merger/" {{ policy = "deny" }}"#);
        let expected = LimitSummary { hub_policy: summary(0, Some(grants)).hub_policy, ..LimitSummary::default() };
        assert_eq!(summary(1, Some(&policy)).for_hub("box"), expected);
        let with_agent = format!(r#"{policy} agent "box" {{ policy = "read" }}"#);
        assert_eq!(summary(1, Some(&with_agent)).for_hub("box"), summary(1, Some(&policy)));
    }

    #[test]
    fn equal_summaries_share_their_memory() {
        let mut pool = SummaryPool::default();
        let mut reports = [1, 1, 2].map(|commands| Arc::new(report_with(summary(commands, None))));
        reports.iter_mut().for_each(|report| pool.share(report));
        let users = reports.each_ref().map(|report| report.details.limits.as_ref().map(Arc::strong_count));
        assert_eq!(users, [Some(2), Some(2), Some(1)]);
        drop(reports);
        pool.evict_unused();
        assert!(pool.0.is_empty());
    }

    #[test]
    fn a_report_update_omits_unchanged_limits_even_if_other_details_changed() {
        let old = report_with(summary(1, None));
        let new = Report { details: Details { can_revert: true, ..old.details.clone() }, ..old.clone() };
        let update = ReportUpdate { request: 0, delta: Delta::between(&old, &new) };
        assert!(!String::from_utf8(update.trailer()).unwrap().contains("command"));
        assert_eq!(update.delta.apply(&old), Ok(new));
    }
}
