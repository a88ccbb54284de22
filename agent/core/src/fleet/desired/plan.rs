//! The difference between two revisions, in terms of the changes to each site's bundle.

use std::collections::{BTreeMap, BTreeSet};

use super::check::Sites;
use super::comparison::{ExpandedItems, expanded_items_by_key, is_same_at_site};
use super::placeholder::SiteValues;
use super::revision::ItemOverrides;
use super::{Assignment, ItemKind, Items, Revision, Tier};
use crate::fleet::blob::BlobRef;

type ItemKey = (ItemKind, String);

/// A change of one item. An item without old content is added, and an item without new content is removed.
/// Content with placeholders is identified by its stored form, so one change can cover many sites.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Change {
    /// The type of the item.
    pub kind: ItemKind,
    /// The name of the item.
    pub name: String,
    /// The content before the change.
    pub old: Option<BlobRef>,
    /// The content after the change.
    pub new: Option<BlobRef>,
}

impl Change {
    fn between(key: &ItemKey, old: Option<BlobRef>, new: Option<BlobRef>) -> Option<Change> {
        (old != new).then(|| Change { kind: key.0, name: key.1.clone(), old, new })
    }
}

/// The sites that a change affects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AffectedSites {
    /// The number of sites.
    pub count: usize,
    /// One of the sites, if there are any.
    pub example: String,
}

impl AffectedSites {
    fn add(&mut self, count: usize, example: &str) {
        self.count += count;
        if self.example.is_empty() {
            example.clone_into(&mut self.example);
        }
    }
}

/// The changes that result from replacing one revision with another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The changes. An item appears several times if its change differs between sites. If a change to an assignment
    /// affects no site, the change is still listed, with a site count of zero.
    pub changes: BTreeMap<Change, AffectedSites>,
    /// The number of sites whose bundle changes.
    pub sites: usize,
    /// Whether at least one site has items in the old revision, and no site has any items in the new revision.
    pub removes_everything: bool,
}

/// The data that distinguishes a site from the other sites of its group, for both the old and the new revision.
struct SiteEffects<'a> {
    site: SiteValues<'a>,
    /// The items that the site's own `site` block sets or removes.
    own: [ItemOverrides; 2],
    /// The revisions, each with the positions of the assignments that select the site.
    selections: [(&'a Revision, Vec<usize>); 2],
}

impl Plan {
    /// Compares the bundles of all sites. Sites are compared as a group if they match the same shared assignments.
    pub fn new(old: &Revision, new: &Revision, sites: &Sites) -> Plan {
        let mut groups: BTreeMap<[Vec<usize>; 2], Vec<SiteEffects>> = BTreeMap::new();
        for (name, labels) in sites {
            let own = |revision: &Revision| find_assignment(revision, Tier::Site, name).map(Assignment::item_overrides);
            let selections = [old, new].map(|revision| revision.matching_shared_assignment_positions(name, labels));
            groups.entry(selections).or_default().push(SiteEffects {
                site: SiteValues { name, labels },
                own: [old, new].map(|one| own(one).unwrap_or_default()),
                selections: [old, new].map(|one| (one, one.matching_assignment_positions(name, labels))),
            });
        }
        let (mut plan, mut has_items) = (Plan::default(), [false; 2]);
        for ([before, after], members) in &groups {
            let shared = [old.merge(before), new.merge(after)];
            for (side, has_items) in has_items.iter_mut().enumerate() {
                *has_items |= !shared[side].is_empty() || members.iter().any(|member| !member.own[side].is_empty());
            }
            plan.add_group(&shared, members);
        }
        plan.removes_everything = has_items == [true, false];
        plan.add_changes_affecting_no_site(old, new);
        plan
    }

    fn add_group(&mut self, shared: &[Items; 2], members: &[SiteEffects]) {
        let shared_change = |key| Change::between(key, shared[0].get(key).copied(), shared[1].get(key).copied());
        let keys = shared.iter().flat_map(Items::keys);
        let common: BTreeMap<&ItemKey, Change> = keys.filter_map(|key| Some((key, shared_change(key)?))).collect();
        let mut overridden: BTreeMap<&ItemKey, BTreeSet<&str>> = BTreeMap::new();
        for SiteEffects { site, own, selections } in members {
            let expanded =
                selections.each_ref().map(|(revision, selection)| expanded_items_by_key(revision, selection));
            let keys = own.iter().flat_map(ItemOverrides::keys).chain(expanded.iter().flat_map(ExpandedItems::keys));
            let (mut inherited, mut is_changed) = (common.len(), false);
            for key in keys.collect::<BTreeSet<_>>() {
                let content = |side: usize| own[side].get(key).copied().unwrap_or(shared[side].get(key).copied());
                if !is_same_at_site([0, 1].map(|side| (content(side), expanded[side].get(key).copied())), *site) {
                    let change = Change { kind: key.0, name: key.1.clone(), old: content(0), new: content(1) };
                    self.changes.entry(change).or_default().add(1, site.name);
                    is_changed = true;
                }
                if let Some((&key, _)) = common.get_key_value(key) {
                    inherited -= 1;
                    overridden.entry(key).or_default().insert(site.name);
                }
            }
            self.sites += usize::from(is_changed || inherited > 0);
        }
        for (key, change) in common {
            let exempt = overridden.remove(key).unwrap_or_default();
            if let Some(site) = members.iter().map(|member| member.site.name).find(|site| !exempt.contains(site)) {
                self.changes.entry(change).or_default().add(members.len() - exempt.len(), site);
            }
        }
    }

    /// Adds the changes that affect no current site. They are listed because they may affect future sites.
    fn add_changes_affecting_no_site(&mut self, old: &Revision, new: &Revision) {
        let content = |change: &Change| [(true, change.new), (false, change.old)].map(|side| (item_key(change), side));
        let reached: BTreeSet<_> = self.changes.keys().flat_map(content).collect();
        for pair in changed_assignments(old, new) {
            let [before, after] = pair.map(|assignment| assignment.map(Assignment::item_overrides).unwrap_or_default());
            for item in before.keys().chain(after.keys()) {
                let [old, new] = [&before, &after].map(|effects| effects.get(item).copied().flatten());
                let is_reached = reached.contains(&(item.clone(), (new.is_some(), new.or(old))));
                if let Some(change) = Change::between(item, old, new).filter(|_| !is_reached) {
                    self.changes.entry(change).or_default();
                }
            }
        }
    }
}

fn item_key(change: &Change) -> ItemKey {
    (change.kind, change.name.clone())
}

fn find_assignment<'a>(revision: &'a Revision, tier: Tier, name: &str) -> Option<&'a Assignment> {
    revision.position(tier, name).map(|position| &revision.assignments[position])
}

/// The old and new versions of the assignments that differ.
pub fn changed_assignments<'a>(old: &'a Revision, new: &'a Revision) -> Vec<[Option<&'a Assignment>; 2]> {
    let mut pairs: BTreeMap<_, [Option<&Assignment>; 2]> = BTreeMap::new();
    for (side, revision) in [old, new].into_iter().enumerate() {
        for assignment in &revision.assignments {
            pairs.entry((assignment.tier == Tier::Site, &assignment.name)).or_default()[side] = Some(assignment);
        }
    }
    pairs.into_values().filter(|[before, after]| before != after).collect()
}
