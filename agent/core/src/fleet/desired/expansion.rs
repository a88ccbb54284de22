//! Expands the items of a revision that have [placeholders](super::placeholder) for one site.
//!
//! The hub never stores expanded content, but recomputes it on every use. The size of expanded content is therefore
//! limited.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::limits::{EXPANDED_BYTES_MAX, PLACEHOLDERS_MAX, item_bytes_max};
use super::placeholder::{Pattern, SiteValues, ValueError};
use super::{Assignment, Bundle, Item, ItemKind, Revision};
use crate::digest::Digest;
use crate::fleet::blob::BlobRef;

/// The expanded content of a site's items, by digest.
pub type ExpandedContents = BTreeMap<Digest, Vec<u8>>;

/// Identifies an item of an assignment. The item's content has placeholders.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct ExpandedItem {
    /// The type of the item.
    pub kind: ItemKind,
    /// The name of the item.
    pub name: String,
    /// The parsed content, once [`Revision::load_patterns`] has read it.
    #[serde(skip)]
    pattern: Option<Arc<Pattern>>,
    /// The sorted positions of all assignments that have an item of this type and name.
    #[serde(skip)]
    assigned_by: Arc<[usize]>,
}

/// Compares only the fields that are stored in the manifest.
impl PartialEq for ExpandedItem {
    fn eq(&self, other: &ExpandedItem) -> bool {
        (self.kind, &self.name) == (other.kind, &other.name)
    }
}

impl Eq for ExpandedItem {}

/// Why an item cannot be expanded for a site.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum ExpansionCause {
    /// A placeholder has no value.
    #[error(transparent)]
    Value(#[from] ValueError),
    /// The content is unavailable or invalid.
    #[error("the content with its placeholders cannot be read")]
    Unreadable,
    /// The values make the item too large.
    #[error("with the site's values, the content exceeds the limit of {max} bytes: shorten it")]
    ItemTooLarge { max: u64 },
    /// The total size or placeholder count of the site's items exceeds a limit.
    #[error(
        "the site's items with placeholders exceed {EXPANDED_BYTES_MAX} bytes or {PLACEHOLDERS_MAX} placeholders in \
         total: move the text that all sites share to other items"
    )]
    TotalTooLarge,
}

/// An item that cannot be expanded for a site. The site then gets no part of the revision.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} {name:?}: {cause}", .kind.name())]
pub struct ExpansionError {
    /// The position of the item's assignment.
    pub assignment: usize,
    /// The type of the item.
    pub kind: ItemKind,
    /// The name of the item.
    pub name: String,
    /// The cause.
    pub cause: ExpansionCause,
}

impl ExpandedItem {
    /// Creates an item with this type and name. The item's content is not loaded yet.
    pub fn new(kind: ItemKind, name: String) -> ExpandedItem {
        ExpandedItem { kind, name, pattern: None, assigned_by: Arc::default() }
    }

    /// The content at a site.
    ///
    /// # Errors
    /// The content has not been loaded, or a placeholder has no value.
    pub fn expand(&self, site: SiteValues<'_>) -> Result<Vec<u8>, ExpansionCause> {
        Ok(self.pattern()?.expand(site)?)
    }

    fn pattern(&self) -> Result<&Pattern, ExpansionCause> {
        self.pattern.as_deref().ok_or(ExpansionCause::Unreadable)
    }

    fn error(&self, assignment: usize, cause: ExpansionCause) -> ExpansionError {
        ExpansionError { assignment, kind: self.kind, name: self.name.clone(), cause }
    }
}

impl Assignment {
    /// Whether the content of `item`, which belongs to this assignment, has placeholders.
    pub fn expands(&self, item: &Item) -> bool {
        let key = (item.kind, &item.name);
        self.expanded.binary_search_by(|expanded| (expanded.kind, &expanded.name).cmp(&key)).is_ok()
    }
}

impl Revision {
    /// Whether any item has placeholders.
    pub fn has_placeholders(&self) -> bool {
        self.assignments.iter().any(|assignment| !assignment.expanded.is_empty())
    }

    /// The items whose content has placeholders.
    pub fn items_with_placeholders(&self) -> impl Iterator<Item = &Item> {
        self.assignments.iter().flat_map(|assignment| assignment.items.iter().filter(|item| assignment.expands(item)))
    }

    /// Parses the content of the items that have placeholders. If `read` returns `None` for an item's content, the item
    /// cannot be expanded.
    pub fn load_patterns(&mut self, read: impl Fn(&BlobRef) -> Option<Vec<u8>>) {
        let (mut patterns, mut positions) =
            (BTreeMap::new(), BTreeMap::<ItemKind, BTreeMap<String, Vec<usize>>>::new());
        for item in self.items_with_placeholders() {
            let parse = || Pattern::parse(item.kind, &read(&item.content)?).ok().map(Arc::new);
            patterns.entry((item.kind, item.content)).or_insert_with(parse);
            positions.entry(item.kind).or_default().entry(item.name.clone()).or_default();
        }
        for (position, assignment) in self.assignments.iter().enumerate() {
            for item in &assignment.items {
                if let Some(found) = positions.get_mut(&item.kind).and_then(|names| names.get_mut(&item.name)) {
                    found.push(position);
                }
            }
        }
        let mut shared = BTreeMap::<_, Arc<[usize]>>::new();
        for Assignment { items, expanded, .. } in self.assignments.iter_mut().filter(|one| !one.expanded.is_empty()) {
            let contents: BTreeMap<_, _> = items.iter().map(|item| ((item.kind, &item.name), item.content)).collect();
            for item in expanded {
                let Some(&content) = contents.get(&(item.kind, &item.name)) else { continue };
                let Some(found) = positions.get(&item.kind).and_then(|names| names.get_key_value(&item.name)) else {
                    continue;
                };
                item.pattern = patterns.get(&(item.kind, content)).cloned().flatten();
                item.assigned_by = Arc::clone(shared.entry((item.kind, found.0)).or_insert_with(|| found.1[..].into()));
            }
        }
    }

    /// Merges the assignments at the sorted positions in `selection`. Returns the resulting items that have
    /// placeholders, each with the position of its assignment.
    pub fn expanded_items(&self, selection: &[usize]) -> Vec<(usize, &ExpandedItem)> {
        let mut items = Vec::new();
        for (index, &position) in selection.iter().enumerate() {
            let is_replaced = |item: &ExpandedItem| {
                selection[index + 1..].iter().any(|later| item.assigned_by.binary_search(later).is_ok())
            };
            let kept = self.assignments[position].expanded.iter().filter(|item| !is_replaced(item));
            items.extend(kept.map(|item| (position, item)));
        }
        items
    }

    /// Checks that a site has all the values that its items need, without building their content.
    ///
    /// # Errors
    /// The first item that cannot be expanded.
    pub fn check_values(&self, site: SiteValues<'_>) -> Result<(), ExpansionError> {
        let (mut bytes, mut placeholders) = (0, 0);
        let mut check = |item: &ExpandedItem| {
            let (size, max) = (item.pattern()?.size(site)?, item_bytes_max(item.kind));
            (bytes, placeholders) = (bytes + size, placeholders + item.pattern()?.placeholder_count());
            if size > max {
                return Err(ExpansionCause::ItemTooLarge { max });
            }
            let is_too_large = bytes > EXPANDED_BYTES_MAX || placeholders > PLACEHOLDERS_MAX;
            if is_too_large { Err(ExpansionCause::TotalTooLarge) } else { Ok(()) }
        };
        let items = self.expanded_items(&self.matching_assignment_positions(site.name, site.labels));
        items.into_iter().try_for_each(|(position, item)| check(item).map_err(|cause| item.error(position, cause)))
    }

    /// Returns the desired state of one site, and the content of the items that were expanded with the site's values.
    ///
    /// # Errors
    /// The first item that cannot be expanded.
    pub fn expanded_bundle(&self, site: SiteValues<'_>) -> Result<(Bundle, ExpandedContents), ExpansionError> {
        self.check_values(site)?;
        let (mut bundle, mut contents) = (self.bundle(site.name, site.labels), ExpandedContents::new());
        for (position, item) in self.expanded_items(&self.matching_assignment_positions(site.name, site.labels)) {
            let content = item.expand(site).map_err(|cause| item.error(position, cause))?;
            let blob = BlobRef::of(&content);
            bundle.items.insert((item.kind, item.name.clone()), blob);
            contents.insert(blob.digest, content);
        }
        Ok((bundle, contents))
    }
}
