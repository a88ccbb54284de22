//! Decides whether two revisions give a site the same content, once their placeholders are expanded.

use std::collections::{BTreeMap, BTreeSet};

use agent_core::labels::Labels;
use agent_core::state::blob::BlobRef;

use super::placeholder::PlaceholderValues;
use super::{ExpandedItem, ItemKind, Revision};

/// Those items of a site's bundle that contain placeholders, by type and name.
pub(super) type ExpandedItems<'a> = BTreeMap<(ItemKind, String), &'a ExpandedItem>;

pub(super) fn expanded_items_by_key<'a>(revision: &'a Revision, selection: &[usize]) -> ExpandedItems<'a> {
    revision.expanded_items(selection).into_iter().map(|(_, item)| ((item.kind, item.name.clone()), item)).collect()
}

/// One item in one revision, as `(stored content, placeholders)`. The content is `None` if the revision lacks the item.
/// The second field is `None` if the item has no placeholders.
pub(super) type ItemVersion<'a> = (Option<BlobRef>, Option<&'a ExpandedItem>);

/// Whether the old and the new version of an item have the same content after their placeholders are expanded for
/// `site`. If the expansion of a version fails, the two match only if their unexpanded content is identical.
pub(super) fn has_same_expanded_content(versions: [ItemVersion<'_>; 2], site: PlaceholderValues<'_>) -> bool {
    match versions {
        [(old, None), (new, None)] => old == new,
        [(old, Some(before)), (new, Some(after))] => {
            old == new || before.expand_for_site(site).is_ok_and(|content| after.expand_for_site(site) == Ok(content))
        }
        [(stored, None), (_, Some(item))] | [(_, Some(item)), (stored, None)] => stored.is_some_and(|stored| {
            item.expand_for_site(site)
                .is_ok_and(|content| content.len() as u64 == stored.size && BlobRef::of(&content) == stored)
        }),
    }
}

/// How two revisions differ for sites that all match the same assignments.
enum SiteGroupDifference<'a> {
    /// The bundle changes for every site of the group, because an item without placeholders differs.
    Always,
    /// The bundle may change for some sites and not for others, depending on their names and labels. The list has the
    /// old and the new version of each item with placeholders. All other items are unchanged.
    Depends(Vec<[ItemVersion<'a>; 2]>),
}

/// Compares the bundles of two revisions for many sites.
pub struct RevisionComparison<'a> {
    revisions: [&'a Revision; 2],
    groups: BTreeMap<[Vec<usize>; 2], SiteGroupDifference<'a>>,
}

impl<'a> RevisionComparison<'a> {
    /// Compares `from` with `to`.
    pub fn new(from: &'a Revision, to: &'a Revision) -> RevisionComparison<'a> {
        RevisionComparison { revisions: [from, to], groups: BTreeMap::new() }
    }

    /// Whether the site's bundle changes. Returns `false` if the site lacks a placeholder value that the new revision
    /// needs, because the site then keeps its current bundle.
    pub fn affects_site(&mut self, name: &str, labels: &Labels) -> bool {
        let revisions = self.revisions;
        let site = PlaceholderValues { name, labels };
        match revisions.map(|revision| revision.check_values(site).is_ok()) {
            [_, false] => return false,
            [false, true] => return true,
            [true, true] => {}
        }
        let selections = revisions.map(|revision| revision.matching_assignment_positions(name, labels));
        match self
            .groups
            .entry(selections)
            .or_insert_with_key(|selections| compare_for_site_group(revisions, selections))
        {
            SiteGroupDifference::Always => true,
            SiteGroupDifference::Depends(items) => {
                !items.iter().all(|versions| has_same_expanded_content(*versions, site))
            }
        }
    }
}

fn compare_for_site_group<'a>(revisions: [&'a Revision; 2], selections: &[Vec<usize>; 2]) -> SiteGroupDifference<'a> {
    let mut items = [0, 1].map(|side| revisions[side].merge_assignments(&selections[side]));
    let expanded = [0, 1].map(|side| expanded_items_by_key(revisions[side], &selections[side]));
    let keys: BTreeSet<_> = expanded.iter().flat_map(ExpandedItems::keys).collect();
    let versions =
        keys.into_iter().map(|key| [0, 1].map(|side| (items[side].remove(key), expanded[side].get(key).copied())));
    let versions = versions.collect();
    if items[0] == items[1] { SiteGroupDifference::Depends(versions) } else { SiteGroupDifference::Always }
}
