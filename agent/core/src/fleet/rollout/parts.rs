//! Finds the parts of a revision that no member has tested. For example, a change to kiosk nodes is untested if the
//! members have only cash register nodes.
//!
//! If the next stage would deliver an untested part to several sites, the controller first adds a stage with one of
//! those sites. The controller considers only online sites, so a rollout never waits for nodes that no site has.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::selection::SiteFacts;
use crate::fleet::desired::Revision;
use crate::fleet::evidence::format_selector;
use crate::fleet::{Labels, selects};

/// The maximum number of stages that are added to one rollout. Each of them takes the rollout's wait time.
pub(super) const ADDED_STAGES_MAX: usize = 8;

/// The maximum number of distinct node selectors that are taken from the members' reports.
const NODE_SELECTORS_MAX: usize = 256;

/// A part of a revision that reaches only some of the affected sites.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Part {
    /// The changes to the assignments with this site selector.
    Sites(Labels),
    /// The changes that affect the nodes with this selector.
    Nodes(Labels),
}

impl Part {
    /// Whether a site is online and gets this part.
    pub(super) fn reaches(&self, name: &str, site: &SiteFacts) -> bool {
        site.report.as_ref().is_some_and(|report| match self {
            Part::Sites(selector) => selects(selector, name, &site.record.labels),
            Part::Nodes(selector) => report.details.node_labels.as_ref().is_some_and(|nodes| nodes.may_match(selector)),
        })
    }

    fn runs_at(&self, name: &str, site: &SiteFacts) -> bool {
        let is_idle = matches!(self, Part::Nodes(selector) if idle_selectors(site).contains(selector));
        self.reaches(name, site) && !is_idle
    }
}

impl fmt::Display for Part {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Part::Sites(selector) => write!(out, "1 site with {}", format_selector(selector)),
            Part::Nodes(selector) => write!(out, "1 site with {} nodes", format_selector(selector)),
        }
    }
}

fn idle_selectors(site: &SiteFacts) -> &[Labels] {
    site.report.as_ref().map_or(&[], |report| &report.details.idle_selectors)
}

/// Returns a part for each assignment that was added, changed or removed, unless it selects all sites.
pub(super) fn changed_assignments(from: &Revision, to: &Revision) -> BTreeSet<Part> {
    let (old, new) = (from.shared_assignments(), to.shared_assignments());
    let changed = old.iter().filter(|it| !new.contains(it)).chain(new.iter().filter(|it| !old.contains(it)));
    changed.filter(|it| !it.sites.is_empty()).map(|it| Part::Sites(it.sites.clone())).collect()
}

/// Returns the untested part that would reach the most sites of `next`. A part is untested if no site of `tested` runs
/// it. Parts that would reach fewer than two sites are ignored. The candidates are the parts in `assignments`, plus
/// each node selector for which one of the `members` has no running node.
pub(super) fn widest_untested_part<'a>(
    assignments: &BTreeSet<Part>,
    members: impl Iterator<Item = &'a SiteFacts>,
    tested: &[(&str, &SiteFacts)],
    next: &[(&str, &SiteFacts)],
) -> Option<Part> {
    let selectors: BTreeSet<&Labels> = members.flat_map(idle_selectors).collect();
    let nodes = selectors.into_iter().take(NODE_SELECTORS_MAX).cloned().map(Part::Nodes);
    let parts = assignments.iter().cloned().chain(nodes);
    let untested = parts.filter(|part| !tested.iter().any(|(name, site)| part.runs_at(name, site)));
    let with_reach = untested.map(|part| (next.iter().filter(|(name, site)| part.reaches(name, site)).count(), part));
    with_reach.filter(|(sites, _)| *sites > 1).max().map(|(_, part)| part)
}
