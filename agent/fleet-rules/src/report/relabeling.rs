//! Finds the sites whose bundle is outdated because their labels have changed. Such a site already runs its desired
//! revision, but with the bundle for its old labels.
//!
//! A stored report records the labels that the site had when it got its bundle. If the site's labels have changed since
//! then, the hub computes the bundles for the old and the new labels, compares them, and caches the result.
//!
//! The old labels are lost if the hub restarts before it has saved them. The hub then compares the bundle for the new
//! labels with the bundle digest in the site's report.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_core::labels::Labels;
use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_fleet_records::delivery::BundleVersion;
use agent_fleet_records::desired::placeholder::PlaceholderValues;
use agent_fleet_records::desired::{Revision, RevisionRecords};
use agent_fleet_records::report::{SiteOverview, StoredReport};

/// What the hub knows about the bundle that a site has applied.
#[derive(PartialEq)]
enum AppliedBundleInfo {
    /// The labels that the site had when it got the bundle. The hub can recompute the bundle from them.
    Labels(Arc<Labels>),
    /// The bundle's short digest, from the site's report. Used if the hub does not know which labels the site had when
    /// it got the bundle.
    Digest(String),
}

impl AppliedBundleInfo {
    /// Extracts from `stored` what the hub needs to check whether the site's bundle is outdated. `current` holds the
    /// site's current labels.
    ///
    /// Returns `None` if the labels have not changed, because the bundle is then up to date. Also returns `None` if the
    /// check is impossible, because `stored` contains neither the earlier labels nor a bundle digest.
    fn from_stored_report(stored: &StoredReport, current: &Labels) -> Option<AppliedBundleInfo> {
        let digest = &stored.report.details.bundle;
        match &stored.labels {
            Some(labels) => (**labels != *current).then(|| AppliedBundleInfo::Labels(Arc::clone(labels))),
            None => (!digest.is_empty()).then(|| AppliedBundleInfo::Digest(digest.clone())),
        }
    }
}

/// The cached result of comparing a site's applied bundle with the bundle for its current labels.
struct BundleComparison {
    revision: RevisionId,
    before: AppliedBundleInfo,
    after: Labels,
    differs: bool,
}

/// Detects the sites whose bundles are outdated because of a label change, and caches the result for each site.
#[derive(Default)]
pub struct RelabeledSites {
    comparisons: BTreeMap<String, BundleComparison>,
    /// The revision from which bundles were last computed. It is cached, because decoding a revision is slow.
    decoded: Option<Revision>,
}

impl RelabeledSites {
    /// Whether the site runs its desired revision, but with a bundle that differs from the one for its current labels.
    pub fn has_outdated_bundle(&mut self, state: &State, site: &SiteOverview) -> bool {
        let name = &site.name;
        let after = &site.record.labels;
        let stored = site.report.as_ref().filter(|stored| site.desired == Some(stored.report.applied));
        let Some((stored, before)) =
            stored.and_then(|stored| Some((stored, AppliedBundleInfo::from_stored_report(stored, after)?)))
        else {
            if self.comparisons.remove(name).is_some() && self.comparisons.is_empty() {
                self.decoded = None;
            }
            return false;
        };
        let revision = stored.report.applied;
        let is_current =
            |known: &&BundleComparison| (known.revision, &known.before, &known.after) == (revision, &before, after);
        if let Some(known) = self.comparisons.get(name).filter(is_current) {
            return known.differs;
        }
        if self.decoded.as_ref().is_none_or(|decoded| decoded.id != revision) {
            self.decoded = state.revision(revision);
        }
        let items = |labels: &Labels| {
            let (bundle, _) = self.decoded.as_ref()?.expanded_bundle(PlaceholderValues { name, labels }).ok()?;
            Some(BundleVersion::of(&bundle).items)
        };
        let differs = match &before {
            AppliedBundleInfo::Labels(before) => items(before) != items(after),
            AppliedBundleInfo::Digest(_) => {
                !items(after).is_some_and(|items| stored.report.details.matches_bundle_digest(items))
            }
        };
        let comparison = BundleComparison { revision, before, after: after.clone(), differs };
        self.comparisons.insert(name.clone(), comparison);
        differs
    }
}
