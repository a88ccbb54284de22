//! The sending side, at a site. The site's leader queues the values of the nodes, and sends them to the hub that
//! selected those values for collection.

use std::convert::Infallible;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::wan::exchange::{read_message_up_to, split_message, write_message};
use agent_core::acl::{DefaultPolicy, Permissions};
use agent_core::backoff::{Backoff, with_jitter};
use agent_core::state::State;
use agent_core::trailer;
use agent_fleet_records::applied::AppliedRecords;
use agent_fleet_records::hub::HubRecords;
use agent_fleet_records::values::ValueRules;
use agent_fleet_records::wire::SiteRequest;
use agent_fleet_rules::values::backlog::ValueBacklog;
use agent_fleet_rules::values::clock::HubClock;
use agent_fleet_rules::values::node_backlog::{NodeOffer, NodeReceipt};
use agent_fleet_rules::values::pacer::BatchPacer;
use agent_fleet_rules::values::wire::{
    BatchEncoder, BatchHead, BatchPurpose, BatchTiming, Receipt, ValueStreamRequest, ValueStreamResponse,
};
use agent_runtime::env::Stream;
use flate2::Compression;
use flate2::write::DeflateEncoder;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until};

use crate::context::Context;
use crate::hub_link::HubLink;
use crate::quota::with_silence_timeout;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));

const RESPONSE_BYTES_MAX: usize = 256;

/// The size below which a batch is not worth the memory and time of a compressor.
const COMPRESSION_THRESHOLD_BYTES: usize = 128;

#[derive(Default)]
struct ValueQueue {
    /// Whether a node waits for the hub's time, without which it sends no values.
    needs_time: bool,
    /// Whether the hub or its receiver has yet to answer for a batch.
    is_waiting: bool,
    /// The hub that asked for the queued values, and to which they are sent.
    hub: String,
    /// Identifies the backlog's sequence numbers.
    instance: u64,
    backlog: ValueBacklog,
    pacer: BatchPacer,
}

impl ValueQueue {
    fn clear(&mut self) {
        self.backlog.clear();
        self.instance = self.instance.wrapping_add(1);
    }

    fn next_batch_at(&self, purpose: BatchPurpose) -> Option<agent_core::Instant> {
        let due = self.backlog.oldest_received_at(purpose).map(|oldest| self.pacer.next_batch_at(oldest));
        self.needs_time.then_some(agent_core::Instant::START).or(due)
    }

    /// Applies the hub and the `values` blocks of the applied bundle.
    fn configure(&mut self, state: &State) {
        let hub = state.applied_bundle_record().map(|applied| applied.hub).unwrap_or_default();
        if self.hub != hub {
            self.clear();
            self.hub = hub;
        }
        self.pacer.configure(&state.applied_value_rules());
    }
}

/// The metric values that a site's leader has collected from its nodes, to be sent to the hub. They are kept when the
/// connection to the hub is lost.
pub struct ValueOutbox {
    context: Arc<Context>,
    queue: Mutex<ValueQueue>,
    changed: watch::Sender<()>,
    /// Whether the traffic budget keeps the site from sending all of its values.
    pub(crate) is_over_budget: watch::Sender<bool>,
}

/// A stream that the hub has accepted.
struct ValueStream {
    /// Buffered, so that waiting for a message can be canceled.
    stream: BufReader<Box<dyn Stream>>,
    encoder: BatchEncoder,
    instance: u64,
    next: BatchPurpose,
}

#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error("the queue was cleared, or is for another hub now")]
    Replaced,
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl ValueOutbox {
    pub(crate) fn new(context: &Arc<Context>) -> Arc<Self> {
        let mut queue = ValueQueue { instance: context.instance, ..ValueQueue::default() };
        queue.backlog.clock = HubClock::guess(context.env.clock.wall_ms(), context.env.now());
        let (changed, is_over_budget) = Default::default();
        Arc::new(ValueOutbox { context: Arc::clone(context), queue: Mutex::new(queue), changed, is_over_budget })
    }

    /// Queues the values of a node for the hub. Returns `None` unless this server is the leader.
    pub fn queue_node_values(&self, node: &str, offer: NodeOffer) -> Option<NodeReceipt> {
        self.context.consensus.leader_term()?;
        if self.context.store.read(State::has_left_all_hubs) {
            return Some(NodeReceipt { delivered: u64::MAX, ..NodeReceipt::default() });
        }
        let policy = self.context.settings.hub_policy.clone().map(|rules| Permissions::new(rules, DefaultPolicy::Deny));
        let queue = &mut *self.queue.lock();
        let now = self.context.env.now();
        self.context.store.read(|state| queue.configure(state));
        let receipt = queue.backlog.accept((&queue.hub, node), offer, policy.as_ref(), now);
        queue.needs_time = receipt.hub_ms.is_none();
        self.changed.send_replace(());
        let is_overdue = queue.next_batch_at(BatchPurpose::Delivery).is_some_and(|due| due <= now);
        Some(NodeReceipt { is_stalled: queue.is_waiting || is_overdue, ..receipt })
    }

    /// Frees the queue whenever another server has become the leader. Never returns.
    pub(crate) async fn clear_queue_after_each_term(&self) {
        let mut leadership = self.context.consensus.leadership();
        loop {
            leadership = self.context.consensus.wait_for_leadership_change(&leadership).await;
            if leadership.leader.is_some() && !leadership.is_self {
                self.queue.lock().clear();
            }
        }
    }

    fn queue_for_hub(&self, hub: &str) -> Result<MutexGuard<'_, ValueQueue>, SendError> {
        Some(self.queue.lock()).filter(|queue| queue.hub == hub).ok_or(SendError::Replaced)
    }

    fn queue_of(&self, instance: u64) -> Result<MutexGuard<'_, ValueQueue>, SendError> {
        Some(self.queue.lock()).filter(|queue| queue.instance == instance).ok_or(SendError::Replaced)
    }

    /// Sends values to a hub for as long as the connection lasts. Opens no stream until there are values.
    pub(crate) async fn send_values(&self, hub: &str, link: &HubLink) -> Infallible {
        let mut backoff = RETRY_BACKOFF;
        // The hub may have restarted and lost the values that this server sent earlier. So if any were sent, open a
        // stream at once. The hub's response says whether to resend the latest values.
        let mut must_open = self.queue_for_hub(hub).is_ok_and(|queue| queue.backlog.has_values_to_resend());
        loop {
            if !std::mem::take(&mut must_open) {
                self.wait_until_batch_is_due(hub, BatchPurpose::Delivery).await;
            }
            if let Err(error) = Box::pin(self.run_stream(hub, link, &mut backoff)).await {
                tracing::debug!(hub, %error, "could not send values to the hub; retrying");
                sleep(with_jitter(backoff.next_delay(), self.context.env.random.u64())).await;
            }
        }
    }

    /// Sends batches on a new stream, until no values are selected anymore.
    async fn run_stream(&self, hub: &str, link: &HubLink, backoff: &mut Backoff) -> Result<(), SendError> {
        let mut open = self.open_value_stream(hub, link).await?;
        loop {
            let is_due = tokio::select! {
                biased;
                _ = open.stream.fill_buf() => false,
                () = self.wait_until_batch_is_due(hub, open.next) => true,
            };
            if is_due {
                self.send_batch(&mut open).await?;
            } else {
                let receipt = with_silence_timeout(read_receipt(&mut open.stream)).await?;
                self.apply_receipt(&mut open, receipt)?;
            }
            backoff.reset();
            let ops = self.queue.lock().backlog.ops_to_delete_delivered();
            if !ops.is_empty() {
                self.context.server().write_documents(ops).await.map_err(io::Error::other)?;
            }
            if open.next == BatchPurpose::Delivery
                && self.context.store.read(|state| state.applied_value_rules().is_empty())
            {
                return Ok(());
            }
        }
    }

    async fn wait_until_batch_is_due(&self, hub: &str, purpose: BatchPurpose) {
        let mut changed = self.changed.subscribe();
        loop {
            let due = self.queue_for_hub(hub).ok().and_then(|queue| queue.next_batch_at(purpose));
            tokio::select! {
                biased;
                _ = changed.changed() => {}
                () = sleep_until(self.context.env.to_tokio_instant(due.unwrap_or_default())), if due.is_some() => return,
            }
        }
    }

    async fn open_value_stream(&self, hub: &str, link: &HubLink) -> Result<ValueStream, SendError> {
        let (instance, acknowledged_sequence) =
            self.queue_for_hub(hub).map(|queue| (queue.instance, queue.backlog.acknowledged_sequence()))?;
        let request = trailer::encode(&ValueStreamRequest::new(instance, acknowledged_sequence));
        let exchange = async {
            let mut stream = link.open_stream().await?;
            write_message(&mut stream, &SiteRequest::Ping, &request).await?;
            Ok((read_message_up_to(&mut stream, RESPONSE_BYTES_MAX).await?, stream))
        };
        let asked = self.context.env.now();
        let (response, stream) = with_silence_timeout(exchange).await?;
        // Most responses are a postcard message followed by a JSON trailer. The request was sent as a ping, and the
        // response to a ping has no postcard part. So decode all of `response` as JSON.
        let ValueStreamResponse { has_no_values, time_ms, .. } =
            trailer::decode_required(&response).map_err(io::Error::other)?;
        let mut queue = self.queue_of(instance)?;
        if !queue.backlog.clock.try_correct(time_ms, asked, self.context.env.now()) {
            return Err(io::Error::other("the hub's time has arrived too late to set this site's clock").into());
        }
        queue.needs_time = false;
        if has_no_values {
            queue.backlog.requeue_for_resend();
            queue.pacer.restart_schedule();
        }
        let stream = BufReader::with_capacity(RESPONSE_BYTES_MAX, stream);
        let encoder = BatchEncoder::default();
        Ok(ValueStream { stream, encoder, instance, next: BatchPurpose::Delivery })
    }

    /// Sends the next batch, and waits for the hub's answer.
    async fn send_batch(&self, open: &mut ValueStream) -> Result<(), SendError> {
        let now = self.context.env.now();
        let ((batch, is_whole_backlog), sent_ms) = {
            let mut queue = self.queue_of(open.instance)?;
            let ValueQueue { hub, backlog, .. } = &mut *queue;
            self.context.store.read(|state| backlog.adopt_saved(state, hub, now));
            queue.is_waiting = true;
            if let Some(until) = queue.pacer.budget_exhausted_until() {
                queue.backlog.drop_superseded_values(until);
            }
            (queue.backlog.start_batch(open.next, now), queue.backlog.clock.time_at(now))
        };
        let (is_compressed, payload) = compress_if_smaller(open.encoder.encode(&batch))?;
        self.queue.lock().pacer.record_sent_batch(payload.len(), is_whole_backlog, now);
        self.publish_budget();
        let head = BatchHead::new(is_compressed);
        let exchange = async {
            write_message(&mut open.stream, &(head, BatchTiming { sent_ms, purpose: open.next }), &payload).await?;
            loop {
                // The answer includes the news of a receipt that has crossed the batch.
                if let receipt @ Receipt { is_answer: true, .. } = read_receipt(&mut open.stream).await? {
                    return Ok(receipt);
                }
            }
        };
        let receipt = with_silence_timeout(exchange).await?;
        let mut queue = self.queue_of(open.instance)?;
        queue.backlog.record_receipt(&batch);
        if let Some(arrival_ms) = receipt.arrival_ms {
            queue.backlog.clock.correct(arrival_ms, now, self.context.env.now());
        }
        drop(queue);
        self.apply_receipt(open, receipt)
    }

    fn apply_receipt(&self, open: &mut ValueStream, receipt: Receipt) -> Result<(), SendError> {
        let mut queue = self.queue_of(open.instance)?;
        queue.backlog.acknowledge(receipt.delivered_sequence);
        queue.is_waiting = receipt.next == BatchPurpose::Preview;
        open.next = receipt.next;
        self.changed.send_replace(());
        Ok(())
    }

    fn publish_budget(&self) {
        let is_over = self.queue.lock().pacer.budget_exhausted_until().is_some();
        self.is_over_budget.send_if_modified(|known| std::mem::replace(known, is_over) != is_over);
    }
}

async fn read_receipt(stream: &mut BufReader<Box<dyn Stream>>) -> io::Result<Receipt> {
    Ok(split_message(&read_message_up_to(stream, RESPONSE_BYTES_MAX).await?).map_err(io::Error::other)?.0)
}

/// Compresses a batch if it has at least `COMPRESSION_THRESHOLD_BYTES` and compression makes it smaller. Returns
/// whether the batch was compressed, and the resulting bytes.
fn compress_if_smaller(plain: Vec<u8>) -> io::Result<(bool, Vec<u8>)> {
    if plain.len() < COMPRESSION_THRESHOLD_BYTES {
        return Ok((false, plain));
    }
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(&plain)?;
    let compressed = encoder.finish()?;
    Ok(if compressed.len() < plain.len() { (true, compressed) } else { (false, plain) })
}
