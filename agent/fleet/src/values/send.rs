//! The sending side, at a site. The site's leader queues the values of the nodes, and sends them to the hub that
//! selected those values for collection.

use std::convert::Infallible;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::wan::exchange::{read_message_up_to, write_message};
use agent_core::acl::{DefaultPolicy, Permissions};
use agent_core::backoff::{Backoff, with_jitter};
use agent_core::fleet::trailer;
use agent_core::fleet::wire::SiteRequest;
use agent_fleet_rules::values::NodeValues;
use agent_fleet_rules::values::backlog::ValueBacklog;
use agent_fleet_rules::values::pacer::BatchPacer;
use agent_fleet_rules::values::wire::{BatchEncoder, BatchHead, ValueStreamRequest, ValueStreamResponse};
use agent_runtime::env::Stream;
use agent_uplink::Uplink;
use flate2::Compression;
use flate2::write::DeflateEncoder;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until};

use crate::context::Context;
use crate::quota::with_transfer_timeout;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));

const RESPONSE_BYTES_MAX: usize = 256;

/// The size below which a batch is not worth the memory and time of a compressor.
const COMPRESSION_THRESHOLD_BYTES: usize = 128;

#[derive(Default)]
struct ValueQueue {
    /// The hub that asked for the queued values, and to which they are sent.
    hub: String,
    backlog: ValueBacklog,
    pacer: BatchPacer,
}

/// The metric values that a site's leader has collected from its nodes, to be sent to the hub. They are kept when the
/// connection to the hub is lost.
pub struct ValueOutbox {
    context: Arc<Context>,
    queue: Mutex<ValueQueue>,
    changed: watch::Sender<()>,
}

/// A stream that the hub has accepted.
struct ValueStream {
    stream: Box<dyn Stream>,
    encoder: BatchEncoder,
}

#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error("the hub server does not support values")]
    Unsupported,
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl ValueOutbox {
    pub(crate) fn new(context: &Arc<Context>) -> Arc<Self> {
        Arc::new(ValueOutbox {
            context: Arc::clone(context),
            queue: Mutex::default(),
            changed: watch::Sender::default(),
        })
    }

    fn has_delivered_values_to(&self, hub: &str) -> bool {
        let queue = self.queue.lock();
        queue.hub == hub && queue.backlog.has_values_to_resend()
    }

    /// Queues the latest values again for a hub that has lost them.
    fn requeue_values_lost_by_hub(&self, hub: &str) {
        let mut queue = self.queue.lock();
        if queue.hub == hub && queue.backlog.has_values_to_resend() {
            queue.backlog.requeue_for_resend();
            queue.pacer.restart_schedule();
        }
    }

    /// Queues the values of a node for the hub. Returns false unless this server is the leader.
    pub fn queue_node_values(&self, values: NodeValues) -> bool {
        if !self.context.consensus.leadership().is_self {
            return false;
        }
        let (applied, selection) =
            self.context.store.read(|state| (state.applied_bundle_record(), state.applied_value_rules()));
        let hub = applied.map(|applied| applied.hub).unwrap_or_default();
        let policy = self.context.settings.hub_policy.clone().map(|rules| Permissions::new(rules, DefaultPolicy::Deny));
        let mut queue = self.queue.lock();
        if queue.hub != hub {
            queue.backlog.clear();
            queue.hub = hub;
        }
        if !queue.hub.is_empty() {
            queue.pacer.configure(&selection);
            queue.backlog.push(values, policy.as_ref(), self.context.env.now());
            self.changed.send_replace(());
        }
        true
    }

    /// Sends values to a hub for as long as the connection lasts. Opens no stream until there are values.
    pub(crate) async fn send_values(&self, hub: &str, uplink: &Uplink) -> Infallible {
        let (mut open, mut backoff) = (None, RETRY_BACKOFF);
        // The hub may have restarted and lost the values that this server sent earlier. So if any were sent, open a
        // stream at once. The hub's response says whether to resend the latest values.
        let mut must_open = self.has_delivered_values_to(hub);
        loop {
            let result = if must_open {
                Box::pin(self.open_value_stream(hub, uplink)).await
            } else {
                self.wait_until_batch_is_due(hub).await;
                Box::pin(self.send_batch(hub, uplink, open.take())).await
            };
            match result {
                Ok(stream) => {
                    must_open = false;
                    backoff.reset();
                    open = Some(stream)
                        .filter(|_| !self.context.store.read(|state| state.applied_value_rules().is_empty()));
                }
                Err(SendError::Unsupported) => {
                    tracing::warn!(hub, "the hub server cannot receive the selected values: upgrade it to lictor 0.8");
                    return std::future::pending().await;
                }
                Err(SendError::Io(error)) => {
                    tracing::debug!(hub, %error, "could not send values to the hub; retrying");
                    sleep(with_jitter(backoff.next_delay(), self.context.env.random.u64())).await;
                }
            }
        }
    }

    async fn wait_until_batch_is_due(&self, hub: &str) {
        let mut changed = self.changed.subscribe();
        loop {
            let due = {
                let queue = self.queue.lock();
                queue
                    .backlog
                    .oldest_received_at()
                    .filter(|_| queue.hub == hub)
                    .map(|oldest| queue.pacer.next_batch_at(oldest))
            };
            tokio::select! {
                biased;
                _ = changed.changed() => {}
                () = sleep_until(self.context.env.to_tokio_instant(due.unwrap_or_default())),
                    if due.is_some() => return,
            }
        }
    }

    async fn open_value_stream(&self, hub: &str, uplink: &Uplink) -> Result<ValueStream, SendError> {
        let acknowledged_sequence = self.queue.lock().backlog.acknowledged_sequence();
        let request =
            trailer::encode(&ValueStreamRequest { values_instance: self.context.instance, acknowledged_sequence });
        let exchange = async {
            let mut stream = uplink.open_stream().await.map_err(io::Error::other)?;
            write_message(&mut stream, &SiteRequest::Ping, &request).await?;
            Ok((read_message_up_to(&mut stream, RESPONSE_BYTES_MAX).await?, stream))
        };
        let (response, stream) = with_transfer_timeout(0, exchange).await?;
        // Most responses are a postcard message followed by a JSON trailer. The request was sent as a ping, and the
        // response to a ping has no postcard part. So decode all of `response` as JSON.
        let ValueStreamResponse { has_no_values } =
            trailer::decode(&response).map_err(io::Error::other)?.ok_or(SendError::Unsupported)?;
        if has_no_values {
            self.requeue_values_lost_by_hub(hub);
        }
        Ok(ValueStream { stream, encoder: BatchEncoder::default() })
    }

    /// Sends the oldest values, and waits for the hub's acknowledgment. Returns the stream for the next batch.
    async fn send_batch(
        &self,
        hub: &str,
        uplink: &Uplink,
        open: Option<ValueStream>,
    ) -> Result<ValueStream, SendError> {
        let mut open = match open {
            Some(open) => open,
            None => self.open_value_stream(hub, uplink).await?,
        };
        let now = self.context.env.now();
        let (batch, is_whole_backlog) = {
            let mut queue = self.queue.lock();
            if queue.hub != hub {
                return Ok(open);
            }
            if let Some(until) = queue.pacer.budget_exhausted_until() {
                queue.backlog.drop_superseded_values(until);
            }
            queue.backlog.peek_batch(now)
        };
        let (is_compressed, payload) = compress_if_smaller(open.encoder.encode(&batch))?;
        let pause = self.queue.lock().pacer.record_sent_batch(payload.len(), is_whole_backlog, now);
        let head = BatchHead { is_compressed, pause_s: u32::try_from(pause.as_secs()).unwrap_or(u32::MAX) };
        let exchange = async {
            write_message(&mut open.stream, &head, &payload).await?;
            read_message_up_to(&mut open.stream, RESPONSE_BYTES_MAX).await
        };
        with_transfer_timeout(payload.len(), exchange).await?;
        self.queue.lock().backlog.acknowledge(&batch);
        Ok(open)
    }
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
