//! The alert sources whose alerts are only warnings: `site-warnings`, `site-findings` and `missing-nodes`.
//!
//! Each finding at each site has an alert. Beyond `INDIVIDUAL_ALERTS_MAX` findings with one cause, the others share an
//! alert, so that a common warning does not hide a rare one.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use agent_compat::sort::CompactSort;
use agent_core::digest::Digest;
use agent_monitor_rules::alert::tracker::AlertCondition;
use agent_monitor_rules::node_status::problem::{Problem, ProblemKind};
use agent_node_rules::plugin::notification::{AffectedCheck, Severity};

use super::group_alerts::{SITES_LISTED_MAX, describe_sites, format_name_list};
use super::{AlertObservation, AlertScan, INDIVIDUAL_ALERTS_MAX, NO_LONGER_MONITORED_REMARK, critical_check};
use crate::report::{Health, Report, SiteOverview};

/// The most alerts of one source, besides the shared ones.
const ALERTS_MAX: usize = 200;

pub(super) struct WarningSource {
    name: &'static str,
    /// An alert's key continues with `SITE/ID`.
    site_prefix: &'static str,
    group_prefix: &'static str,
    find: fn(&SiteOverview) -> Vec<Finding>,
    /// Whether the finding with this ID may still exist although the report does not list it.
    may_hide: fn(&Report, &str) -> bool,
}

struct Finding {
    id: String,
    cause: String,
    text: String,
    node: Option<String>,
    check: AffectedCheck,
}

pub(super) const CHECKS: WarningSource = WarningSource {
    name: "site-warnings",
    site_prefix: "site-warning/",
    group_prefix: "site-warnings/",
    find: |site| site.last_report().map(check_findings).unwrap_or_default(),
    // A check that has turned critical, or whose node has failed, has not recovered.
    may_hide: |report, id| {
        let covers = |problem: &Problem| match problem.kind {
            ProblemKind::Node => id.starts_with(&short_digest(&problem.node)),
            _ => id == check_id(problem),
        };
        let details = &report.details;
        !details.warnings.is_empty() && details.warning_count as usize > details.warnings.len()
            || report.problems.iter().any(covers)
    },
};

pub(super) const FINDINGS: WarningSource = WarningSource {
    name: "site-findings",
    site_prefix: "site-finding/",
    group_prefix: "site-findings/",
    find: |site| site.last_report().map(agent_findings).unwrap_or_default(),
    may_hide: |report, _| report.details.finding_count as usize > report.details.findings.len(),
};

pub(super) const MISSING_NODES: WarningSource = WarningSource {
    name: "missing-nodes",
    site_prefix: "missing-node/",
    group_prefix: "missing-nodes/",
    find: |site| {
        site.last_report().filter(|_| site.lacks_node_group()).map(missing_nodes_finding).into_iter().collect()
    },
    may_hide: |_, _| false,
};

fn short_digest(text: &str) -> String {
    Digest::of(text.as_bytes()).hex()[..12].to_owned()
}

fn check_id(problem: &Problem) -> String {
    short_digest(&problem.node) + short_digest(&problem.name).as_str()
}

fn warning_check(id: &str, service: &str, output: String) -> AffectedCheck {
    AffectedCheck { status: "warning".to_owned(), ..critical_check(id, service, output) }
}

fn check_finding(warning @ Problem { node, service, name, detail, .. }: &Problem) -> Finding {
    Finding {
        id: check_id(warning),
        cause: format!("check:{name}"),
        text: format!("check {name} has a warning"),
        node: Some(node.clone()),
        check: warning_check(&format!("check {name} on {node}"), service, detail.clone()),
    }
}

fn check_findings(report: &Report) -> Vec<Finding> {
    let details = &report.details;
    // A stored report of version 0.8 only counts the warnings of each service.
    let has_unlisted = details.warning_count as usize > details.warnings.len()
        || details.warnings.is_empty() && report.services.iter().any(|service| service.warning > 0);
    let unlisted = has_unlisted.then(|| Finding {
        id: "unlisted".to_owned(),
        cause: "unlisted".to_owned(),
        text: "checks that the report does not list have warnings".to_owned(),
        node: None,
        check: warning_check("unlisted checks", "", "see /v1/health/state/warning at the site".to_owned()),
    });
    details.warnings.iter().map(check_finding).chain(unlisted).collect()
}

/// The findings of one check at one node share an alert.
fn agent_findings(report: &Report) -> Vec<Finding> {
    let mut by_id = BTreeMap::new();
    for problem @ Problem { node, name, detail, .. } in &report.details.findings {
        by_id.entry(check_id(problem)).or_insert_with_key(|id| Finding {
            id: id.clone(),
            cause: format!("finding:{name}"),
            text: format!("doctor check {name} has a finding"),
            node: Some(node.clone()),
            check: warning_check(&format!("{name} on {node}"), "", detail.clone()),
        });
    }
    by_id.into_values().collect()
}

fn missing_nodes_finding(report: &Report) -> Finding {
    let check = warning_check("missing nodes", "", report.details.departed_nodes.join(", "));
    Finding {
        id: "nodes".to_owned(),
        cause: "nodes".to_owned(),
        text: "nodes are missing".to_owned(),
        node: None,
        check,
    }
}

impl WarningSource {
    pub(super) fn observe(&self, pass: &mut AlertScan<'_>, sites: &[SiteOverview]) {
        let keyed = |site, finding: Finding| (format!("{}{site}/{}", self.site_prefix, finding.id), site, finding);
        let live = sites.iter().filter(|site| site.live_health() != Health::Unknown);
        let mut findings: Vec<_> =
            live.flat_map(|site| (self.find)(site).into_iter().map(|it| keyed(site.name.as_str(), it))).collect();
        // A new finding must not displace an open alert.
        findings.compact_sort_by_cached_key(|(key, ..)| !pass.queue.has_alert(key));
        let mut counts = BTreeMap::<&str, usize>::new();
        let mut total = 0;
        let mut groups = BTreeMap::<(&str, &str), BTreeSet<&str>>::new();
        for (key, site, finding) in &findings {
            let count = counts.entry(&finding.cause).or_default();
            if pass.queue.has_alert(key) || *count < INDIVIDUAL_ALERTS_MAX && total < ALERTS_MAX {
                (*count, total) = (*count + 1, total + 1);
                let place = finding.node.as_ref().map(|node| format!(" on node {node}")).unwrap_or_default();
                let mut alert = self.warning(
                    pass,
                    format!("site {site}: {}{place}", finding.text),
                    &finding.cause,
                    finding.check.clone(),
                );
                alert.labels.insert("site".to_owned(), (*site).to_owned());
                alert.labels.extend(finding.node.clone().map(|node| ("node".to_owned(), node)));
                pass.found.insert(key.clone(), alert);
            } else if *count < INDIVIDUAL_ALERTS_MAX {
                groups.entry(("other", "other checks have warnings")).or_default().insert(site);
            } else {
                groups.entry((&finding.cause, &finding.text)).or_default().insert(site);
            }
        }
        for ((cause, text), names) in groups {
            let names = Vec::from_iter(names);
            let check = warning_check(self.name, "", format_name_list(&names, SITES_LISTED_MAX));
            let alert =
                self.warning(pass, format!("{}: {text}", describe_sites(names.len(), "also affected")), cause, check);
            pass.record_failing_site_group(
                &format!("{}{}", self.group_prefix, short_digest(cause)),
                names.len(),
                alert,
            );
        }
        pass.resolve_stale_group_alerts(self.group_prefix, None);
        self.resolve_ended_alerts(pass, sites);
    }

    fn warning(&self, pass: &AlertScan<'_>, subject: String, cause: &str, check: AffectedCheck) -> AlertObservation {
        let alert = pass.failure_observation(self.name, subject, &[("cause", cause)]);
        AlertObservation { condition: AlertCondition::Failing(Severity::Warning), checks: vec![check], ..alert }
    }

    fn resolve_ended_alerts(&self, pass: &mut AlertScan<'_>, sites: &[SiteOverview]) {
        let by_name = LazyCell::new(|| sites.iter().map(|site| (site.name.as_str(), site)).collect::<BTreeMap<_, _>>());
        for key in pass.keys_of_open_alerts(self.site_prefix) {
            let (name, id) = key[self.site_prefix.len()..].split_once('/').unwrap_or_default();
            match by_name.get(name).map(|site| site.last_report().filter(|_| site.live_health() != Health::Unknown)) {
                None => pass.resolve_alert(key, Some(NO_LONGER_MONITORED_REMARK)),
                Some(Some(report)) if !(self.may_hide)(report, id) => pass.resolve_alert(key, None),
                Some(_) => pass.leave_alert_unchanged(key),
            }
        }
    }
}
