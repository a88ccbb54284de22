//! The hub's side: receives the values of sites, and shares them between the hub's servers.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_cluster::wan::exchange::{SiblingRequest, read_exactly, read_message_up_to, split_message, write_message};
use agent_cluster::wan::site_connections::ServerName;
use agent_core::fleet::{Labels, matches_selector, trailer};
use agent_core::state::tables::UnixMs;
use agent_core::token_bucket::TokenBucket;
use agent_fleet_rules::values::Batch;
use agent_fleet_rules::values::exposition::Exposition;
use agent_fleet_rules::values::recent::{RecentValues, RecentValuesView, memory_limit_per_site_bytes};
use agent_fleet_rules::values::remote_write::RemoteWriteQueue;
use agent_fleet_rules::values::wire::{
    BATCH_BYTES_MAX, BatchDecoder, BatchHead, ValueStreamRequest, ValueStreamResponse,
};
use agent_runtime::env::Stream;
use agent_uplink::Uplink;
use bytes::Bytes;
use flate2::read::DeflateDecoder;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::sleep;

use crate::connections::SiteChangeSubscription;
use crate::context::Context;
use crate::quota::{throttle, with_transfer_timeout};
use crate::records::Registry;
use crate::siblings::send_sibling_request;

/// A site's rate limit is measured in requests, so values are converted: this many values count as one request. At 50
/// requests per second, a site can send 1,000 values per second.
const VALUES_COUNTED_AS_ONE_REQUEST: usize = 20;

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
}

/// The values of all sites, as this hub server knows them.
pub struct ReceivedValues {
    pub(super) context: Arc<Context>,
    registry: Arc<Registry>,
    table: Mutex<ValueTable>,
    /// Notified when values are stored. This wakes the task that expires old values.
    stored: Notify,
    /// The values that this server has received directly from sites, and has not sent to the Prometheus remote write
    /// receiver yet.
    pub(super) unwritten: Mutex<RemoteWriteQueue>,
    /// Signals that the remote write queue, `unwritten`, may have samples to send.
    pub(super) queued: Notify,
    next_sibling_id: AtomicU64,
}

/// The header of a values message between hub servers. It holds the site's name, and the time of the oldest sample from
/// that site that the sender still has in its remote write queue.
type ValuesMessageHeader = (ServerName, Option<UnixMs>);

/// A guard that makes this server's remote write wait for another hub server.
///
/// The other server may still have older samples of a site in its queue. This server holds back that site's newer
/// samples until the older ones are sent. Dropping the guard ends the wait.
struct RemoteWriteOrderGuard<'a> {
    values: &'a ReceivedValues,
    id: u64,
}

impl<'a> RemoteWriteOrderGuard<'a> {
    fn new(values: &'a ReceivedValues) -> Self {
        RemoteWriteOrderGuard { values, id: values.next_sibling_id.fetch_add(1, Ordering::Relaxed) }
    }

    fn set_oldest_queued_sample_time(&self, site: &str, oldest_unwritten_ms: Option<UnixMs>) {
        self.values.unwritten.lock().set_other_server_backlog(self.id, site, oldest_unwritten_ms);
        self.values.queued.notify_one();
    }
}

impl Drop for RemoteWriteOrderGuard<'_> {
    fn drop(&mut self) {
        self.values.unwritten.lock().clear_other_server_backlog(self.id);
        self.values.queued.notify_one();
    }
}

fn decode_batch(message: &Bytes, decoder: &mut BatchDecoder) -> io::Result<(BatchHead, Batch, usize)> {
    let (head, mut payload) = split_message::<BatchHead>(message).map_err(io::Error::other)?;
    if head.is_compressed {
        let mut plain = Vec::new();
        DeflateDecoder::new(&payload[..]).take(BATCH_BYTES_MAX as u64).read_to_end(&mut plain)?;
        payload = plain.into();
    }
    Ok((head, decoder.decode(&payload).map_err(io::Error::other)?, payload.len()))
}

impl ReceivedValues {
    pub(crate) fn new(context: &Arc<Context>, registry: &Arc<Registry>) -> Arc<Self> {
        Arc::new(ReceivedValues {
            context: Arc::clone(context),
            registry: Arc::clone(registry),
            table: Mutex::default(),
            stored: Notify::default(),
            unwritten: Mutex::default(),
            queued: Notify::default(),
            next_sibling_id: AtomicU64::default(),
        })
    }

    /// Notifies the other hub servers of a site's new values, and of this server's progress in forwarding them.
    pub(super) fn notify_siblings_of_values(&self, site: &ServerName) {
        let is_open = |subscription: &Weak<SiteChangeSubscription>| {
            subscription.upgrade().inspect(|open| open.mark_changed(site)).is_some()
        };
        self.table.lock().subscriptions.retain(is_open);
    }

    /// Applies `change` to a site's recent values, and then trims them to the site's memory limit.
    fn update<T>(&self, site: &ServerName, now_ms: UnixMs, change: impl FnOnce(&mut RecentValues) -> T) -> T {
        let sites = &mut self.table.lock().sites;
        let allowance = memory_limit_per_site_bytes(sites.len());
        let values = sites.entry(Arc::clone(site)).or_default();
        let result = change(values);
        values.trim(allowance, now_ms);
        self.stored.notify_one();
        result
    }

    /// Visits every site that has values. Takes the lock separately for each site, and yields to other tasks after each
    /// batch of sites.
    async fn for_each_site(&self, mut visit: impl FnMut(&ServerName, &mut BTreeMap<ServerName, RecentValues>)) {
        let names: Vec<ServerName> = self.table.lock().sites.keys().cloned().collect();
        for slice in names.chunks(SITES_BETWEEN_YIELDS) {
            slice.iter().for_each(|name| visit(name, &mut self.table.lock().sites));
            yield_now().await;
        }
    }

    /// Serves a site's stream of values. `bucket` limits the rate of all streams of the site's connection.
    pub(crate) async fn receive_values(
        &self,
        site: &str,
        request: ValueStreamRequest,
        bucket: &mut TokenBucket,
        mut stream: Box<dyn Stream>,
    ) -> io::Result<()> {
        let (site, mut decoder) = (ServerName::from(site), BatchDecoder::default());
        let has_no_values = self.table.lock().sites.get(&site).is_none_or(RecentValues::is_empty);
        write_message(&mut stream, &(), &trailer::encode(&ValueStreamResponse { has_no_values })).await?;
        loop {
            let length = tokio::io::AsyncReadExt::read_u32(&mut stream).await? as usize;
            let reserved = self.context.buffers.reserve(length).filter(|_| length <= BATCH_BYTES_MAX);
            let reserved = reserved.ok_or_else(|| io::Error::other("there is no room for the batch of values"))?;
            // Read the clock before reading the message, because the ages of values are relative to the time of
            // sending. On a slow uplink, the end of a message arrives much later than its start.
            let started_ms = self.context.env.clock.wall_ms();
            let message = with_transfer_timeout(length, read_exactly(&mut stream, length)).await?;
            let decoded = decode_batch(&message, &mut decoder);
            drop((message, reserved));
            let (head, batch, bytes) = match decoded {
                Ok(decoded) => decoded,
                Err(error) => {
                    tracing::debug!(%site, %error, "rejected a batch of values");
                    throttle(bucket, 1, BATCH_BYTES_MAX, &self.context.env).await;
                    return Err(error);
                }
            };
            let requests = 1 + (batch.value_count() + batch.samplings.len()) / VALUES_COUNTED_AS_ONE_REQUEST;
            self.store_batch(&site, request, (head, batch), started_ms)?;
            throttle(bucket, requests, bytes, &self.context.env).await;
            with_transfer_timeout(0, write_message(&mut stream, &(), &[])).await?;
        }
    }

    fn store_batch(
        &self,
        site: &ServerName,
        ValueStreamRequest { values_instance, acknowledged_sequence }: ValueStreamRequest,
        (head, mut batch): (BatchHead, Batch),
        now_ms: UnixMs,
    ) -> io::Result<()> {
        let record = self.registry.site(site).ok_or(io::ErrorKind::PermissionDenied)?;
        let unacknowledged = batch.split_off_after(acknowledged_sequence);
        let new = self.update(site, now_ms, |values| {
            // The site may resend values that the hub has already acknowledged. `batch` now holds those resent values,
            // and `unacknowledged` holds the rest.
            //
            // Store both, but let only `unacknowledged` contribute to `new`. `new` is forwarded to the remote write
            // receiver, which would reject resent values as out of order.
            values.add_batch(values_instance, batch, head.pause_s, now_ms);
            values.add_batch(values_instance, unacknowledged, head.pause_s, now_ms)
        });
        // Only this server queues these values for remote write. The other hub servers do not, so each value is
        // forwarded once.
        if self.context.settings.remote_write.is_some() {
            self.unwritten.lock().push(site, &record.labels, &new);
            self.queued.notify_one();
        }
        self.notify_siblings_of_values(site);
        Ok(())
    }

    /// Sends another hub server all values that this server has, and then the new values of the sites connected to this
    /// server.
    pub(crate) async fn stream_values_to_sibling(&self, stream: &mut Box<dyn Stream>) -> io::Result<()> {
        let (subscription, mut sent_ms) =
            (Arc::<SiteChangeSubscription>::default(), BTreeMap::<ServerName, UnixMs>::new());
        {
            let mut table = self.table.lock();
            table.subscriptions.retain(|subscription| subscription.strong_count() > 0);
            table.subscriptions.push(Arc::downgrade(&subscription));
            table.sites.keys().for_each(|site| subscription.mark_changed(site));
        }
        loop {
            let site = subscription.next_changed_name().await;
            let known_ms = sent_ms.get(&site).copied().unwrap_or_default();
            let update = self.table.lock().sites.get(&site).map(|values| values.values_newer_than(known_ms));
            let update = update.unwrap_or_default();
            let head: ValuesMessageHeader = (Arc::clone(&site), self.unwritten.lock().oldest_unwritten_ms(&site));
            let payload = postcard::to_allocvec(&update).map_err(io::Error::other)?;
            write_message(stream, &head, &payload).await?;
            sent_ms.insert(site, update.newest_ms());
        }
    }

    /// Receives the sites' metric values from another hub server until the connection to that server ends. A server of
    /// version 0.7 ends the stream at once.
    pub(crate) async fn receive_values_from_sibling(&self, sibling: &Uplink) -> io::Result<()> {
        self.context.wait_until_datacenter_is_hub().await;
        let mut stream = send_sibling_request(sibling, SiblingRequest::Values).await?;
        let progress = RemoteWriteOrderGuard::new(self);
        loop {
            let message = read_message_up_to(&mut stream, SIBLING_MESSAGE_BYTES_MAX).await?;
            let ((site, oldest_unwritten_ms), payload) =
                split_message::<ValuesMessageHeader>(&message).map_err(io::Error::other)?;
            progress.set_oldest_queued_sample_time(&site, oldest_unwritten_ms);
            let update = postcard::from_bytes(&payload).map_err(io::Error::other)?;
            let now_ms = self.context.env.clock.wall_ms();
            self.update(&site, now_ms, |values| values.merge(update, now_ms));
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
            let expire = |site: &ServerName, sites: &mut BTreeMap<ServerName, RecentValues>| {
                let allowance = memory_limit_per_site_bytes(sites.len());
                let Some(values) = sites.get_mut(site) else { return };
                values.trim(allowance, now_ms);
                if values.is_empty() || self.registry.site(site).is_none() {
                    sites.remove(site);
                }
            };
            self.for_each_site(expire).await;
        }
    }

    /// The current values of the sites that match `selector`, in the Prometheus text format.
    pub async fn values_for_prometheus(&self, selector: &Labels) -> String {
        let (mut exposition, now_ms) = (Exposition::default(), self.context.env.clock.wall_ms());
        let add = |site: &ServerName, sites: &mut BTreeMap<ServerName, RecentValues>| {
            let record = self.registry.site(site).filter(|record| matches_selector(selector, site, &record.labels));
            if let Some((record, values)) = record.zip(sites.get(site)) {
                exposition.add_site(site, &record.labels, values, now_ms);
            }
        };
        self.for_each_site(add).await;
        exposition.finish()
    }

    /// The metric values that a site has recently sent; `None` if there is no such site.
    pub fn recent_values(&self, site: &str) -> Option<RecentValuesView> {
        self.registry.site(site)?;
        let table = self.table.lock();
        Some(table.sites.get(site).map(|values| values.view(self.context.env.clock.wall_ms())).unwrap_or_default())
    }
}
