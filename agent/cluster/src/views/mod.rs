//! Materialized views: local copies of remote data, kept current by subscriptions.
//!
//! A client agent subscribes to data on its servers, and a server subscribes to data in other datacenters. Each view
//! has one task, which polls the view's [`Upstream`]. A poll is a forwarded HTTP request, so it is authorized, routed
//! and limited like any other request. The subscription rules are in [`agent_query_rules::subscription`].
//!
//! Views are limited in number and size. An unused view stops polling but keeps its contents, so that the agent can
//! serve them during an outage. Keeping the contents also makes it cheap to subscribe again.

mod poller;
#[cfg(test)]
mod tests;
mod upstream;
pub mod wire;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use agent_core::Instant;
use agent_core::digest::Digest;
use agent_core::state::tables::{Index, UnixMs};
use agent_query_rules::subscription::Subject;
use agent_query_rules::subscription::status::{QueryAction, SubscriptionState, SubscriptionStatus, ViewQuery};
use agent_query_rules::subscription::view::View;
use agent_runtime::env::Env;
use agent_runtime::telemetry::{Counter, Metrics};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::sleep_until;

use crate::client::CachedResponse;
use crate::load_shedding::ResponseBudget;
use poller::Poller;
pub use upstream::Upstream;

/// The estimated memory use of each view, in bytes. The maximum number of views is the total size limit divided by this
/// value.
const ESTIMATED_BYTES_PER_VIEW: usize = 64 << 10;

/// The maximum number of subscriptions to one remote datacenter. Each subscription occupies one stream of a site
/// connection.
const REMOTE_SUBSCRIPTIONS_MAX: usize = 32;

/// Selects the remote data that a view subscribes to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ViewSource {
    /// The instances of a service, which are updated by deltas.
    Instances(Subject),
    /// The response to a blocking query with this path and query string. Each update replaces the whole response.
    Response(String),
}

/// Identifies a view.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ViewKey {
    /// On a server, the remote datacenter that holds the data. Empty on a client agent.
    pub datacenter: String,
    /// The remote data that the view subscribes to.
    pub source: ViewSource,
    /// The secret of the ACL token.
    pub token: String,
    /// The token's permissions on this server, as a digest and a modify index.
    ///
    /// When a site subscribes to data at its hub, the hub never sees the token itself, so it cannot notice that the
    /// token's permissions have changed. With the permissions in the key, such a change leads to a new view.
    pub local_permissions: Option<(Digest, Index)>,
}

/// The data of a view.
pub enum ViewData {
    /// The service instances of a [`ViewSource::Instances`] view.
    Instances(Box<View>),
    /// The latest HTTP response of a [`ViewSource::Response`] view.
    Response(CachedResponse),
}

/// One version of a view.
pub struct ViewContents {
    /// The service instances or the HTTP response.
    pub data: ViewData,
    /// The `X-Consul-Index` of the data.
    pub index: Index,
    /// When the subscription's ACL token expires.
    pub expires_ms: Option<UnixMs>,
}

impl ViewContents {
    /// The instances, if this is a view of instances.
    pub fn as_instances_view(&self) -> Option<&View> {
        if let ViewData::Instances(view) = &self.data { Some(view) } else { None }
    }

    fn permissions_digest(&self) -> Option<Digest> {
        self.as_instances_view()?.cursor.permissions
    }

    /// Whether the service instances have not changed since `index`. This can be true even if the view has a higher
    /// index, because an update may advance the index without changing any instance.
    fn is_unchanged_since(&self, index: Index) -> bool {
        self.as_instances_view().is_some_and(|view| (view.changed_index..=view.index).contains(&index))
    }

    fn is_empty_or_not_found(&self) -> bool {
        match &self.data {
            ViewData::Instances(view) => view.is_empty(),
            ViewData::Response(response) => response.is_negative(),
        }
    }

    fn size_bytes(&self) -> usize {
        match &self.data {
            ViewData::Instances(view) => view.memory_bytes(),
            ViewData::Response(response) => response.size_bytes(),
        }
    }
}

/// The contents of a view at one moment.
pub struct ViewSnapshot {
    /// The latest version of the view that this agent has received.
    pub contents: Arc<ViewContents>,
    /// How long the contents may have been out of date; `None` if they are current.
    pub outdated: Option<Duration>,
}

struct ViewSlot {
    status: SubscriptionStatus,
    contents: Option<Arc<ViewContents>>,
    used: Instant,
    /// The notifier that wakes the view's [`Subscription`]s, each of which holds one reference to it.
    changed: Arc<Notify>,
    task: AbortHandle,
}

impl ViewSlot {
    fn has_users(&self) -> bool {
        Arc::strong_count(&self.changed) > 1
    }

    fn has_data(&self) -> bool {
        self.contents.as_ref().is_some_and(|contents| !contents.is_empty_or_not_found())
    }

    fn is_polling(&self) -> bool {
        !matches!(self.status.link, SubscriptionState::Idle | SubscriptionState::Rejected)
    }

    fn size_bytes(&self) -> usize {
        self.contents.as_ref().map_or(0, |contents| contents.size_bytes())
    }
}

impl Drop for ViewSlot {
    fn drop(&mut self) {
        self.task.abort();
        self.changed.notify_waiters();
    }
}

#[derive(Default)]
struct ViewTable {
    slots: BTreeMap<Arc<ViewKey>, ViewSlot>,
    bytes: usize,
    is_closed: bool,
}

impl ViewTable {
    fn remove(&mut self, key: &ViewKey) {
        self.bytes -= self.slots.remove(key).map_or(0, |slot| slot.size_bytes());
    }

    fn retain(&mut self, keeps: impl Fn(&ViewKey, &ViewSlot) -> bool) {
        self.slots.retain(|key, slot| keeps(key, slot));
        self.bytes = self.slots.values().map(ViewSlot::size_bytes).sum();
    }

    /// Evicts the least recently used view for which `selects` returns true. Returns whether a view was evicted. A view
    /// with waiting requests is skipped. Empty views are evicted first, so that lookups of nonexistent names do not
    /// displace views that are needed during an outage.
    fn evict_one(&mut self, selects: impl Fn(&ViewKey, &ViewSlot) -> bool) -> bool {
        let unused = self.slots.iter().filter(|(key, slot)| !slot.has_users() && selects(key, slot));
        let oldest = unused.min_by_key(|(_, slot)| (slot.has_data(), slot.used)).map(|(key, _)| Arc::clone(key));
        oldest.map(|key| self.remove(&key)).is_some()
    }

    fn make_room_for_subscription(&mut self, datacenter: &str) -> bool {
        let competes = |key: &ViewKey, slot: &ViewSlot| key.datacenter == datacenter && slot.is_polling();
        datacenter.is_empty()
            || self.slots.iter().filter(|(key, slot)| competes(key, slot)).count() < REMOTE_SUBSCRIPTIONS_MAX
            || self.evict_one(competes)
    }
}

/// Statistics about the views, for metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct ViewStats {
    /// The number of views that are current.
    pub live: usize,
    /// The number of views whose subscription is connecting or failing.
    pub disconnected: usize,
    /// The number of views that are not being updated.
    pub idle: usize,
    /// The approximate memory of all views.
    pub bytes: usize,
    /// The total size of all updates so far, as transferred.
    pub received_bytes: u64,
}

/// All views of an agent.
pub struct Views {
    env: Env,
    metrics: Arc<Metrics>,
    node: String,
    bytes_max: usize,
    /// Limits the updates that are being received or decoded.
    budget: ResponseBudget,
    table: Mutex<ViewTable>,
    received_bytes: AtomicU64,
}

impl Views {
    /// Creates an empty set of views for the agent of `node`.
    pub fn new(env: Env, metrics: Arc<Metrics>, node: &str, bytes_max: usize, budget: ResponseBudget) -> Arc<Views> {
        let (table, received_bytes) = Default::default();
        Arc::new(Views { env, metrics, node: node.to_owned(), bytes_max, budget, table, received_bytes })
    }

    fn table(&self) -> MutexGuard<'_, ViewTable> {
        self.table.lock()
    }

    /// The limit on the total size of all views.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Returns a handle to a view, and starts the view's subscription if necessary. Returns `None` if there is no
    /// capacity for the view.
    pub fn subscribe(self: &Arc<Self>, key: ViewKey, upstream: &Upstream) -> Option<Subscription> {
        let now = self.env.now();
        let mut table = self.table();
        let known = table.slots.get_key_value(&key).map(|(key, slot)| (Arc::clone(key), slot.status.link));
        let (key, link) = known.map_or_else(|| (Arc::new(key), None), |(key, link)| (key, Some(link)));
        let start = |changed: &Arc<Notify>| Poller::spawn(self, &key, changed, upstream);
        if matches!(link, None | Some(SubscriptionState::Idle))
            && (table.is_closed || !table.make_room_for_subscription(&key.datacenter))
        {
            return None;
        }
        if link.is_none() {
            if table.slots.len() >= self.bytes_max / ESTIMATED_BYTES_PER_VIEW && !table.evict_one(|_, _| true) {
                return None;
            }
            let changed = Arc::new(Notify::new());
            let slot = ViewSlot {
                status: SubscriptionStatus::new(now),
                contents: None,
                used: now,
                task: start(&changed),
                changed,
            };
            table.slots.insert(Arc::clone(&key), slot);
        }
        let slot = table.slots.get_mut(&*key)?;
        if link == Some(SubscriptionState::Idle) {
            std::mem::replace(&mut slot.task, start(&slot.changed)).abort();
            slot.status.link = SubscriptionState::Connecting;
        }
        let changed = Arc::clone(&slot.changed);
        let connect_grace = upstream.timing().connect_grace;
        Some(Subscription { views: Arc::clone(self), key, changed, connect_grace })
    }

    /// Returns the contents of a view, even if they are stale. Does not mark the view as used.
    pub fn peek(&self, key: &ViewKey) -> Option<ViewSnapshot> {
        self.snapshot_of_slot(self.table().slots.get(key)?)
    }

    fn snapshot_of_slot(&self, slot: &ViewSlot) -> Option<ViewSnapshot> {
        let is_valid =
            |contents: &Arc<ViewContents>| contents.expires_ms.is_none_or(|ms| self.env.clock.wall_ms() < ms);
        let outdated = (slot.status.link != SubscriptionState::Live).then(|| slot.status.view_age(self.env.now()));
        Some(ViewSnapshot { contents: slot.contents.clone().filter(is_valid)?, outdated })
    }

    /// Evicts the views of a token that is no longer valid. `datacenter` has the same meaning as the field in
    /// [`ViewKey`].
    pub fn evict_token(&self, datacenter: &str, token: &str) {
        let is_affected = |key: &ViewKey| key.token == token && key.datacenter == datacenter;
        // Do not evict a view in the `Rejected` state, because that view holds the backoff for the next subscription
        // attempt.
        self.table().retain(|key, slot| !is_affected(key) || slot.status.link == SubscriptionState::Rejected);
    }

    /// Evicts all views. Blocking queries that were waiting on the views are forwarded instead.
    pub fn clear(&self) {
        self.table().retain(|_, _| false);
    }

    /// Ends all subscriptions permanently.
    pub fn close(&self) {
        self.table().is_closed = true;
        self.clear();
    }

    /// The current statistics of the views.
    pub fn stats(&self) -> ViewStats {
        let table = self.table();
        let count =
            |links: &[SubscriptionState]| table.slots.values().filter(|slot| links.contains(&slot.status.link)).count();
        ViewStats {
            live: count(&[SubscriptionState::Live]),
            disconnected: count(&[SubscriptionState::Connecting, SubscriptionState::Down]),
            idle: count(&[SubscriptionState::Idle]),
            bytes: table.bytes,
            received_bytes: self.received_bytes.load(Ordering::Relaxed),
        }
    }
}

/// A handle to a view that is in use. While the handle exists, the view is never evicted to make room for another.
pub struct Subscription {
    views: Arc<Views>,
    key: Arc<ViewKey>,
    changed: Arc<Notify>,
    connect_grace: Duration,
}

impl Subscription {
    fn with_view_slot<T>(&self, act: impl FnOnce(&mut ViewSlot) -> T) -> Option<T> {
        self.views.table().slots.get_mut(&*self.key).filter(|slot| Arc::ptr_eq(&slot.changed, &self.changed)).map(act)
    }

    /// The contents, if they are current.
    pub fn current_contents(&self) -> Option<Arc<ViewContents>> {
        let reading = self.with_view_slot(|slot| self.views.snapshot_of_slot(slot))??;
        reading.outdated.is_none().then_some(reading.contents)
    }

    /// Whether the view has contents, however old.
    pub fn has_contents(&self) -> bool {
        self.with_view_slot(|slot| slot.contents.is_some()) == Some(true)
    }

    /// Counts a response that was served from this view, for metrics.
    pub fn count_view_hit(&self) {
        self.views.metrics.increment(Counter::ViewHit);
    }

    /// Runs a blocking query: waits until the view can serve data newer than `index`. The wait also ends when the
    /// token's permissions change or `deadline` passes. Returns `None` if the query must be forwarded.
    pub async fn wait_for_newer_data(
        &self,
        index: Index,
        deadline: tokio::time::Instant,
        accepts_outdated: bool,
    ) -> Option<ViewSnapshot> {
        let mut permissions = None;
        let mut grace_ends = None;
        let mut is_blocked = false;
        loop {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            let (status, reading) = self.with_view_slot(|slot| (slot.status, self.views.snapshot_of_slot(slot)))?;
            let now = tokio::time::Instant::now();
            grace_ends =
                (status.link == SubscriptionState::Connecting).then(|| grace_ends.unwrap_or(now + self.connect_grace));
            let current = reading.as_ref().map(|reading| reading.contents.permissions_digest());
            let is_rebuilt = current.is_some_and(|current| *permissions.get_or_insert(current) != current);
            let is_due = now >= deadline;
            let query = ViewQuery {
                index,
                accepts_outdated,
                is_due: is_due || is_rebuilt,
                is_impatient: grace_ends.is_some_and(|ends| now >= ends) || index > 0 && is_due,
            };
            // The view's index can advance although its data has not changed. A server would not wake a waiting query
            // for that, so the view must not either. So if this query is already waiting and the data is unchanged,
            // pretend that the view is still at the query's `index`.
            let contents = reading.as_ref().map(|reading| &reading.contents);
            let position =
                contents.map(|data| if is_blocked && data.is_unchanged_since(index) { index } else { data.index });
            is_blocked = position == Some(index);
            match status.action_for_query(position, query) {
                QueryAction::Serve => return reading,
                QueryAction::Forward => return None,
                // Drop the snapshot, so that a waiting query does not keep an old version of the view in memory.
                QueryAction::Wait => drop(reading),
            }
            let wakes = [Some(deadline), grace_ends].into_iter().flatten().filter(|at| *at > now).min();
            tokio::select! {
                biased;
                () = changed => {}
                () = sleep_until(wakes?) => {}
            }
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.with_view_slot(|slot| slot.used = self.views.env.now());
    }
}
