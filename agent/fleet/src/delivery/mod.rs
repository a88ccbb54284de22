//! Delivers the desired state from a hub to its sites. The rules are in [`agent_fleet_records::delivery`] and
//! [`agent_fleet_records::applied`]. An offer is the bundle that a hub currently wants a site to apply.
//!
//! ```text
//! bundles.rs  at the hub: decodes each revision once, and computes the bundles and their differences
//! offer.rs    at the hub: decides whether a site gets its target revision now, or prefetches it for a later window
//! send.rs     at the hub: sends updates and chunks to one site
//! receive.rs  at the site: subscribes, and keeps the hub's latest offer
//! apply.rs    at the site: the leader transfers, validates and applies the offer, and reverts local changes
//! confirm.rs  at the site: the leader confirms a new bundle, or reverts it
//! ```
//!
//! Before a hub server sends an update, it confirms with the Raft leader that its own state is current. A site can
//! therefore treat every update as the latest, without comparing indexes. Because it compares no indexes, the site also
//! needs no special case for a hub that was restored from a backup.

mod apply;
mod bundles;
mod confirm;
mod offer;
mod receive;
mod send;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_fleet_records::applied::AppliedRecords;
use agent_fleet_records::applied::confirmation::UplinkTestResult;
use agent_fleet_records::applied::limits::SiteLimits;
use agent_fleet_records::applied::upcoming::UpcomingRecords;
use agent_monitor_rules::node_status::problem::RejectedRevision;
use agent_runtime::task::spawn_blocking;
use tokio::sync::{Mutex, watch};

use crate::context::Context;
use crate::dialer::HubDialer;
use crate::records::Registry;
use crate::reporting::ReceivedNodeStatuses;
use crate::reports::Reports;
use crate::windows::MaintenanceWindows;

pub use bundles::BundleCache;

/// The maximum amount of data, in bytes, that `run_cpu_work` processes directly on the async runtime.
const INLINE_INPUT_BYTES_MAX: u64 = 128 << 10;

/// A hub server's side of delivery.
pub(crate) struct BundleSender {
    context: Arc<Context>,
    registry: Arc<Registry>,
    windows: Arc<MaintenanceWindows>,
    bundles: Arc<BundleCache>,
    reports: Arc<Reports>,
    /// The sequence number of the last read barrier that was started.
    barriers_started: AtomicU64,
    /// The sequence number of the last read barrier that succeeded.
    ///
    /// The mutex also lets tasks share a barrier. A task holds the mutex while it runs a barrier, so other tasks queue
    /// up. When a queued task gets the mutex, it skips its own barrier if one has started and succeeded during its
    /// wait.
    barriers_done: Mutex<u64>,
}

impl BundleSender {
    pub(crate) fn new(
        context: &Arc<Context>,
        registry: &Arc<Registry>,
        windows: &Arc<MaintenanceWindows>,
        bundles: &Arc<BundleCache>,
        reports: &Arc<Reports>,
    ) -> Arc<Self> {
        Arc::new(BundleSender {
            context: Arc::clone(context),
            registry: Arc::clone(registry),
            windows: Arc::clone(windows),
            bundles: Arc::clone(bundles),
            reports: Arc::clone(reports),
            barriers_started: AtomicU64::default(),
            barriers_done: Mutex::default(),
        })
    }
}

/// A site's side of delivery: the hub's latest offer, and what became of it.
pub struct BundleReceiver {
    context: Arc<Context>,
    dialer: Arc<HubDialer>,
    statuses: Arc<ReceivedNodeStatuses>,
    /// The limits on what this site accepts from its hub; `None` until the agent has set the limits. No bundle is
    /// accepted until then.
    limits: watch::Sender<Option<Arc<SiteLimits>>>,
    offer: watch::Sender<Option<Arc<receive::BundleOffer>>>,
    rejected: watch::Sender<Option<RejectedRevision>>,
    /// The revision whose releases this server runs, or has failed to run.
    settled_releases: parking_lot::Mutex<Option<RevisionId>>,
    /// The result of this server's latest test of the uplink.
    last_uplink_test: parking_lot::Mutex<Option<UplinkTestResult>>,
    new_connections_blocked: watch::Sender<bool>,
    /// Signaled after each attempt to revert a bundle. A failed attempt counts too, because its Raft write may still
    /// have taken effect.
    reverts: watch::Sender<()>,
}

impl BundleReceiver {
    pub(crate) fn new(
        context: &Arc<Context>,
        dialer: &Arc<HubDialer>,
        statuses: &Arc<ReceivedNodeStatuses>,
    ) -> Arc<Self> {
        Arc::new(BundleReceiver {
            context: Arc::clone(context),
            dialer: Arc::clone(dialer),
            statuses: Arc::clone(statuses),
            limits: watch::Sender::default(),
            offer: watch::Sender::default(),
            rejected: watch::Sender::default(),
            settled_releases: parking_lot::Mutex::default(),
            last_uplink_test: parking_lot::Mutex::default(),
            new_connections_blocked: watch::Sender::default(),
            reverts: watch::Sender::default(),
        })
    }

    /// Sets the limits on what this site accepts from its hub. A previously rejected bundle is then validated again.
    pub fn set_site_limits(&self, limits: SiteLimits) {
        self.limits.send_replace(Some(Arc::new(limits)));
    }

    /// Watches the limits on what this site accepts from its hub.
    pub(super) fn site_limits(&self) -> watch::Receiver<Option<Arc<SiteLimits>>> {
        self.limits.subscribe()
    }

    /// Whether the site's limits allow the hub to replace the plugin `name`. See [`SiteLimits::may_replace_plugin`].
    pub fn hub_may_replace_plugin(&self, name: &str) -> bool {
        self.limits.borrow().as_ref().is_some_and(|limits| limits.may_replace_plugin(name))
    }

    /// Returns a channel that reports which revision this site has rejected. The rejection is cleared when the hub no
    /// longer offers that revision. Meaningful only on the site's leader.
    pub(crate) fn watch_rejected_revision(&self) -> watch::Receiver<Option<RejectedRevision>> {
        self.rejected.subscribe()
    }

    /// Records the revision whose releases this server runs or has failed to run; `None` while it is updating.
    pub fn set_settled_releases(&self, revision: Option<RevisionId>) {
        let has_changed = std::mem::replace(&mut *self.settled_releases.lock(), revision) != revision;
        self.rejected.send_if_modified(|rejected| has_changed && rejected.is_some());
    }

    /// The rejection to report. It is not final while this server installs the rejected revision's releases.
    pub fn final_rejection(&self, state: &State) -> Option<RejectedRevision> {
        let rejected = self.rejected.borrow().clone()?;
        let due = state.upcoming_releases().and_then(|upcoming| upcoming.due);
        due.is_none_or(|(revision, _)| *self.settled_releases.lock() == Some(revision)).then_some(rejected)
    }

    /// Whether `fleet.hub` is unset or names `hub`.
    pub(crate) async fn permits_hub(&self, hub: &str) -> bool {
        let mut limits = self.limits.subscribe();
        let limits = limits.wait_for(Option::is_some).await;
        limits.is_ok_and(|limits| limits.iter().flat_map(|limits| &limits.hub).all(|configured| configured == hub))
    }

    /// The one hub from which this site takes its desired state.
    pub fn managing_hub(&self) -> Option<String> {
        let limits = self.limits.borrow().clone()?;
        self.context.store.read(|state| state.managing_hub(limits.hub.as_deref()))
    }
}

/// Runs work that decodes or hashes about `bytes` of data, without blocking the runtime for long.
async fn run_cpu_work<T: Send + 'static>(bytes: u64, work: impl FnOnce() -> T + Send + 'static) -> T {
    if bytes <= INLINE_INPUT_BYTES_MAX {
        return work();
    }
    match spawn_blocking(work).await.map_err(|error| error.try_into_panic()) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The task was canceled, which means that the runtime is shutting down.
        Err(Err(_)) => std::future::pending().await,
    }
}
