//! The hub's end of a site's stream of values.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::wan::exchange::{read_exactly, split_message, write_message};
use agent_cluster::wan::site_connections::ServerName;
use agent_core::state::tables::UnixMs;
use agent_core::token_bucket::TokenBucket;
use agent_core::trailer;
use agent_fleet_rules::values::clock::CLOCK_ERROR_MS_MAX;
use agent_fleet_rules::values::wire::{
    BATCH_BYTES_MAX, BatchDecoder, BatchHead, BatchPurpose, BatchTiming, Receipt, ValueStreamRequest,
    ValueStreamResponse,
};
use agent_fleet_rules::values::{Batch, ReceivedBatch};
use agent_runtime::env::Stream;
use bytes::Bytes;
use flate2::read::DeflateDecoder;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::ReceivedValues;
use crate::quota::{throttle, with_transfer_timeout};

/// A site's rate limit is measured in requests, so values are converted: this many values count as one request. At 50
/// requests per second, a site can send 1,000 values per second.
const VALUES_COUNTED_AS_ONE_REQUEST: usize = 20;

/// How long the answer to a batch waits for the remote write receiver, which saves the site a second receipt.
const ANSWER_DELAY_MAX: Duration = Duration::from_secs(5);

struct SiteStream<'a> {
    values: &'a ReceivedValues,
    site: ServerName,
    request: ValueStreamRequest,
    /// Buffered, so that waiting for a message can be canceled.
    stream: BufReader<Box<dyn Stream>>,
    decoder: BatchDecoder,
    wake: Arc<Notify>,
}

impl Drop for SiteStream<'_> {
    fn drop(&mut self) {
        self.values.close_stream(&self.site, &self.wake);
    }
}

impl ReceivedValues {
    /// Serves a site's stream of values. `bucket` limits the rate of all streams of the site's connection.
    pub(crate) async fn receive_values(
        &self,
        site: &str,
        request: ValueStreamRequest,
        bucket: &mut TokenBucket,
        stream: Box<dyn Stream>,
    ) -> io::Result<()> {
        let stream = BufReader::with_capacity(size_of::<u32>(), stream);
        let (decoder, wake) = Default::default();
        let mut open = SiteStream { values: self, site: site.into(), request, stream, decoder, wake };
        let has_no_values = self.open_stream(&open.site, &open.wake);
        let response = ValueStreamResponse::new(has_no_values, self.context.env.clock.wall_ms());
        write_message(&mut open.stream, &(), &trailer::encode(&response)).await?;
        loop {
            open.stream.fill_buf().await?;
            // Boxed, so that a waiting stream needs little memory.
            Box::pin(open.serve_batch(bucket)).await?;
        }
    }
}

impl SiteStream<'_> {
    async fn serve_batch(&mut self, bucket: &mut TokenBucket) -> io::Result<()> {
        let env = &self.values.context.env;
        // On a slow uplink, the end of a message arrives much later than its start.
        let arrival_ms = env.clock.wall_ms();
        let length = self.stream.read_u32().await? as usize;
        let reserved = self.values.context.buffers.reserve(length).filter(|_| length <= BATCH_BYTES_MAX);
        let reserved = reserved.ok_or_else(|| io::Error::other("there is no room for the batch of values"))?;
        let message = with_transfer_timeout(length, read_exactly(&mut self.stream, length)).await?;
        let decoded = self.decode_batch(&message);
        drop((message, reserved));
        let (timing, batch, bytes) = match decoded {
            Ok(decoded) => decoded,
            Err(error) => {
                tracing::debug!(site = %self.site, %error, "rejected a batch of values");
                throttle(bucket, 1, BATCH_BYTES_MAX, env).await;
                return Err(error);
            }
        };
        let requests = 1 + (batch.value_count() + batch.samplings.len()) / VALUES_COUNTED_AS_ONE_REQUEST;
        let sent_ms = timing.sent_ms.min(arrival_ms + 2 * CLOCK_ERROR_MS_MAX);
        self.values.store_batch(
            &self.site,
            &self.wake,
            &ReceivedBatch { stream: self.request, sent_ms, batch },
            timing.purpose,
        )?;
        throttle(bucket, requests, bytes, env).await;
        self.send_receipts(timing, arrival_ms).await
    }

    fn decode_batch(&mut self, message: &Bytes) -> io::Result<(BatchTiming, Batch, usize)> {
        let ((head, timing), mut payload) =
            split_message::<(BatchHead, BatchTiming)>(message).map_err(io::Error::other)?;
        if head.is_compressed {
            let mut plain = Vec::new();
            DeflateDecoder::new(&payload[..]).take(BATCH_BYTES_MAX as u64).read_to_end(&mut plain)?;
            payload = plain.into();
        }
        Ok((timing, self.decoder.decode(&payload).map_err(io::Error::other)?, payload.len()))
    }

    async fn send_receipts(&mut self, timing: BatchTiming, arrival_ms: UnixMs) -> io::Result<()> {
        if timing.purpose == BatchPurpose::Delivery {
            // The receipt tells the site whether the time has run out.
            let _ = timeout(ANSWER_DELAY_MAX, self.wait_for_receiver()).await;
        }
        let arrival_ms = (arrival_ms.abs_diff(timing.sent_ms) > CLOCK_ERROR_MS_MAX).then_some(arrival_ms);
        let answer =
            Receipt { is_answer: true, arrival_ms, ..self.values.receipt(&self.site, self.request.values_instance) };
        self.send(&answer).await?;
        if answer.next == BatchPurpose::Preview
            && let Some(receipt) = self.wait_for_receiver().await
        {
            self.send(&receipt).await?;
        }
        Ok(())
    }

    /// Waits until nothing of this site is pending. Returns `None` if the site sends more, or ends the stream.
    async fn wait_for_receiver(&mut self) -> Option<Receipt> {
        loop {
            let receipt = self.values.receipt(&self.site, self.request.values_instance);
            if receipt.next == BatchPurpose::Delivery {
                return Some(receipt);
            }
            tokio::select! {
                biased;
                () = self.wake.notified() => {}
                _ = self.stream.fill_buf() => return None,
            }
        }
    }

    async fn send(&mut self, receipt: &Receipt) -> io::Result<()> {
        with_transfer_timeout(0, write_message(&mut self.stream, receipt, &[])).await
    }
}
