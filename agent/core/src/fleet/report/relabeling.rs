//! Finds the sites that run their desired revision, but still have the items that their former labels selected.
//!
//! A stored report records the labels that the site had when it got its bundle. The hub computes and compares bundles
//! only if the site's current labels differ from the recorded labels, and it caches the result. If the hub restarts
//! before it has saved the recorded labels, it instead compares the bundle for the current labels with the digest in
//! the site's report.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{SiteState, StoredReport};
use crate::fleet::Labels;
use crate::fleet::delivery::BundleVersion;
use crate::fleet::desired::placeholder::SiteValues;
use crate::fleet::desired::{Revision, RevisionId};
use crate::state::State;

/// What is known about the items that a site has applied.
#[derive(PartialEq)]
enum AppliedItems {
    /// The labels that selected the items.
    Labels(Arc<Labels>),
    /// Only the short digest from the site's report.
    Digest(String),
}

impl AppliedItems {
    /// Returns what `stored` says about the applied items. Returns `None` if the items are known to belong to the
    /// `current` labels, or if nothing is known about the items.
    fn of(stored: &StoredReport, current: &Labels) -> Option<AppliedItems> {
        let digest = &stored.report.details.bundle;
        match &stored.labels {
            Some(labels) => (**labels != *current).then(|| AppliedItems::Labels(Arc::clone(labels))),
            None => (!digest.is_empty()).then(|| AppliedItems::Digest(digest.clone())),
        }
    }
}

/// Whether a change of labels changes the bundle of one site.
struct Comparison {
    revision: RevisionId,
    before: AppliedItems,
    after: Labels,
    differs: bool,
}

/// The comparisons for the sites that were relabeled after they got their bundles.
#[derive(Default)]
pub struct RelabeledSites {
    comparisons: BTreeMap<String, Comparison>,
    /// The revision that the latest comparison used. It is cached, because decoding a revision is slow.
    decoded: Option<Revision>,
}

impl RelabeledSites {
    /// Whether the site has applied its desired revision, but the applied items differ from the items that the site's
    /// current labels select.
    pub fn has_outdated_items(&mut self, state: &State, site: &SiteState) -> bool {
        let (name, after) = (&site.name, &site.record.labels);
        let stored = site.report.as_ref().filter(|stored| site.desired == Some(stored.report.applied));
        let Some((stored, before)) = stored.and_then(|stored| Some((stored, AppliedItems::of(stored, after)?))) else {
            if self.comparisons.remove(name).is_some() && self.comparisons.is_empty() {
                self.decoded = None;
            }
            return false;
        };
        let revision = stored.report.applied;
        let is_current =
            |known: &&Comparison| (known.revision, &known.before, &known.after) == (revision, &before, after);
        if let Some(known) = self.comparisons.get(name).filter(is_current) {
            return known.differs;
        }
        if self.decoded.as_ref().is_none_or(|decoded| decoded.id != revision) {
            self.decoded = state.revision(revision);
        }
        let items = |labels: &Labels| {
            let (bundle, _) = self.decoded.as_ref()?.expanded_bundle(SiteValues { name, labels }).ok()?;
            Some(BundleVersion::of(&bundle).items)
        };
        let differs = match &before {
            AppliedItems::Labels(before) => items(before) != items(after),
            AppliedItems::Digest(_) => !items(after).is_some_and(|items| stored.report.details.matches_items(items)),
        };
        let comparison = Comparison { revision, before, after: after.clone(), differs };
        self.comparisons.insert(name.clone(), comparison);
        differs
    }
}
