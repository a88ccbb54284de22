//! Decides what the hub offers a site next: the site's target revision, or only content to download ahead of the site's
//! maintenance window.

use std::sync::Arc;

use agent_core::state::State;
use agent_core::state::blob::BlobRef;
use agent_core::state::bundle::RevisionId;
use agent_fleet_records::applied::upcoming::ReleaseManifests;
use agent_fleet_records::delivery::BundleVersion;
use agent_fleet_records::window::prefetch;

use super::BundleSender;
use super::bundles::{BundleSource, SiteBundle};

/// What a site downloads ahead of its maintenance window.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Prefetch {
    pub blobs: Vec<BlobRef>,
    /// Boxed, because every connected site has a `Prefetch`, and few have releases to download.
    pub releases: Option<Box<ReleaseManifests>>,
}

impl Prefetch {
    fn between(present: Option<&SiteBundle>, upcoming: &SiteBundle) -> Prefetch {
        let releases = ReleaseManifests::of(&upcoming.bundle.items);
        let is_new = releases != present.map(|present| ReleaseManifests::of(&present.bundle.items)).unwrap_or_default();
        let blobs = prefetch::select_blobs(&upcoming.bundle.items, present.map(|present| &present.blobs));
        Prefetch { blobs, releases: is_new.then(|| Box::new(releases)) }
    }
}

/// What the hub has sent so far on one site's subscription to its desired state.
pub(super) struct DeliveryStreamState {
    /// The last offered bundle, or else the bundle that the site had when it opened the stream.
    pub version: BundleVersion,
    /// The revision and site record from which the last offered bundle was computed.
    pub source: Option<BundleSource>,
    /// What the site was last told to prefetch.
    pub prefetch: Prefetch,
    /// The revision that `version` had before the last update that changed the site's bundle items. `None` if no update
    /// on this stream has changed the items.
    pub changed_from: Option<RevisionId>,
}

/// What the hub should offer a site now.
pub(super) struct NextBundleOffer {
    /// The source of the bundle that the site should apply. `None` while that bundle waits for a maintenance window.
    pub source: Option<BundleSource>,
    pub prefetch: Prefetch,
}

impl BundleSender {
    /// Returns what to send to a site next: a bundle to apply, blobs to prefetch, or both.
    ///
    /// Returns `None` if there is nothing new to send. Also returns `None` if the site has no target revision, or if
    /// the hub cannot compute the site's bundle.
    pub(super) async fn next_bundle_offer(
        &self,
        state: &Arc<State>,
        site: &str,
        offered: &DeliveryStreamState,
    ) -> Option<NextBundleOffer> {
        let target = self.load_target_bundle_source(state, site).await?;
        let record = self.registry.target(site)?;
        let next = match self.windows.window_status(site, &record) {
            None => NextBundleOffer { source: Some(target), prefetch: Prefetch::default() },
            Some(_) => {
                let bundle = target.bundle_for_site(site);
                let targets = self.registry.current_target_revisions(state)?;
                let from = offered.version;
                let to = bundle.position;
                let window = self.windows.window_blocking_revision_change(
                    (site, &record),
                    targets.rollout(),
                    from.revision,
                    to.revision,
                );
                match window.is_some() && from.items != to.items {
                    true if self.revision_lost_in_repair(state, site, from.revision).is_some() => NextBundleOffer {
                        source: self.load_source_from_before_repair(state, site).await,
                        prefetch: Prefetch::default(),
                    },
                    true => NextBundleOffer {
                        source: None,
                        prefetch: self.blobs_to_prefetch_for_target(state, site, offered, &bundle).await,
                    },
                    false => NextBundleOffer {
                        source: Some(target),
                        prefetch: self.blobs_to_prefetch_for_rollout(state, site, &bundle).await,
                    },
                }
            }
        };
        (next.source.is_some() && next.source != offered.source || next.prefetch != offered.prefetch).then_some(next)
    }

    /// Whether the offer has expired: the site's maintenance window closed before the site reported the offered bundle
    /// as applied.
    ///
    /// An offer can have new items but the same revision number, for example after the site's labels have changed. The
    /// site reports only the revision number, so the hub cannot tell whether the site has applied the new items. An
    /// offer with an unchanged revision number therefore always expires when the window closes.
    pub(super) fn has_offer_expired(&self, site: &str, offered: &DeliveryStreamState) -> bool {
        if !self.windows.has_maintenance_windows() {
            return false;
        }
        let (Some(from), Some(record)) = (offered.changed_from, self.registry.target(site)) else { return false };
        let Some(targets) = self.registry.current_target_revisions(&self.context.store.snapshot()) else {
            return false;
        };
        let to = offered.version.revision;
        self.windows.window_blocking_revision_change((site, &record), targets.rollout(), from, to).is_some()
            && (from == to || self.reports.report(site).is_none_or(|stored| stored.report.applied != to))
    }

    /// The blobs to prefetch while a site's target revision waits for the site's maintenance window.
    async fn blobs_to_prefetch_for_target(
        &self,
        state: &Arc<State>,
        site: &str,
        offered: &DeliveryStreamState,
        target: &Arc<SiteBundle>,
    ) -> Prefetch {
        // Prefetch nothing if the site has rejected or reverted the target revision. The hub would have to send the
        // list of blobs in an update, and any new update clears the site's record of the rejection.
        //
        // The site's last report can be older than a revert, and still name the target revision as applied. But
        // `offered` then already has another revision. `has_reverted` detects this mismatch.
        let revision = target.position.revision;
        let has_refused = self.reports.report(site).is_some_and(|stored| {
            let has_reverted = stored.report.applied == revision && offered.version.revision != revision;
            has_reverted || stored.report.rejected.as_ref().is_some_and(|rejected| rejected.revision == revision)
        });
        if has_refused {
            return Prefetch::default();
        }
        let present = self.offered_bundle(state, site, offered, target).await;
        Prefetch::between(present.as_deref(), target)
    }

    /// The blobs to prefetch for the active rollout's revision, before the rollout has reached the site.
    async fn blobs_to_prefetch_for_rollout(&self, state: &Arc<State>, site: &str, target: &SiteBundle) -> Prefetch {
        let upcoming = self.bundle_of_active_rollout(state, site).await;
        upcoming.map(|upcoming| Prefetch::between(Some(target), &upcoming)).unwrap_or_default()
    }

    /// The source of the bundle that the site had before a repair during the latest rollout.
    pub(super) async fn load_source_from_before_repair(&self, state: &Arc<State>, site: &str) -> Option<BundleSource> {
        let revision = self.revision_lost_in_repair(state, site, 0)?;
        self.bundles.load_bundle_source(state, revision, site, self.registry.target(site)?).await
    }

    pub(super) fn revision_lost_in_repair(&self, state: &State, site: &str, running: RevisionId) -> Option<RevisionId> {
        let record = self.registry.target(site)?;
        self.registry.current_target_revisions(state)?.rollout().revision_lost_in_repair(&record, running)
    }

    pub(super) async fn load_target_bundle_source(&self, state: &Arc<State>, site: &str) -> Option<BundleSource> {
        let bundles = &self.bundles;
        bundles
            .load_bundle_source(state, self.registry.target_revision(state, site)?, site, self.registry.target(site)?)
            .await
    }

    /// The site's bundle in the active rollout, if the site has a maintenance window and may prefetch that bundle.
    pub(super) async fn bundle_of_active_rollout(&self, state: &Arc<State>, site: &str) -> Option<Arc<SiteBundle>> {
        let targets = self.registry.current_target_revisions(state)?;
        let record = self.registry.target(site)?;
        let rollout = targets.rollout();
        self.windows.window_status(site, &record).filter(|_| rollout.should_site_prefetch(site, &record.labels))?;
        Some(self.bundles.load_bundle_source(state, rollout.to, site, record).await?.bundle_for_site(site))
    }

    /// Returns the bundle that `offered.version` identifies. Returns `None` if the hub cannot reproduce that bundle
    /// from its stored revisions and the site's current labels.
    pub(super) async fn offered_bundle(
        &self,
        state: &Arc<State>,
        site: &str,
        offered: &DeliveryStreamState,
        target: &Arc<SiteBundle>,
    ) -> Option<Arc<SiteBundle>> {
        if let Some(source) = &offered.source {
            return Some(source.bundle_for_site(site));
        }
        if target.position.items == offered.version.items {
            return Some(Arc::clone(target));
        }
        let source =
            self.bundles.load_bundle_source(state, offered.version.revision, site, self.registry.target(site)?).await?;
        Some(source.bundle_for_site(site)).filter(|bundle| bundle.position == offered.version)
    }
}
