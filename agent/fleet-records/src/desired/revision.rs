//! Revisions, and the bundle that each site gets from a revision.
//!
//! The list of assignments is the revision's *manifest*. It can exceed the size of a document, so it is stored as a
//! blob. The revision's document is a [`RevisionHeader`].

use std::collections::BTreeMap;

use agent_compat::sort::CompactSort;
use agent_core::labels::{Labels, is_datacenter, matches_selector};
use agent_core::state::State;
use agent_core::state::blob::BlobRef;
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::{Collection, Document, UnixMs};
use agent_node_rules::plugin::release::storage_name_for_releases;
use serde::{Deserialize, Serialize};

use super::{Bundle, ExpandedItem, Item, ItemKind, Items};

/// The precedence of an assignment. The items of a higher tier replace the items of a lower tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AssignmentTier {
    /// An assignment without `override = true`. It has the lowest precedence.
    #[default]
    Ordinary,
    /// An assignment with `override = true`.
    Override,
    /// A `site` block. It selects only the site with the same name as the block.
    Site,
}

/// Items for the sites that a selector matches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct Assignment {
    /// The assignment's name, as the operator wrote it in the fleet's configuration files.
    pub name: String,
    /// The assignment's precedence over other assignments that set the same item.
    pub tier: AssignmentTier,
    /// Selects sites by name and label. Empty selects all sites, unless `datacenters` is set.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub sites: Labels,
    /// Selects the hub's own datacenter and those of its federation, by name. Empty selects none.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub datacenters: Labels,
    /// The key prefixes and definitions whose content is never printed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sensitive: Vec<String>,
    /// The items.
    pub items: Vec<Item>,
    /// The entries of `items` that need placeholder expansion, sorted by type and name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub expanded: Vec<ExpandedItem>,
}

/// The effect of an assignment on the items of earlier assignments: the new content of each item, or `None` to remove
/// the item.
pub(super) type ItemOverrides = BTreeMap<(ItemKind, String), Option<BlobRef>>;

impl Assignment {
    /// Returns the name of the block for messages, such as `assignment "base"`.
    pub fn title(&self) -> String {
        format!("{} {:?}", if self.tier == AssignmentTier::Site { "site" } else { "assignment" }, self.name)
    }

    /// The key by which the assignments of a revision are sorted.
    pub fn sort_key(&self) -> (AssignmentTier, &str) {
        (self.tier, &self.name)
    }

    /// Whether the assignment applies to a site or datacenter.
    pub fn selects(&self, name: &str, labels: &Labels) -> bool {
        match self.tier {
            _ if is_datacenter(labels) => {
                !self.datacenters.is_empty() && matches_selector(&self.datacenters, name, labels)
            }
            AssignmentTier::Site => self.name == name,
            _ => self.can_select_sites() && matches_selector(&self.sites, name, labels),
        }
    }

    /// False if the assignment is only for datacenters.
    pub fn can_select_sites(&self) -> bool {
        self.datacenters.is_empty() || !self.sites.is_empty()
    }

    /// Returns the content of an item, if this assignment has the item.
    pub fn content_of(&self, kind: ItemKind, name: &str) -> Option<BlobRef> {
        self.items.iter().find(|item| item.kind == kind && item.name == name).map(|item| item.content)
    }

    /// Returns the items that this assignment sets or removes.
    ///
    /// Items are removed in only one case: when this assignment declares a plugin and provides the plugin's file. That
    /// file replaces any file from an earlier assignment. The old file's signatures and precompiled release do not
    /// match the new file, so they are removed.
    pub(super) fn item_overrides(&self) -> ItemOverrides {
        let mut effects = ItemOverrides::new();
        let has_plugin = |name: &str| self.content_of(ItemKind::Plugin, name).is_some();
        for item in self.items.iter().filter(|item| item.kind == ItemKind::PluginFile && has_plugin(&item.name)) {
            effects.insert((ItemKind::PluginSignature, item.name.clone()), None);
            effects.insert((ItemKind::PluginFile, storage_name_for_releases(&item.name)), None);
            effects.insert((ItemKind::PluginSignature, storage_name_for_releases(&item.name)), None);
        }
        effects.extend(self.items.iter().map(|item| ((item.kind, item.name.clone()), Some(item.content))));
        effects
    }
}

/// One version of the desired state of all sites.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Revision {
    /// The revision number.
    #[serde(rename = "ID")]
    pub id: RevisionId,
    /// When the revision was stored.
    pub created_ms: UnixMs,
    /// The assignments, sorted by [`Assignment::sort_key`]. An item of a later assignment replaces an earlier item of
    /// the same type and name.
    pub assignments: Vec<Assignment>,
}

/// The stored record of a revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RevisionHeader {
    /// The revision number.
    #[serde(rename = "ID")]
    pub id: RevisionId,
    /// When the revision was stored.
    pub created_ms: UnixMs,
    /// The revision that was stable when this revision was stored.
    pub base: RevisionId,
    /// The user who stored the revision, as reported by the client.
    pub author: String,
    /// The accessor ID of the ACL token that stored the revision. Empty without ACLs.
    #[serde(rename = "AccessorID")]
    pub accessor: String,
    /// The user's description of the change.
    pub message: String,
    /// The blob that holds the assignments in JSON.
    pub manifest: BlobRef,
}

impl RevisionHeader {
    /// The document that stores this header.
    pub fn document(&self) -> Document {
        let text = serde_json::to_string(self).expect("strings and numbers can be serialized");
        Document::new(Collection::Revision, &Revision::document_id(self.id), text.into())
    }
}

impl Revision {
    /// A revision with these assignments, in order of precedence.
    pub fn new(id: RevisionId, mut assignments: Vec<Assignment>) -> Revision {
        assignments.compact_sort_by(|one, other| one.sort_key().cmp(&other.sort_key()));
        Revision { id, created_ms: 0, assignments }
    }

    /// The desired state of one site, with its placeholders unexpanded. See [`Revision::expanded_bundle`].
    pub fn bundle(&self, site: &str, labels: &Labels) -> Bundle {
        Bundle { revision: self.id, items: self.merge_assignments(&self.matching_assignment_positions(site, labels)) }
    }

    /// Returns the indexes in `assignments` of the assignments that select a site. Two sites with the same indexes get
    /// the same bundle, before placeholders are expanded.
    pub fn matching_assignment_positions(&self, site: &str, labels: &Labels) -> Vec<usize> {
        let mut selection = self.matching_selector_positions(site, labels);
        selection.extend(self.site_block_position(site, labels));
        selection
    }

    /// Returns the assignments that can apply to several sites. These are all assignments except `site` blocks, which
    /// each apply to one named site.
    pub fn shared_assignments(&self) -> &[Assignment] {
        &self.assignments[..self.assignments.partition_point(|assignment| assignment.tier < AssignmentTier::Site)]
    }

    /// Returns the indexes of the assignments whose selectors match `site`. The site's own `site` block has no
    /// selector, and is not included. Use [`Revision::matching_assignment_positions`] to include it.
    pub(super) fn matching_selector_positions(&self, site: &str, labels: &Labels) -> Vec<usize> {
        let shared = self.shared_assignments().iter().enumerate();
        shared.filter(|(_, assignment)| assignment.selects(site, labels)).map(|(position, _)| position).collect()
    }

    /// Returns the index of a site's own `site` block. A datacenter has none.
    pub(super) fn site_block_position(&self, site: &str, labels: &Labels) -> Option<usize> {
        self.position(AssignmentTier::Site, site).filter(|_| !is_datacenter(labels))
    }

    /// The name patterns with which the assignments select datacenters.
    pub fn datacenter_patterns(&self) -> impl Iterator<Item = &str> {
        self.assignments.iter().flat_map(|assignment| assignment.datacenters.values()).map(String::as_str)
    }

    pub(super) fn position(&self, tier: AssignmentTier, name: &str) -> Option<usize> {
        self.assignments.binary_search_by(|assignment| assignment.sort_key().cmp(&(tier, name))).ok()
    }

    /// Merges the assignments at the indexes in `selection`, and returns the resulting items. Later assignments
    /// override earlier ones.
    pub(super) fn merge_assignments(&self, selection: &[usize]) -> Items {
        let mut items = Items::new();
        for (key, content) in selection.iter().flat_map(|position| self.assignments[*position].item_overrides()) {
            match content {
                Some(content) => items.insert(key, content),
                None => items.remove(&key),
            };
        }
        let scoped = self.scoped_plugins(selection).into_iter();
        items.extend(scoped.map(|block| ((ItemKind::Plugin, block.name), block.item.content)));
        items
    }

    /// The items of all assignments.
    pub fn items(&self) -> impl Iterator<Item = &Item> {
        self.assignments.iter().flat_map(|assignment| &assignment.items)
    }

    /// The content of the manifest blob.
    pub fn manifest(&self) -> Vec<u8> {
        serde_json::to_vec(&self.assignments).expect("strings and numbers can be serialized")
    }

    /// The ID of the document that stores a revision's header.
    pub fn document_id(id: RevisionId) -> String {
        format!("{id:020}")
    }
}

/// Reads the stored revisions from the [`State`].
pub trait RevisionRecords {
    /// Decodes a stored revision, which can be several megabytes in size. To learn when revisions are added or deleted,
    /// watch `Topic::documents` for [`Collection::Revision`].
    fn revision(&self, id: RevisionId) -> Option<Revision>;

    /// The header of a stored revision.
    fn revision_header(&self, id: RevisionId) -> Option<RevisionHeader>;

    /// The headers of all stored revisions, oldest first.
    fn revision_headers(&self) -> Vec<RevisionHeader>;
}

impl RevisionRecords for State {
    fn revision(&self, id: RevisionId) -> Option<Revision> {
        if id == 0 {
            return Some(Revision::default());
        }
        let RevisionHeader { created_ms, manifest, .. } = self.revision_header(id)?;
        let mut revision =
            Revision { id, created_ms, assignments: serde_json::from_slice(&self.blob(&manifest)?).ok()? };
        revision.load_patterns(|blob| self.blob(blob));
        Some(revision)
    }

    fn revision_header(&self, id: RevisionId) -> Option<RevisionHeader> {
        serde_json::from_str(&self.document(Collection::Revision, &Revision::document_id(id)).value?.text).ok()
    }

    fn revision_headers(&self) -> Vec<RevisionHeader> {
        let documents = self.documents_with_id_prefix(Collection::Revision, "0");
        documents.filter_map(|(_, document)| serde_json::from_str(&document.text).ok()).collect()
    }
}
