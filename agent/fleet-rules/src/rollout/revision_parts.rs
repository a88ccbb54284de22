//! Finds the changes in a revision that no site of the rollout has tested yet.
//!
//! One revision can change different things for different sites and nodes. The changes that share a site selector or a
//! node selector are called a *part*. For example, the part for kiosk nodes is untested if the sites updated so far
//! have only cash registers.
//!
//! If the next stage would deliver an untested part to several sites, the controller first adds a stage with just one
//! of them. It considers only sites that are online and match the part's selector. So if no site has a kiosk, no stage
//! is added, and the rollout does not wait for one.

use std::collections::BTreeSet;

use agent_core::labels::{Labels, datacenter_labels, matches_selector};
use agent_fleet_records::desired::Revision;
use agent_fleet_records::rollout::RevisionPart;

use super::selection::SiteFacts;

/// The maximum number of stages that the controller adds to one rollout. Each added stage prolongs the rollout by its
/// wait time.
pub(super) const EXTRA_TEST_STAGES_MAX: usize = 8;

/// The maximum number of distinct node selectors that `most_widespread_untested_change` checks. A limit is needed
/// because the sites supply these selectors in their reports, and each one is compared with many sites.
const NODE_SELECTORS_MAX: usize = 256;

/// Whether `site` is online and would receive `part` of the revision.
pub(super) fn applies_to_site(part: &RevisionPart, name: &str, site: &SiteFacts) -> bool {
    site.report.as_ref().is_some_and(|report| match part {
        RevisionPart::Sites(selector) => matches_selector(selector, name, &site.record.labels),
        RevisionPart::Nodes(selector) => {
            report.details.node_labels.as_ref().is_some_and(|nodes| nodes.may_match(selector))
        }
    })
}

fn is_running_at_site(part: &RevisionPart, name: &str, site: &SiteFacts) -> bool {
    let is_idle = matches!(part, RevisionPart::Nodes(selector) if unmatched_node_selectors(site).contains(selector));
    applies_to_site(part, name, site) && !is_idle
}

fn unmatched_node_selectors(site: &SiteFacts) -> &[Labels] {
    site.report.as_ref().map_or(&[], |report| &report.details.idle_selectors)
}

/// Returns a `RevisionPart::Sites` for each assignment that was added, changed or removed, except for assignments that
/// select all sites.
pub(super) fn revision_parts_for_site_groups(from: &Revision, to: &Revision) -> BTreeSet<RevisionPart> {
    let old = from.shared_assignments();
    let new = to.shared_assignments();
    let changed = old.iter().filter(|it| !new.contains(it)).chain(new.iter().filter(|it| !old.contains(it)));
    let selectors = changed.flat_map(|it| {
        let datacenters = (!it.datacenters.is_empty())
            .then(|| it.datacenters.clone().into_iter().chain(datacenter_labels()).collect());
        [it.sites.clone()].into_iter().chain(datacenters)
    });
    selectors.filter(|selector| !selector.is_empty()).map(RevisionPart::Sites).collect()
}

/// Finds the untested change that the next stage would deliver to the most sites. Changes that would reach fewer than
/// two sites are ignored.
///
/// Each change is a `RevisionPart`, which stands for a group of sites or a group of nodes. The arguments are:
///
/// - `assignments`: the changes for groups of sites, such as `region=north`.
/// - `members`: the sites in the rollout. Their reports reveal the changes for groups of nodes, such as `role=kiosk`,
///   by listing the node selectors that matched no running node.
/// - `tested`: the sites that have tried the revision. A change counts as tested if one of them runs it.
/// - `next`: the sites that the next stage could add.
pub(super) fn most_widespread_untested_change<'a>(
    assignments: &BTreeSet<RevisionPart>,
    members: impl Iterator<Item = &'a SiteFacts>,
    tested: &[(&str, &SiteFacts)],
    next: &[(&str, &SiteFacts)],
) -> Option<RevisionPart> {
    let selectors: BTreeSet<&Labels> = members.flat_map(unmatched_node_selectors).collect();
    let nodes = selectors.into_iter().take(NODE_SELECTORS_MAX).cloned().map(RevisionPart::Nodes);
    let parts = assignments.iter().cloned().chain(nodes);
    let untested = parts.filter(|part| !tested.iter().any(|(name, site)| is_running_at_site(part, name, site)));
    let with_reach =
        untested.map(|part| (next.iter().filter(|(name, site)| applies_to_site(&part, name, site)).count(), part));
    with_reach.filter(|(sites, _)| *sites > 1).max().map(|(_, part)| part)
}
