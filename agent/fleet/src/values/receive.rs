//! The hub's side: receives the values of sites, and shares them between the hub's servers.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_cluster::wan::exchange::{SiblingRequest, read_message_up_to, split_message, write_message};
use agent_cluster::wan::site_connections::ServerName;
use agent_core::labels::{Labels, matches_selector};
use agent_core::state::tables::UnixMs;
use agent_fleet_rules::values::ReceivedBatch;
use agent_fleet_rules::values::exposition::Exposition;
use agent_fleet_rules::values::recent::{RecentValues, RecentValuesView, memory_limit_per_site_bytes};
use agent_fleet_rules::values::remote_write::{AttemptOutcome, PendingWrites, SampleCounts, WriteRequest};
use agent_fleet_rules::values::wire::{BatchPurpose, Receipt};
use agent_runtime::env::Stream;
use agent_uplink::Uplink;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::sleep;

use crate::connections::SiteChangeSubscription;
use crate::context::Context;
use crate::records::Registry;
use crate::siblings::send_sibling_request;

/// The size limit of a message between hub servers, in bytes. It exceeds the memory limit for one site's values, so all
/// of them fit in one message.
const SIBLING_MESSAGE_BYTES_MAX: usize = 4 << 20;

const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// How many sites a loop over all sites visits before it yields to other tasks.
const SITES_BETWEEN_YIELDS: usize = 32;

#[derive(Default)]
struct ValueTable {
    sites: BTreeMap<ServerName, RecentValues>,
    subscriptions: Vec<Weak<SiteChangeSubscription>>,
    /// What this server forwards by remote write.
    pending: PendingWrites,
    /// Wakes a site's stream when nothing of the site is pending anymore.
    streams: BTreeMap<ServerName, Arc<Notify>>,
}

/// The values of all sites, as this hub server knows them.
pub struct ReceivedValues {
    pub(super) context: Arc<Context>,
    registry: Arc<Registry>,
    table: Mutex<ValueTable>,
    /// Notified when values are stored. This wakes the task that expires old values.
    stored: Notify,
    /// Signals that there may be samples to forward.
    pub(super) queued: Notify,
}

/// The header of a values message between hub servers: the site's name, and an unused time, which keeps
/// the postcard layout.
type ValuesMessageHeader = (ServerName, Option<UnixMs>);

impl ValueTable {
    fn is_current_stream(&self, site: &str, wake: &Arc<Notify>) -> bool {
        self.streams.get(site).is_some_and(|current| Arc::ptr_eq(current, wake))
    }

    /// Forgets a site, and ends its series at the remote write receiver.
    fn remove_site(&mut self, site: &str, now_ms: UnixMs) {
        if let Some(write) = self.sites.remove(site).and_then(|values| values.into_last_write(now_ms)) {
            self.pending.push(site, write);
        }
    }

    /// Applies `change` to a site's recent values, and then trims them to the site's memory limit.
    fn update<T>(
        &mut self,
        site: &ServerName,
        now_ms: UnixMs,
        change: impl FnOnce(&mut RecentValues, &mut PendingWrites) -> T,
    ) -> T {
        let allowance = memory_limit_per_site_bytes(self.sites.len());
        let values = self.sites.entry(Arc::clone(site)).or_default();
        let result = change(values, &mut self.pending);
        values.trim(allowance, now_ms);
        result
    }

    /// Notifies the other hub servers of a site's new values, and of this server's progress in forwarding them.
    fn notify_siblings(&mut self, site: &ServerName) {
        self.subscriptions
            .retain(|subscription| subscription.upgrade().inspect(|open| open.mark_changed(site)).is_some());
    }
}

impl ReceivedValues {
    pub(crate) fn new(context: &Arc<Context>, registry: &Arc<Registry>) -> Arc<Self> {
        Arc::new(ReceivedValues {
            context: Arc::clone(context),
            registry: Arc::clone(registry),
            table: Mutex::default(),
            stored: Notify::default(),

            queued: Notify::default(),
        })
    }

    /// Visits every site that has values. Takes the lock separately for each site, and yields to other tasks after each
    /// batch of sites.
    async fn for_each_site(&self, mut visit: impl FnMut(&ServerName, &mut ValueTable)) {
        let names: Vec<ServerName> = self.table.lock().sites.keys().cloned().collect();
        for slice in names.chunks(SITES_BETWEEN_YIELDS) {
            slice.iter().for_each(|name| visit(name, &mut self.table.lock()));
            yield_now().await;
        }
    }

    /// Makes `wake` the site's stream. Returns whether this server has no values of the site.
    pub(super) fn open_stream(&self, site: &ServerName, wake: &Arc<Notify>) -> bool {
        let mut table = self.table.lock();
        table.streams.insert(Arc::clone(site), Arc::clone(wake));
        table.pending.abandon(site);
        table.sites.get(site).is_none_or(RecentValues::is_empty)
    }

    pub(super) fn close_stream(&self, site: &str, wake: &Arc<Notify>) {
        let is_removed = self.registry.target(site).is_none();
        let mut table = self.table.lock();
        if table.is_current_stream(site, wake) {
            table.streams.remove(site);
            table.pending.abandon(site);
        }
        if is_removed {
            table.remove_site(site, self.context.env.clock.wall_ms());
            self.queued.notify_one();
        }
    }

    /// Fails if the site is removed, or has opened a newer stream than that of `wake`.
    pub(super) fn store_batch(
        &self,
        site: &ServerName,
        wake: &Arc<Notify>,
        received: &ReceivedBatch,
        purpose: BatchPurpose,
    ) -> io::Result<()> {
        let record = self.registry.target(site);
        let mut table = self.table.lock();
        let record = record.filter(|_| table.is_current_stream(site, wake)).ok_or(io::ErrorKind::PermissionDenied)?;
        let now_ms = self.context.env.clock.wall_ms();
        table.update(site, now_ms, |values, pending| {
            values.add_batch(received, now_ms);
            match (purpose, &self.context.settings.remote_write) {
                (BatchPurpose::Preview, _) => {}
                (BatchPurpose::Delivery, None) => values.deliver_locally(received),
                (BatchPurpose::Delivery, Some(_)) => values.forward(site, &record.labels, received, pending),
            }
        });
        table.notify_siblings(site);
        self.stored.notify_one();
        self.queued.notify_one();
        Ok(())
    }

    /// How far the values of a site's leader `instance` are delivered.
    pub(super) fn receipt(&self, site: &str, instance: u64) -> Receipt {
        let table = self.table.lock();
        Receipt {
            is_answer: false,
            delivered_sequence: table.sites.get(site).map_or(0, |values| values.delivered_sequence(instance)),
            next: if table.pending.has_site(site) { BatchPurpose::Preview } else { BatchPurpose::Delivery },
            arrival_ms: None,
        }
    }

    /// Statistics about the samples for Prometheus remote write; `None` if remote write is not configured.
    pub fn remote_write_counts(&self) -> Option<SampleCounts> {
        self.context.settings.remote_write.as_ref().map(|_| self.table.lock().pending.counts())
    }

    pub(super) fn start_request(&self) -> Option<WriteRequest> {
        self.table.lock().pending.start_request()
    }

    /// Records the receiver's response, and tells the sites and the other hub servers.
    pub(super) fn finish_request(&self, status: Option<u16>, retry_after: Option<Duration>) -> AttemptOutcome {
        let mut table = self.table.lock();
        let (outcome, sites) = table.pending.finish_request(status, retry_after, self.context.env.clock.wall_ms());
        for (site, writes) in sites {
            if let Some(wake) = table.streams.get(&*site).filter(|_| !table.pending.has_site(&site)) {
                wake.notify_one();
            }
            if let Some(values) = table.sites.get_mut(&*site).filter(|_| !writes.is_empty()) {
                writes.into_iter().for_each(|write| values.finish_write(write, outcome));
                table.notify_siblings(&site.into());
            }
        }
        outcome
    }

    /// Sends another hub server all values that this server has, and then the new values of the sites connected to this
    /// server.
    pub(crate) async fn stream_values_to_sibling(&self, stream: &mut Box<dyn Stream>) -> io::Result<()> {
        let subscription = Arc::<SiteChangeSubscription>::default();
        let mut sent_ms = BTreeMap::<ServerName, (UnixMs, u64)>::new();
        {
            let mut table = self.table.lock();
            table.subscriptions.retain(|subscription| subscription.strong_count() > 0);
            table.subscriptions.push(Arc::downgrade(&subscription));
            table.sites.keys().for_each(|site| subscription.mark_changed(site));
        }
        loop {
            let site = subscription.next_changed_name().await;
            let (known_ms, backfills) = sent_ms.get(&site).copied().unwrap_or_default();
            let encode = |values: &RecentValues| {
                let known_ms = if values.backfills == backfills { known_ms } else { 0 };
                (values.encode_newer_than(known_ms), (values.newest_ms(), values.backfills))
            };
            let Some((payload, sent)) = self.table.lock().sites.get(&site).map(encode) else { continue };
            let head: ValuesMessageHeader = (Arc::clone(&site), None);
            write_message(stream, &head, &payload).await?;
            sent_ms.insert(site, sent);
        }
    }

    /// Receives the sites' metric values from another hub server until the connection to that server ends.
    pub(crate) async fn receive_values_from_sibling(&self, sibling: &Uplink) -> io::Result<()> {
        self.context.wait_until_datacenter_is_hub().await;
        let mut stream = send_sibling_request(sibling, SiblingRequest::Values).await?;

        loop {
            let message = read_message_up_to(&mut stream, SIBLING_MESSAGE_BYTES_MAX).await?;
            let ((site, _), payload) = split_message::<ValuesMessageHeader>(&message).map_err(io::Error::other)?;
            let now_ms = self.context.env.clock.wall_ms();
            self.table
                .lock()
                .update(&site, now_ms, |values, _| values.merge(&payload, now_ms))
                .map_err(io::Error::other)?;
            self.stored.notify_one();
        }
    }

    /// Frees expired values and those of removed sites. Does nothing while there are no values.
    pub(crate) async fn expire_values(&self) {
        loop {
            if self.table.lock().sites.is_empty() {
                self.stored.notified().await;
            }
            sleep(EXPIRY_INTERVAL).await;
            let now_ms = self.context.env.clock.wall_ms();
            let expire = |site: &ServerName, table: &mut ValueTable| {
                table.update(site, now_ms, |_, _| ());
                // Old values expire at once, but their delivery goes on.
                let is_unused =
                    table.sites.get(site).is_some_and(RecentValues::is_empty) && !table.streams.contains_key(site);
                if is_unused || self.registry.target(site).is_none() {
                    table.remove_site(site, now_ms);
                }
            };
            self.for_each_site(expire).await;
            self.queued.notify_one();
        }
    }

    /// The current values of the sites that match `selector`, in the Prometheus text format.
    pub async fn values_for_prometheus(&self, selector: &Labels) -> String {
        let mut exposition = Exposition::default();
        let now_ms = self.context.env.clock.wall_ms();
        let add = |site: &ServerName, table: &mut ValueTable| {
            let record = self.registry.target(site).filter(|record| matches_selector(selector, site, &record.labels));
            if let Some((record, values)) = record.zip(table.sites.get(site)) {
                exposition.add_site(site, &record.labels, values, now_ms);
            }
        };
        self.for_each_site(add).await;
        exposition.finish()
    }

    /// The metric values that a site has recently sent; `None` if there is no such site.
    pub fn recent_values(&self, site: &str) -> Option<RecentValuesView> {
        self.registry.target(site)?;
        let table = self.table.lock();
        Some(table.sites.get(site).map(|values| values.view(self.context.env.clock.wall_ms())).unwrap_or_default())
    }
}
