//! Finds the sites that run their desired revision, but with the items of their former labels.
//!
//! A stored report records the labels with which the site got its bundle. Bundles are computed only for a site whose
//! labels differ from those, and only once.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::SiteState;
use crate::fleet::Labels;
use crate::fleet::desired::placeholder::SiteValues;
use crate::fleet::desired::{Revision, RevisionId};
use crate::state::State;

/// Whether a change of labels changes the bundle of one site.
struct Comparison {
    revision: RevisionId,
    before: Arc<Labels>,
    after: Labels,
    differs: bool,
}

/// The comparisons for the sites that were relabeled after they got their bundles.
#[derive(Default)]
pub struct RelabeledSites {
    comparisons: BTreeMap<String, Comparison>,
    /// The revision of the latest comparison, which is slow to decode.
    decoded: Option<Revision>,
}

impl RelabeledSites {
    /// Whether the site has applied its desired revision, and its current labels select other items of that revision.
    pub fn has_outdated_items(&mut self, state: &State, site: &SiteState) -> bool {
        let (name, after) = (&site.name, &site.record.labels);
        let stored = site.report.as_ref().filter(|stored| site.desired == Some(stored.report.applied));
        let before = stored.and_then(|stored| stored.labels.as_ref()).filter(|before| ***before != *after);
        let (Some(revision), Some(before)) = (site.desired, before) else {
            if self.comparisons.remove(name).is_some() && self.comparisons.is_empty() {
                self.decoded = None;
            }
            return false;
        };
        let is_current =
            |known: &&Comparison| (known.revision, &known.before, &known.after) == (revision, before, after);
        if let Some(known) = self.comparisons.get(name).filter(is_current) {
            return known.differs;
        }
        if self.decoded.as_ref().is_none_or(|decoded| decoded.id != revision) {
            self.decoded = state.revision(revision);
        }
        let bundle =
            |labels: &Labels| Some(self.decoded.as_ref()?.expanded_bundle(SiteValues { name, labels }).ok()?.0);
        let differs = bundle(before) != bundle(after);
        let comparison = Comparison { revision, before: Arc::clone(before), after: after.clone(), differs };
        self.comparisons.insert(name.clone(), comparison);
        differs
    }
}
