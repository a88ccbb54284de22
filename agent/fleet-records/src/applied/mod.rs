//! The desired state at a site: the record of the applied bundle, and the rules that change it.
//!
//! The site's leader stores the blobs of a bundle ([`transfer`]), validates the bundle ([`limits`]), and proposes one
//! command that applies the whole bundle ([`plan`]). Each node then runs the definitions that select it
//! ([`NodeDefinitions`]). A bundle is reverted if it cuts the uplink or crashes an agent ([`confirmation`]).
//!
//! [`Collection::Applied`] contains these documents:
//!
//! - `head`, which identifies the applied bundle
//! - one document for each item of that bundle
//! - the documents of [`confirmation`], [`replaced_keys`] and [`upcoming`]
//! - a list of the previous revision's blobs, which the site keeps in case the hub sends it back to that revision

pub mod confirmation;
mod definitions;
pub mod limits;
pub mod plan;
pub mod query;
pub mod replaced_keys;
#[cfg(test)]
mod tests;
pub mod transfer;
pub mod upcoming;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::datacenters::DatacenterTargets;
use crate::hub::HubRecords;

pub use definitions::{AppliedDefinitions, NamedDefinition, NodeDefinitions};

use agent_core::digest::Digest;
use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::{Collection, Index};
use agent_core::watch::Topic;

use super::desired::{Bundle, Item, ItemKind};

const APPLIED_BUNDLE_DOCUMENT_ID: &str = "head";
const PREVIOUS_BLOBS_DOCUMENT_ID: &str = "previous";
const ITEM_DOCUMENT_ID_PREFIX: &str = "item/";

/// The bundle that a site has applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AppliedBundleRecord {
    /// The hub that provided the bundle.
    pub hub: String,
    /// The revision.
    pub revision: RevisionId,
    /// Whether the revision replaced a newer revision.
    pub is_undo: bool,
    /// The digest of the list of items, so that this record changes whenever an item changes.
    items: String,
}

impl AppliedBundleRecord {
    /// Returns a short prefix of the `items` digest.
    pub fn short_items_digest(&self) -> String {
        self.items.chars().take(12).collect()
    }
}

/// Returns the topic that signals a change of the applied bundle.
pub fn applied_bundle_topic() -> Topic {
    Topic::document(Collection::Applied, APPLIED_BUNDLE_DOCUMENT_ID)
}

/// Returns the ID of the document that records the applied bundle's item with this `kind` and `name`.
pub(crate) fn item_id(kind: ItemKind, name: &str) -> String {
    format!("{ITEM_DOCUMENT_ID_PREFIX}{}/{name}", kind as u8)
}

/// Reads the records of the applied bundle from the [`State`].
pub trait AppliedRecords {
    /// Returns the record of the applied bundle, or `None` if no hub has provided a desired state. To learn of changes,
    /// watch [`applied_bundle_topic`].
    fn applied_bundle_record(&self) -> Option<AppliedBundleRecord>;

    /// The revision that this site has applied, or zero. To learn of changes, watch [`applied_bundle_topic`].
    fn applied_revision(&self) -> RevisionId;

    /// The last index at which the applied bundle changed.
    fn applied_bundle_index(&self) -> Index;

    /// The items that this site has applied.
    fn applied_bundle(&self) -> Bundle;

    /// Iterates over the applied items whose document IDs start with `prefix`.
    fn applied_items(&self, prefix: String) -> impl Iterator<Item = Item>;

    /// Returns the blobs of the applied revision, of the previous revision, and of the last confirmed bundle.
    fn applied_blobs(&self) -> BTreeSet<Digest>;

    /// Returns the hub that provides the desired state: the `configured` hub, or else the hub that has provided the
    /// desired state so far, or else the hub that this site joined first.
    fn managing_hub(&self, configured: Option<&str>) -> Option<String>;
}

impl AppliedRecords for State {
    fn applied_bundle_record(&self) -> Option<AppliedBundleRecord> {
        serde_json::from_str(&self.document(Collection::Applied, APPLIED_BUNDLE_DOCUMENT_ID).value?.text).ok()
    }

    fn applied_revision(&self) -> RevisionId {
        self.applied_bundle_record().map_or(0, |applied| applied.revision)
    }

    fn applied_bundle_index(&self) -> Index {
        self.document(Collection::Applied, APPLIED_BUNDLE_DOCUMENT_ID).index
    }

    fn applied_bundle(&self) -> Bundle {
        let items =
            self.applied_items(ITEM_DOCUMENT_ID_PREFIX.to_owned()).map(|item| ((item.kind, item.name), item.content));
        Bundle { revision: self.applied_revision(), items: items.collect() }
    }

    fn applied_items(&self, prefix: String) -> impl Iterator<Item = Item> {
        let documents = self.documents_with_id_prefix(Collection::Applied, prefix);
        documents.filter_map(|(_, document)| serde_json::from_str(&document.text).ok())
    }

    fn applied_blobs(&self) -> BTreeSet<Digest> {
        let previous = self.document(Collection::Applied, PREVIOUS_BLOBS_DOCUMENT_ID).value;
        let previous: PreviousRevisionBlobs =
            previous.and_then(|found| serde_json::from_str(&found.text).ok()).unwrap_or_default();
        let current = self.applied_items(ITEM_DOCUMENT_ID_PREFIX.to_owned()).map(|item| item.content.digest);
        let previous = previous.digests.iter().filter_map(|text| Digest::parse(text).ok());
        previous
            .chain(current)
            .chain(confirmation::blobs_needed_for_revert(self))
            .chain(replaced_keys::saved_blobs(self))
            .chain(upcoming::manifest_blobs(self))
            .collect()
    }

    fn managing_hub(&self, configured: Option<&str>) -> Option<String> {
        if let Some(hub) = self.datacenter_hub() {
            return configured.is_none_or(|configured| configured == hub).then_some(hub);
        }
        let hubs: Vec<&str> = self.hubs().map(|(name, _)| name).collect();
        if let Some(configured) = configured {
            return hubs.contains(&configured).then(|| configured.to_owned());
        }
        let current =
            self.applied_bundle_record().map(|applied| applied.hub).filter(|hub| hubs.contains(&hub.as_str()));
        current.or_else(|| hubs.into_iter().min_by_key(|name| self.hub_join_index(name)).map(str::to_owned))
    }
}

/// The blobs that the previous revision uses and the applied revision does not. The site keeps them in case it returns
/// to the previous revision.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PreviousRevisionBlobs {
    digests: BTreeSet<String>,
}
