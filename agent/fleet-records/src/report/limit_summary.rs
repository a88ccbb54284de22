//! A summary of a site's restrictions on what a revision may contain. The site sends it to its hub, so that
//! `fleet plan` can predict whether the site will reject a new revision.
//!
//! Each field of the summary is either complete or absent, and an absent field permits everything. Omitting a field can
//! therefore make the plan miss a rejection, but cannot cause a false alarm.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use agent_core::acl::rules::{Grant, ResourceKind, Rule};
use agent_core::acl::{Access, DefaultPolicy, Permissions, Resource};
use agent_core::digest::Digest;
use agent_core::signature::PublicKey;
use agent_core::trailer::{self, is_default};
use serde::{Deserialize, Serialize};

/// The maximum size of an encoded `ReportedLimits`.
const SUMMARY_BYTES_MAX: usize = 1280;

/// A site's restrictions on what a revision may contain. The default permits everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReportedLimits {
    /// The directories in which the hub's templates may write files (`fleet.template_directories`). `None` if not
    /// reported.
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
    /// The rules of `wan.hub_policy`, which limit what the hub may change at the site. Lists only the kinds of rule
    /// that a revision can need: `acl`, `key`, `node`, `query` and `service`.
    #[serde(skip_serializing_if = "is_default")]
    pub hub_policy: Option<Vec<Rule>>,
    /// `plugin_trust`.
    #[serde(skip_serializing_if = "is_default")]
    pub plugin_trust: Vec<PublicKey>,
    /// The site's `limits.kv_max_value_size`. Every revision already has a fixed limit on the size of a KV value. This
    /// field is set only if the site's limit is lower.
    #[serde(skip_serializing_if = "is_default")]
    pub value_bytes_max: Option<u64>,
}

impl ReportedLimits {
    /// What a node without a `fleet` block reports.
    pub fn of_empty_fleet_block() -> ReportedLimits {
        ReportedLimits {
            directories: Some(Vec::new()),
            commands: Some(Vec::new()),
            methods: Some(Vec::new()),
            proxies: Some(false),
            grants: Some("{}".to_owned()),
            ..ReportedLimits::default()
        }
    }

    /// Removes the fields that the hub may not see. Then removes the largest fields until the summary fits its size
    /// limit. `node` is the sending node.
    ///
    /// The summary reveals the node's configuration. So if `wan.hub_policy` does not give the hub `agent:read` on
    /// `node`, every field except `hub_policy` is removed. That policy's `deny` rules are removed too, because they
    /// would reveal the denied names. The reported policy is then more permissive than the real one.
    #[must_use]
    pub fn redact_for_hub(mut self, node: &str) -> ReportedLimits {
        if let Some(mut rules) = self.hub_policy.take() {
            if !Permissions::new(rules.iter().cloned(), DefaultPolicy::Deny).allows(Access::Read, Resource::Agent(node))
            {
                self = ReportedLimits::default();
                rules.retain(|rule| rule.grant != Grant::Deny);
            }
            rules.retain(|rule| {
                matches!(
                    rule.kind,
                    ResourceKind::Acl
                        | ResourceKind::Key
                        | ResourceKind::Node
                        | ResourceKind::Query
                        | ResourceKind::Service
                )
            });
            self.hub_policy = Some(rules);
        }
        while self.encoded_bytes() > SUMMARY_BYTES_MAX {
            self = self.without_largest_field();
        }
        self
    }

    fn encoded_bytes(&self) -> usize {
        trailer::encode(self).len()
    }

    fn without_largest_field(&self) -> ReportedLimits {
        let candidates = [
            ReportedLimits { directories: None, ..self.clone() },
            ReportedLimits { commands: None, ..self.clone() },
            ReportedLimits { methods: None, ..self.clone() },
            ReportedLimits { grants: None, ..self.clone() },
            ReportedLimits { hub_policy: None, ..self.clone() },
            ReportedLimits { plugin_trust: Vec::new(), ..self.clone() },
        ];
        candidates.into_iter().min_by_key(ReportedLimits::encoded_bytes).unwrap_or_default()
    }

    fn digest(&self) -> Digest {
        Digest::of(&trailer::encode(self))
    }
}

/// Deduplicates the `ReportedLimits` values in a hub server's memory. Most sites have the same limits, and share one
/// copy.
#[derive(Debug, Default)]
pub struct ReportedLimitsCache(BTreeMap<Digest, Weak<ReportedLimits>>);

impl ReportedLimitsCache {
    /// Replaces the `ReportedLimits` in `report` with an equal copy from this cache. If the cache has no such copy,
    /// adds the report's own copy to the cache.
    pub fn deduplicate_limits(&mut self, report: &mut Arc<super::Report>) {
        let Some(summary) = &report.details.limits else { return };
        let known = self.0.entry(summary.digest()).or_default();
        match known.upgrade() {
            None => *known = Arc::downgrade(summary),
            Some(shared) if Arc::ptr_eq(&shared, summary) => {}
            Some(shared) => Arc::make_mut(report).details.limits = Some(shared),
        }
    }

    /// Removes each `ReportedLimits` that no report uses.
    pub fn evict_unused(&mut self) {
        self.0.retain(|_, summary| summary.strong_count() > 0);
    }
}

/// Sites that have reported the same limits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SitesWithSameLimits {
    /// The limits that all these sites have reported.
    pub limits: Arc<ReportedLimits>,
    /// The names of the sites.
    pub sites: Vec<String>,
}

impl SitesWithSameLimits {
    /// Groups the sites by the limits in their last reports. Omits sites that have reported no limits.
    pub fn group_sites(sites: &[super::SiteOverview]) -> Vec<SitesWithSameLimits> {
        let mut groups = BTreeMap::new();
        for site in sites {
            let Some(limits) = site.last_report().and_then(|report| report.details.limits.as_ref()) else { continue };
            let new = || SitesWithSameLimits { limits: Arc::clone(limits), sites: Vec::new() };
            groups.entry(limits.digest()).or_insert_with(new).sites.push(site.name.clone());
        }
        groups.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use agent_core::acl::rules::{RuleSyntax, parse};

    use super::*;
    use crate::report::{Report, SiteReportDetails};

    fn summary(commands: usize, hub_policy: Option<&str>) -> ReportedLimits {
        ReportedLimits {
            directories: Some(vec!["/etc/till".to_owned()]),
            commands: Some((0..commands).map(|number| format!("command-{number}")).collect()),
            hub_policy: hub_policy.map(|text| parse(text, RuleSyntax::Current).unwrap()),
            ..ReportedLimits::default()
        }
    }

    fn report_with(limits: ReportedLimits) -> Report {
        Report {
            details: SiteReportDetails { limits: Some(Arc::new(limits)), ..SiteReportDetails::default() },
            ..Report::default()
        }
    }

    #[test]
    fn a_limit_summary_omits_the_whole_command_list_if_the_list_is_too_large() {
        assert_eq!(summary(5, None).redact_for_hub("box"), summary(5, None));
        assert_eq!(summary(500, None).redact_for_hub("box"), ReportedLimits { commands: None, ..summary(0, None) });
    }

    #[test]
    fn a_site_hides_its_settings_from_a_hub_that_lacks_agent_read_permission() {
        let grants = r#"key_prefix "" { policy = "write" }"#;
        let policy = format!(r#"{grants} key_prefix "merger/" {{ policy = "deny" }}"#);
        let expected = ReportedLimits { hub_policy: summary(0, Some(grants)).hub_policy, ..ReportedLimits::default() };
        assert_eq!(summary(1, Some(&policy)).redact_for_hub("box"), expected);
        let with_agent = format!(r#"{policy} agent "box" {{ policy = "read" }}"#);
        assert_eq!(summary(1, Some(&with_agent)).redact_for_hub("box"), summary(1, Some(&policy)));
    }

    #[test]
    fn reports_with_equal_limit_summaries_share_one_allocation() {
        let mut pool = ReportedLimitsCache::default();
        let mut reports = [1, 1, 2].map(|commands| Arc::new(report_with(summary(commands, None))));
        reports.iter_mut().for_each(|report| pool.deduplicate_limits(report));
        let users = reports.each_ref().map(|report| report.details.limits.as_ref().map(Arc::strong_count));
        assert_eq!(users, [Some(2), Some(2), Some(1)]);
        drop(reports);
        pool.evict_unused();
        assert!(pool.0.is_empty());
    }
}
