//! Decides what the hub offers a site next: the site's target revision, or only content to download ahead of the site's
//! maintenance window.

use std::sync::Arc;

use agent_core::fleet::blob::BlobRef;
use agent_core::fleet::delivery::BundleVersion;
use agent_core::fleet::desired::RevisionId;
use agent_core::fleet::window::prefetch;
use agent_core::state::State;

use super::bundles::{BundleSource, SiteBundle};
use crate::wan::fleet::Fleet;

/// What the hub has offered on one stream.
pub(super) struct StreamOfferState {
    /// The last offered bundle, or else the bundle that the site had when it opened the stream.
    pub version: BundleVersion,
    /// The inputs of the last offered bundle.
    pub source: Option<BundleSource>,
    /// The last list of blobs to prefetch.
    pub prefetch: Vec<BlobRef>,
    /// The value of `version.revision` before the last change to the offered items; `None` if the items have not
    /// changed on this stream.
    pub changed_from: Option<RevisionId>,
}

/// What the hub should offer a site now.
pub(super) struct NextOffer {
    /// The site's target. `None` while the target waits for a maintenance window.
    pub source: Option<BundleSource>,
    pub prefetch: Vec<BlobRef>,
}

impl Fleet {
    /// Returns the next offer for a site. Returns `None` if the site has already received that offer, if the site has
    /// no target revision, or if the hub cannot compute the site's bundle for that revision.
    pub(super) async fn next_offer(
        &self,
        state: &Arc<State>,
        site: &str,
        offered: &StreamOfferState,
    ) -> Option<NextOffer> {
        let (target, record) = (self.target_bundle_source(state, site).await?, self.site(site)?);
        let next = match self.window_status(site, &record) {
            None => NextOffer { source: Some(target), prefetch: Vec::new() },
            Some(_) => {
                let (bundle, targets) = (target.bundle(site), self.current_targets(state)?);
                let (from, to) = (offered.version, bundle.position);
                let window = self.window_delaying_revision_change(
                    (site, &record),
                    targets.rollout(),
                    from.revision,
                    to.revision,
                );
                match window.is_some() && from.items != to.items {
                    true => NextOffer {
                        source: None,
                        prefetch: self.blobs_to_prefetch_for_target(state, site, offered, &bundle).await,
                    },
                    false => NextOffer {
                        source: Some(target),
                        prefetch: self.blobs_to_prefetch_for_rollout(state, site, &bundle).await,
                    },
                }
            }
        };
        (next.source.is_some() && next.source != offered.source || next.prefetch != offered.prefetch).then_some(next)
    }

    /// Whether a site's maintenance window closed before the site reported that it had applied the offered change. If
    /// the offered items changed but the revision did not, the change counts as not applied, because a report cannot
    /// show such a change.
    pub(super) fn has_offer_expired(&self, site: &str, offered: &StreamOfferState) -> bool {
        if !self.has_windows() {
            return false;
        }
        let (Some(from), Some(record)) = (offered.changed_from, self.site(site)) else { return false };
        let Some(targets) = self.current_targets(&self.deps.store.snapshot()) else { return false };
        let to = offered.version.revision;
        self.window_delaying_revision_change((site, &record), targets.rollout(), from, to).is_some()
            && (from == to || self.report(site).is_none_or(|stored| stored.report.applied != to))
    }

    /// The blobs to prefetch while a site's target revision waits for the site's maintenance window.
    async fn blobs_to_prefetch_for_target(
        &self,
        state: &Arc<State>,
        site: &str,
        offered: &StreamOfferState,
        target: &Arc<SiteBundle>,
    ) -> Vec<BlobRef> {
        // Prefetch nothing if the site has rejected or reverted the target, because another offer would clear the
        // site's rejection. Also detect a revert that the site has not reported yet: the report then still lists the
        // target as applied, while `offered` has a different revision.
        let revision = target.position.revision;
        let has_refused = self.report(site).is_some_and(|stored| {
            let has_reverted = stored.report.applied == revision && offered.version.revision != revision;
            has_reverted || stored.report.rejected.as_ref().is_some_and(|rejected| rejected.revision == revision)
        });
        if has_refused {
            return Vec::new();
        }
        let present = self.offered_bundle(state, site, offered, target).await;
        prefetch::select(&target.bundle.items, present.as_ref().map(|bundle| &bundle.blobs))
    }

    /// The blobs to prefetch for a rollout that has not selected the site yet.
    async fn blobs_to_prefetch_for_rollout(&self, state: &Arc<State>, site: &str, target: &SiteBundle) -> Vec<BlobRef> {
        let upcoming = self.upcoming_bundle(state, site).await;
        upcoming.map(|upcoming| prefetch::select(&upcoming.bundle.items, Some(&target.blobs))).unwrap_or_default()
    }

    pub(super) async fn target_bundle_source(&self, state: &Arc<State>, site: &str) -> Option<BundleSource> {
        let bundles = &self.delivery.bundles;
        bundles.load_bundle_source(state, self.target_revision(state, site)?, site, self.site(site)?).await
    }

    /// The site's bundle in the active rollout, if the site has a maintenance window and may prefetch that bundle.
    pub(super) async fn upcoming_bundle(&self, state: &Arc<State>, site: &str) -> Option<Arc<SiteBundle>> {
        let (targets, record) = (self.current_targets(state)?, self.site(site)?);
        let rollout = targets.rollout();
        self.window_status(site, &record).filter(|_| rollout.is_worth_prefetching(site, &record.labels))?;
        Some(self.delivery.bundles.load_bundle_source(state, rollout.to, site, record).await?.bundle(site))
    }

    /// Returns the bundle that `offered.version` identifies, if the hub can still compute that bundle.
    pub(super) async fn offered_bundle(
        &self,
        state: &Arc<State>,
        site: &str,
        offered: &StreamOfferState,
        target: &Arc<SiteBundle>,
    ) -> Option<Arc<SiteBundle>> {
        if let Some(source) = &offered.source {
            return Some(source.bundle(site));
        }
        if target.position.items == offered.version.items {
            return Some(Arc::clone(target));
        }
        let source =
            self.delivery.bundles.load_bundle_source(state, offered.version.revision, site, self.site(site)?).await?;
        Some(source.bundle(site)).filter(|bundle| bundle.position == offered.version)
    }
}
