//! The difference between two revisions, in terms of the changes to each site's bundle.

use std::collections::{BTreeMap, BTreeSet};

use agent_core::labels::Labels;
use agent_core::state::blob::BlobRef;

use super::check::LabelsBySite;
use super::comparison::{ExpandedItems, expanded_items_by_key, has_same_expanded_content};
use super::placeholder::PlaceholderValues;
use super::plugin_scope::declared_plugin;
use super::revision::ItemOverrides;
use super::{Assignment, AssignmentTier, ItemKind, Items, Revision};

type ItemKey = (ItemKind, String);

/// A change of one item. An item without old content is added, and an item without new content is removed. `old` and
/// `new` refer to the content before placeholders are expanded, so one change can cover many sites.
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
    /// Each changed item, with the sites that it affects. An item appears several times if its old or new content
    /// differs between sites. An item that changed in an assignment but affects no site is still listed, with a site
    /// count of zero.
    pub changes: BTreeMap<Change, AffectedSites>,
    /// The number of sites whose bundle changes.
    pub sites: usize,
    /// Whether at least one site has items in the old revision, and no site has any items in the new revision.
    pub removes_everything: bool,
}

/// The site-specific inputs for comparing one site's old and new bundle. In each array, index 0 is the old revision and
/// index 1 is the new one.
struct SiteComparisonInputs<'a> {
    site: PlaceholderValues<'a>,
    /// The items that the `site` block with this site's name sets or removes, in the old and in the new revision.
    own: [ItemOverrides; 2],
    /// Each revision, together with the indexes of the assignments in it that apply to this site.
    selections: [(&'a Revision, Vec<usize>); 2],
}

impl Plan {
    /// Compares each site's bundle in `old` with its bundle in `new`.
    ///
    /// Sites that match the same assignments are compared as a group. `site` blocks are ignored for this grouping.
    pub fn new(old: &Revision, new: &Revision, sites: &LabelsBySite) -> Plan {
        let mut groups: BTreeMap<[Vec<usize>; 2], Vec<SiteComparisonInputs>> = BTreeMap::new();
        for (name, labels) in sites {
            let selections = [old, new].map(|revision| revision.matching_selector_positions(name, labels));
            groups.entry(selections).or_default().push(SiteComparisonInputs {
                site: PlaceholderValues { name, labels },
                own: [old, new].map(|one| site_block_overrides(one, name, labels)),
                selections: [old, new].map(|one| (one, one.matching_assignment_positions(name, labels))),
            });
        }
        let mut plan = Plan::default();
        let mut has_items = [false; 2];
        for ([before, after], members) in &groups {
            let shared = [old.merge_assignments(before), new.merge_assignments(after)];
            for (side, has_items) in has_items.iter_mut().enumerate() {
                *has_items |= !shared[side].is_empty() || members.iter().any(|member| !member.own[side].is_empty());
            }
            plan.add_changes_for_sites(&shared, members);
        }
        plan.removes_everything = has_items == [true, false];
        plan.add_changes_affecting_no_site(old, new);
        plan
    }

    fn add_changes_for_sites(&mut self, shared: &[Items; 2], members: &[SiteComparisonInputs]) {
        let shared_change = |key| Change::between(key, shared[0].get(key).copied(), shared[1].get(key).copied());
        let keys = shared.iter().flat_map(Items::keys);
        let common: BTreeMap<&ItemKey, Change> = keys.filter_map(|key| Some((key, shared_change(key)?))).collect();
        let mut overridden: BTreeMap<&ItemKey, BTreeSet<&str>> = BTreeMap::new();
        for SiteComparisonInputs { site, own, selections } in members {
            let expanded =
                selections.each_ref().map(|(revision, selection)| expanded_items_by_key(revision, selection));
            let keys = own.iter().flat_map(ItemOverrides::keys).chain(expanded.iter().flat_map(ExpandedItems::keys));
            let mut inherited = common.len();
            let mut is_changed = false;
            for key in keys.collect::<BTreeSet<_>>() {
                let content = |side: usize| own[side].get(key).copied().unwrap_or(shared[side].get(key).copied());
                if !has_same_expanded_content(
                    [0, 1].map(|side| (content(side), expanded[side].get(key).copied())),
                    *site,
                ) {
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

/// Returns the effect of a site's own block. A plugin in that block also removes the scoped blocks of that plugin.
fn site_block_overrides(revision: &Revision, site: &str, labels: &Labels) -> ItemOverrides {
    let Some(position) = revision.site_block_position(site, labels) else { return ItemOverrides::new() };
    let block = &revision.assignments[position];
    let mut overrides = block.item_overrides();
    let scoped = revision.scoped_plugins(&revision.matching_selector_positions(site, labels)).into_iter();
    let replaced = scoped.filter(|scoped| block.content_of(ItemKind::Plugin, &scoped.item.name).is_some());
    overrides.extend(replaced.map(|scoped| ((ItemKind::Plugin, scoped.name), None)));
    overrides
}

/// The key of the changed item in its assignment.
fn item_key(Change { kind, name, .. }: &Change) -> ItemKey {
    (*kind, if *kind == ItemKind::Plugin { declared_plugin(name) } else { name }.to_owned())
}

/// The old and new versions of the assignments that differ.
pub fn changed_assignments<'a>(old: &'a Revision, new: &'a Revision) -> Vec<[Option<&'a Assignment>; 2]> {
    let mut pairs: BTreeMap<_, [Option<&Assignment>; 2]> = BTreeMap::new();
    for (side, revision) in [old, new].into_iter().enumerate() {
        for assignment in &revision.assignments {
            pairs.entry((assignment.tier == AssignmentTier::Site, &assignment.name)).or_default()[side] =
                Some(assignment);
        }
    }
    pairs.into_values().filter(|[before, after]| before != after).collect()
}
