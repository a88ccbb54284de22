//! Delivers the desired state from a hub to its sites. The rules are in [`agent_core::fleet::delivery`] and
//! [`agent_core::fleet::applied`].
//!
//! ```text
//! bundles.rs  at the hub: decodes each revision once, and computes the bundles and their differences
//! offer.rs    at the hub: decides whether a site gets its target now, and what it downloads ahead of its window
//! send.rs     at the hub: sends updates and chunks to one site
//! receive.rs  at the site: subscribes, and keeps the hub's latest offer
//! apply.rs    at the site: the leader transfers, validates and applies the offer, and reverts local changes
//! confirm.rs  at the site: the leader confirms a new bundle, or returns to the last confirmed one
//! ```
//!
//! Before a hub server sends an update, it confirms with the Raft leader that its own state is current. A site
//! therefore never needs to compare indexes, and needs no special handling for a hub that was restored from a backup.

mod apply;
mod bundles;
mod confirm;
mod offer;
mod receive;
mod send;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use agent_core::fleet::applied::confirmation::Reachability;
use agent_core::fleet::applied::limits::SiteLimits;
use agent_core::fleet::report::RejectedRevision;
use agent_runtime::task::spawn_blocking;
use tokio::sync::{Mutex, watch};

use super::Fleet;

/// The maximum amount of data, in bytes, that `run_cpu_work` processes directly on the async runtime.
const INLINE_WORK_BYTES_MAX: u64 = 128 << 10;

/// One server's delivery state, as a hub and as a site.
#[derive(Default)]
pub(super) struct Delivery {
    bundles: bundles::BundleCache,
    /// The number of the last read barrier that was started.
    barriers_started: AtomicU64,
    /// The number of the last read barrier that succeeded. The lock is held during a barrier.
    barriers_done: Mutex<u64>,
    /// The limits on what this site accepts from its hub; `None` until the agent has set the limits. No bundle is
    /// accepted until then.
    limits: watch::Sender<Option<Arc<SiteLimits>>>,
    offer: watch::Sender<Option<Arc<receive::Offer>>>,
    rejected: watch::Sender<Option<RejectedRevision>>,
    /// The result of this server's latest test of the uplink.
    last_uplink_test: parking_lot::Mutex<Option<Reachability>>,
    new_connections_blocked: watch::Sender<bool>,
    /// Signals that this site may have reverted a bundle.
    reverts: watch::Sender<()>,
}

impl Fleet {
    /// Sets the limits on what this site accepts from its hub. A previously rejected bundle is then validated again.
    pub fn set_site_limits(&self, limits: SiteLimits) {
        self.delivery.limits.send_replace(Some(Arc::new(limits)));
    }

    /// Watches the limits on what this site accepts from its hub.
    pub(super) fn site_limits(&self) -> watch::Receiver<Option<Arc<SiteLimits>>> {
        self.delivery.limits.subscribe()
    }

    /// Whether the site's limits allow the hub to replace the plugin `name`. See [`SiteLimits::may_replace_plugin`].
    pub fn hub_may_replace_plugin(&self, name: &str) -> bool {
        self.delivery.limits.borrow().as_ref().is_some_and(|limits| limits.may_replace_plugin(name))
    }

    /// Returns a receiver for the revision that this site has rejected. The value is cleared when that revision stops
    /// being the hub's target. The value is meaningful only on the site's leader.
    pub(crate) fn rejected_revision(&self) -> watch::Receiver<Option<RejectedRevision>> {
        self.delivery.rejected.subscribe()
    }

    /// The one hub from which this site takes its desired state.
    pub fn desired_state_hub(&self) -> Option<String> {
        let limits = self.delivery.limits.borrow().clone()?;
        self.deps.store.read(|state| state.desired_state_hub(limits.hub.as_deref()))
    }
}

/// Runs work that decodes or hashes about `bytes` of data, without blocking the runtime for long.
async fn run_cpu_work<T: Send + 'static>(bytes: u64, work: impl FnOnce() -> T + Send + 'static) -> T {
    if bytes <= INLINE_WORK_BYTES_MAX {
        return work();
    }
    match spawn_blocking(work).await.map_err(|error| error.try_into_panic()) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The task was canceled, which means that the runtime is shutting down.
        Err(Err(_)) => std::future::pending().await,
    }
}
