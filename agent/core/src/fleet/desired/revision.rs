//! Revisions, and the bundle that each site gets from one.

use serde::{Deserialize, Serialize};

use super::{Bundle, Item, RevisionId};
use crate::fleet::{Labels, selects};
use crate::state::State;
use crate::state::tables::{Collection, Document, UnixMs};

/// Items for the sites that a selector matches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Assignment {
    /// The name in the fleet directory.
    pub name: String,
    /// Selects sites by name and label. Empty selects all sites.
    pub sites: Labels,
    /// The items.
    pub items: Vec<Item>,
}

/// One version of the desired state of all sites.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Revision {
    /// The number.
    #[serde(rename = "ID")]
    pub id: RevisionId,
    /// When the revision was stored.
    pub created_ms: UnixMs,
    /// An item of a later assignment replaces one of the same type and name.
    pub assignments: Vec<Assignment>,
}

impl Revision {
    /// The desired state of one site.
    pub fn bundle(&self, site: &str, labels: &Labels) -> Bundle {
        let selected = self.assignments.iter().filter(|assignment| selects(&assignment.sites, site, labels));
        let items = selected.flat_map(|assignment| &assignment.items);
        Bundle { revision: self.id, items: items.map(|item| ((item.kind, item.name.clone()), item.content)).collect() }
    }

    /// The positions of the assignments that select a site. Sites with equal results have equal bundles.
    pub fn selection(&self, site: &str, labels: &Labels) -> Vec<usize> {
        (0..self.assignments.len()).filter(|at| selects(&self.assignments[*at].sites, site, labels)).collect()
    }

    /// The ID of the document that stores a revision.
    pub fn document_id(id: RevisionId) -> String {
        format!("{id:020}")
    }

    /// The document that stores this revision.
    pub fn document(&self) -> Document {
        let text = serde_json::to_string(self).expect("strings and numbers can be serialized");
        Document::new(Collection::Revision, &Revision::document_id(self.id), text.into())
    }
}

impl State {
    /// Decodes a revision. Topic: `documents` of [`Collection::Revision`].
    pub fn revision(&self, id: RevisionId) -> Option<Revision> {
        if id == 0 {
            return Some(Revision::default());
        }
        serde_json::from_str(&self.document(Collection::Revision, &Revision::document_id(id)).value?.text).ok()
    }
}
