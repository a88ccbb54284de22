//! Groups the problems of all sites by their cause.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use agent_compat::sort::CompactSort;
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::UnixMs;
use agent_monitor_rules::node_status::problem::{Problem, ProblemKind};
use serde::{Deserialize, Serialize};

use super::{Report, SiteOverview};

/// The type of a [`ProblemCause`]. New variants must be appended at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CauseKind {
    /// A service has a critical instance.
    Service,
    /// A node check is critical.
    Check,
    /// A node has failed.
    Node,
    /// A template fails.
    Template,
    /// A plugin fails.
    Plugin,
    /// A node cannot use a definition.
    Definition,
    /// The site has rejected a revision.
    Revision,
}

const CAUSE_KIND_NAMES: [(CauseKind, &str); 7] = [
    (CauseKind::Service, "service"),
    (CauseKind::Check, "check"),
    (CauseKind::Node, "node"),
    (CauseKind::Template, "template"),
    (CauseKind::Plugin, "plugin"),
    (CauseKind::Definition, "definition"),
    (CauseKind::Revision, "revision"),
];

/// The cause of a group of problems: a component, such as a service or a template, that can fail in the same way at
/// many sites. It is displayed as `KIND:NAME`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ProblemCause {
    /// The type.
    pub kind: CauseKind,
    /// The service name, check ID, template destination, plugin name, definition name or revision.
    pub name: String,
}

impl fmt::Display for ProblemCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", CAUSE_KIND_NAMES[self.kind as usize].1, self.name)
    }
}

impl ProblemCause {
    /// Parses `KIND:NAME`.
    pub fn parse(text: &str) -> Option<ProblemCause> {
        let (kind, name) = text.split_once(':')?;
        Some(ProblemCause { kind: CAUSE_KIND_NAMES.iter().find(|(_, known)| *known == kind)?.0, name: name.to_owned() })
    }

    /// The cause of a problem.
    pub fn of(problem: &Problem) -> ProblemCause {
        let (kind, name) = match problem.kind {
            ProblemKind::Check if !problem.service.is_empty() => (CauseKind::Service, problem.service.as_str()),
            ProblemKind::Check => (CauseKind::Check, problem.name.as_str()),
            ProblemKind::Node => (CauseKind::Node, ""),
            ProblemKind::Template => (CauseKind::Template, problem.name.as_str()),
            ProblemKind::Plugin => (CauseKind::Plugin, problem.name.as_str()),
            ProblemKind::Definition => (CauseKind::Definition, problem.name.as_str()),
        };
        ProblemCause { kind, name: name.to_owned() }
    }

    /// Returns the causes of all failures in `report`. This includes every service with critical instances, even if the
    /// report lists no problem for that service. A problem can be missing because the node has failed, or because the
    /// report was truncated.
    pub(super) fn all_in_report(report: &Report) -> BTreeSet<ProblemCause> {
        let services = report.services.iter().filter(|service| service.critical > 0);
        let services = services.map(|service| ProblemCause { kind: CauseKind::Service, name: service.name.clone() });
        let rejected = report.rejected.iter();
        let rejected =
            rejected.map(|rejected| ProblemCause { kind: CauseKind::Revision, name: rejected.revision.to_string() });
        report.problems.iter().map(ProblemCause::of).chain(services).chain(rejected).collect()
    }

    /// Describes the failure, such as `till is failing` for the service `till`.
    pub fn description(&self) -> String {
        let name = &self.name;
        match self.kind {
            CauseKind::Service => format!("{name} is failing"),
            CauseKind::Check => format!("check {name} is failing"),
            CauseKind::Node if name.is_empty() => "a node has failed".to_owned(),
            CauseKind::Node => format!("node {name} has failed"),
            CauseKind::Template => format!("template {name} is failing"),
            CauseKind::Plugin => format!("plugin {name} is failing"),
            CauseKind::Definition if name.is_empty() => "a node does not run its definitions".to_owned(),
            CauseKind::Definition => format!("definition {name} cannot be used"),
            CauseKind::Revision => format!("revision {name} is rejected"),
        }
    }

    /// The check output or error message of this cause in a report.
    pub fn detail<'a>(&self, report: &'a Report) -> Option<&'a str> {
        match self.kind {
            CauseKind::Revision => Some(&report.rejected.as_ref()?.error),
            _ => Some(&report.problems.iter().find(|problem| ProblemCause::of(problem) == *self)?.detail),
        }
    }
}

/// The sites at which one cause occurs.
#[derive(Debug)]
pub struct SitesWithSameCause<'a> {
    /// The cause.
    pub cause: &'a ProblemCause,
    /// The sites.
    pub sites: Vec<&'a SiteOverview>,
    /// The earliest time at which the cause appeared at any of the sites.
    pub since_ms: UnixMs,
    /// For each revision, the number of sites at which this cause appeared right after that revision was applied.
    revisions: BTreeMap<RevisionId, usize>,
}

impl SitesWithSameCause<'_> {
    /// Returns the revision that most likely triggered this failure, and the number of sites that point to it.
    ///
    /// A site points to a revision if the failure appeared there right after that revision was applied. The revision
    /// with the most such sites is returned.
    pub fn most_suspected_revision(&self) -> Option<(RevisionId, usize)> {
        let most = self.revisions.iter().max_by_key(|(_, count)| **count).map(|(revision, count)| (*revision, *count));
        most.filter(|_| self.cause.kind != CauseKind::Revision)
    }

    /// Summarizes the group in a sentence, such as `till is failing at 14 sites since revision 42`.
    pub fn text(&self) -> String {
        let count = self.sites.len();
        let since = match self.most_suspected_revision() {
            None => String::new(),
            Some((revision, sites)) if sites == count => format!(" since revision {revision}"),
            Some((revision, sites)) => format!(" ({sites} since revision {revision})"),
        };
        format!("{} at {count} site{}{since}", self.description(), if count == 1 { "" } else { "s" })
    }

    /// Describes the cause of this group.
    ///
    /// Sites report a reverted revision as rejected too, so the group for a rejected revision can include sites that
    /// have reverted it. The text says whether the sites have rejected the revision, reverted it, or some of each.
    fn description(&self) -> String {
        let ProblemCause { kind, name } = self.cause;
        let reports = self.sites.iter().filter_map(|site| site.last_report());
        let reverts = reports.filter_map(|report| report.details.reverted.as_ref());
        match reverts.filter(|it| *kind == CauseKind::Revision && it.revision.to_string() == *name).count() {
            0 => self.cause.description(),
            count if count == self.sites.len() => format!("revision {name} was reverted"),
            _ => format!("revision {name} was rejected or reverted"),
        }
    }
}

/// Groups the online sites by cause, with the most widespread cause first. Offline sites are skipped, because their
/// problems may have ended long ago.
pub fn group_by_cause<'a>(sites: impl IntoIterator<Item = &'a SiteOverview>) -> Vec<SitesWithSameCause<'a>> {
    let mut groups: BTreeMap<&ProblemCause, SitesWithSameCause<'_>> = BTreeMap::new();
    for site in sites.into_iter().filter(|site| site.connection.is_some()) {
        for onset in site.report.iter().flat_map(|stored| stored.onsets.iter()) {
            let cause = &onset.cause;
            let since_ms = onset.since_ms;
            let new = || SitesWithSameCause { cause, sites: Vec::new(), since_ms, revisions: BTreeMap::new() };
            let group = groups.entry(cause).or_insert_with(new);
            group.sites.push(site);
            group.since_ms = group.since_ms.min(since_ms);
            if let Some(revision) = onset.revision {
                *group.revisions.entry(revision).or_default() += 1;
            }
        }
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.compact_sort_by_key(|group| Reverse(group.sites.len()));
    groups
}
