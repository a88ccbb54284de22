//! Decides whether two revisions give a site the same content, once their placeholders are expanded.

use std::collections::{BTreeMap, BTreeSet};

use super::placeholder::SiteValues;
use super::{ExpandedItem, ItemKind, Revision};
use crate::fleet::Labels;
use crate::fleet::blob::BlobRef;

/// The items with placeholders that a site gets from one revision, by type and name.
pub(super) type ExpandedItems<'a> = BTreeMap<(ItemKind, String), &'a ExpandedItem>;

pub(super) fn expanded_items_by_key<'a>(revision: &'a Revision, selection: &[usize]) -> ExpandedItems<'a> {
    revision.expanded_items(selection).into_iter().map(|(_, item)| ((item.kind, item.name.clone()), item)).collect()
}

/// One item in one revision: its stored content, if it exists, and its placeholders, if it has any.
pub(super) type ItemVersion<'a> = (Option<BlobRef>, Option<&'a ExpandedItem>);

/// Whether two versions of an item have the same content at a site. A version that cannot be expanded matches only a
/// version with identical unexpanded content.
pub(super) fn is_same_at_site(versions: [ItemVersion<'_>; 2], site: SiteValues<'_>) -> bool {
    match versions {
        [(old, None), (new, None)] => old == new,
        [(old, Some(before)), (new, Some(after))] => {
            old == new || before.expand(site).is_ok_and(|content| after.expand(site) == Ok(content))
        }
        [(stored, None), (_, Some(item))] | [(_, Some(item)), (stored, None)] => stored.is_some_and(|stored| {
            item.expand(site)
                .is_ok_and(|content| content.len() as u64 == stored.size && BlobRef::of(&content) == stored)
        }),
    }
}

/// How two revisions differ for a group of sites. All sites of a group are selected by the same assignments.
enum GroupDifference<'a> {
    /// An item without placeholders differs.
    Always,
    /// Only these items can differ, depending on the site's values.
    Depends(Vec<[ItemVersion<'a>; 2]>),
}

/// Compares the bundles of two revisions for many sites.
pub struct Comparison<'a> {
    revisions: [&'a Revision; 2],
    groups: BTreeMap<[Vec<usize>; 2], GroupDifference<'a>>,
}

impl<'a> Comparison<'a> {
    /// Compares `from` with `to`.
    pub fn new(from: &'a Revision, to: &'a Revision) -> Comparison<'a> {
        Comparison { revisions: [from, to], groups: BTreeMap::new() }
    }

    /// Whether the site's bundle changes. Returns `false` if the site lacks a placeholder value that the new revision
    /// needs, because the site then keeps its current bundle.
    pub fn affects(&mut self, name: &str, labels: &Labels) -> bool {
        let (revisions, site) = (self.revisions, SiteValues { name, labels });
        match revisions.map(|revision| revision.check_values(site).is_ok()) {
            [_, false] => return false,
            [false, true] => return true,
            [true, true] => {}
        }
        let selections = revisions.map(|revision| revision.matching_assignment_positions(name, labels));
        match self.groups.entry(selections).or_insert_with_key(|selections| compare_group(revisions, selections)) {
            GroupDifference::Always => true,
            GroupDifference::Depends(items) => !items.iter().all(|versions| is_same_at_site(*versions, site)),
        }
    }
}

fn compare_group<'a>(revisions: [&'a Revision; 2], selections: &[Vec<usize>; 2]) -> GroupDifference<'a> {
    let mut items = [0, 1].map(|side| revisions[side].merge(&selections[side]));
    let expanded = [0, 1].map(|side| expanded_items_by_key(revisions[side], &selections[side]));
    let keys: BTreeSet<_> = expanded.iter().flat_map(ExpandedItems::keys).collect();
    let versions =
        keys.into_iter().map(|key| [0, 1].map(|side| (items[side].remove(key), expanded[side].get(key).copied())));
    let versions = versions.collect();
    if items[0] == items[1] { GroupDifference::Depends(versions) } else { GroupDifference::Always }
}
