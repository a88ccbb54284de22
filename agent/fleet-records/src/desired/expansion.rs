//! Replaces the [placeholders](super::placeholder) in a revision's items with one site's name and labels.
//!
//! The hub never stores expanded content, but recomputes it on every use. To bound that work, the size of expanded
//! content is limited.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_core::digest::Digest;
use agent_core::state::blob::BlobRef;
use serde::{Deserialize, Serialize};

use super::limits::{EXPANDED_CONTENT_BYTES_MAX, PLACEHOLDERS_MAX, item_bytes_max};
use super::placeholder::{PlaceholderText, PlaceholderValueError, PlaceholderValues};
use super::plugin_scope::{ScopedPlugin, scoped_name};
use super::{Assignment, Bundle, Item, ItemKind, Revision};

/// The expanded content of a site's items, by digest.
pub type ExpandedContents = BTreeMap<Digest, Vec<u8>>;

/// An item whose placeholders must be expanded for each site. It refers to an entry of `Assignment::items` by type and
/// name.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct ExpandedItem {
    /// The type of the item.
    pub kind: ItemKind,
    /// The name of the item.
    pub name: String,
    /// The item's content, split at its placeholders. `None` until [`Revision::load_patterns`] has parsed it.
    #[serde(skip)]
    pattern: Option<Arc<PlaceholderText>>,
    /// The assignments that set this item, as sorted indexes into `Revision::assignments`.
    #[serde(skip)]
    assigned_by: Arc<[usize]>,
    /// For a `plugin` block, the same item under its [scoped](super::plugin_scope) name.
    #[serde(skip)]
    scoped: Option<Box<ExpandedItem>>,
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
pub enum ExpansionErrorKind {
    /// A placeholder has no value.
    #[error(transparent)]
    Value(#[from] PlaceholderValueError),
    /// The content is unavailable or invalid.
    #[error("the content with its placeholders cannot be read")]
    Unreadable,
    /// The item's content exceeds its size limit after the site's name and labels are inserted.
    #[error("with the site's values, the content exceeds the limit of {max} bytes: shorten it")]
    ItemTooLarge { max: u64 },
    /// The total size or placeholder count of the site's items exceeds a limit.
    #[error(
        "the site's items with placeholders exceed {EXPANDED_CONTENT_BYTES_MAX} bytes or {PLACEHOLDERS_MAX} placeholders in \
         total: move the text that all sites share to other items"
    )]
    TotalTooLarge,
}

/// The error for an item whose placeholders cannot be expanded for a site. One such item keeps the site from getting
/// any part of the revision.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} {name:?}: {cause}", .kind.name())]
pub struct ExpansionError {
    /// The index in `Revision::assignments` of the assignment that contains the item.
    pub assignment: usize,
    /// The type of the item.
    pub kind: ItemKind,
    /// The name of the item.
    pub name: String,
    /// The cause.
    pub cause: ExpansionErrorKind,
}

impl ExpandedItem {
    /// Creates an item with this type and name. The item's content is not loaded yet.
    pub fn new(kind: ItemKind, name: String) -> ExpandedItem {
        ExpandedItem { kind, name, pattern: None, assigned_by: Arc::default(), scoped: None }
    }

    /// Returns the item's content, with each placeholder replaced by the name or a label of `site`.
    ///
    /// # Errors
    /// The content has not been loaded, or a placeholder has no value.
    pub fn expand_for_site(&self, site: PlaceholderValues<'_>) -> Result<Vec<u8>, ExpansionErrorKind> {
        Ok(self.parsed_content()?.expand(site)?)
    }

    fn parsed_content(&self) -> Result<&PlaceholderText, ExpansionErrorKind> {
        self.pattern.as_deref().ok_or(ExpansionErrorKind::Unreadable)
    }

    fn error(&self, assignment: usize, cause: ExpansionErrorKind) -> ExpansionError {
        ExpansionError { assignment, kind: self.kind, name: self.name.clone(), cause }
    }
}

impl Assignment {
    /// Whether the content of `item`, which belongs to this assignment, has placeholders.
    pub fn has_placeholders_in(&self, item: &Item) -> bool {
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
        self.assignments
            .iter()
            .flat_map(|assignment| assignment.items.iter().filter(|item| assignment.has_placeholders_in(item)))
    }

    /// Parses the content of the items that have placeholders. If `read` returns `None` for an item's content, the item
    /// cannot be expanded.
    pub fn load_patterns(&mut self, read: impl Fn(&BlobRef) -> Option<Vec<u8>>) {
        let mut patterns = BTreeMap::new();
        let mut positions = BTreeMap::<ItemKind, BTreeMap<String, Vec<usize>>>::new();
        for item in self.items_with_placeholders() {
            let parse = || PlaceholderText::parse(item.kind, &read(&item.content)?).ok().map(Arc::new);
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
        for Assignment { name, items, expanded, .. } in
            self.assignments.iter_mut().filter(|one| !one.expanded.is_empty())
        {
            let contents: BTreeMap<_, _> = items.iter().map(|item| ((item.kind, &item.name), item.content)).collect();
            for item in expanded {
                let Some(&content) = contents.get(&(item.kind, &item.name)) else { continue };
                let Some(found) = positions.get(&item.kind).and_then(|names| names.get_key_value(&item.name)) else {
                    continue;
                };
                item.pattern = patterns.get(&(item.kind, content)).cloned().flatten();
                item.assigned_by = Arc::clone(shared.entry((item.kind, found.0)).or_insert_with(|| found.1[..].into()));
                if item.kind == ItemKind::Plugin {
                    let rename =
                        |name| ExpandedItem { pattern: item.pattern.clone(), ..ExpandedItem::new(item.kind, name) };
                    item.scoped = Some(Box::new(rename(scoped_name(&item.name, name))));
                }
            }
        }
    }

    /// Returns the items of one site that need placeholder expansion.
    ///
    /// `selection` says which assignments apply to the site, as sorted indexes into `self.assignments`. Each item is
    /// returned together with the index of the assignment that contains it. If several of these assignments set the
    /// same item, only the last one counts.
    pub fn expanded_items(&self, selection: &[usize]) -> Vec<(usize, &ExpandedItem)> {
        let mut items = Vec::new();
        for (index, &position) in selection.iter().enumerate() {
            let is_replaced = |item: &ExpandedItem| {
                selection[index + 1..].iter().any(|later| item.assigned_by.binary_search(later).is_ok())
            };
            let kept = self.assignments[position].expanded.iter().filter(|item| !is_replaced(item));
            items.extend(kept.map(|item| (position, item)));
        }
        let scoped_items =
            |position: usize| self.assignments[position].expanded.iter().filter_map(|item| item.scoped.as_deref());
        if selection.iter().any(|position| scoped_items(*position).next().is_some()) {
            for ScopedPlugin { position, name, .. } in self.scoped_plugins(selection) {
                items.extend(scoped_items(position).find(|item| item.name == name).map(|item| (position, item)));
            }
        }
        items
    }

    /// Checks that all of a site's items can be expanded with its name and labels, and that the results stay within the
    /// size limits. Only computes the sizes, and does not build the expanded items.
    ///
    /// # Errors
    /// The first item that cannot be expanded.
    pub fn check_values(&self, site: PlaceholderValues<'_>) -> Result<(), ExpansionError> {
        let mut bytes = 0;
        let mut placeholders = 0;
        let mut check = |item: &ExpandedItem| {
            let size = item.parsed_content()?.size(site)?;
            let max = item_bytes_max(item.kind);
            (bytes, placeholders) = (bytes + size, placeholders + item.parsed_content()?.placeholder_count());
            if size > max {
                return Err(ExpansionErrorKind::ItemTooLarge { max });
            }
            let is_too_large = bytes > EXPANDED_CONTENT_BYTES_MAX || placeholders > PLACEHOLDERS_MAX;
            if is_too_large { Err(ExpansionErrorKind::TotalTooLarge) } else { Ok(()) }
        };
        let items = self.expanded_items(&self.matching_assignment_positions(site.name, site.labels));
        items.into_iter().try_for_each(|(position, item)| check(item).map_err(|cause| item.error(position, cause)))
    }

    /// Returns the desired state of one site, and the content of the items that were expanded with the site's values.
    ///
    /// # Errors
    /// The first item that cannot be expanded.
    pub fn expanded_bundle(&self, site: PlaceholderValues<'_>) -> Result<(Bundle, ExpandedContents), ExpansionError> {
        self.check_values(site)?;
        let mut bundle = self.bundle(site.name, site.labels);
        let mut contents = ExpandedContents::new();
        for (position, item) in self.expanded_items(&self.matching_assignment_positions(site.name, site.labels)) {
            let content = item.expand_for_site(site).map_err(|cause| item.error(position, cause))?;
            let blob = BlobRef::of(&content);
            bundle.items.insert((item.kind, item.name.clone()), blob);
            contents.insert(blob.digest, content);
        }
        Ok((bundle, contents))
    }
}
