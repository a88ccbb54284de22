//! The queue, the encoding and the retry rules of Prometheus remote write 1.0.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::recent::TimedValues;
use super::series::exported_site_labels;
use crate::backoff::Backoff;
use crate::fleet::Labels;
use crate::state::tables::UnixMs;

/// The size at which sites with more than an equal share of the queue lose their oldest samples.
const QUEUE_BYTES_MAX: usize = 64 << 20;

/// A request is full once it has this size before compression.
const REQUEST_BYTES: usize = 512 << 10;

/// The longest time between the samples of one request. Prometheus rejects a whole request if one sample is too old, so
/// the backlog of a site must not share a request with fresh samples.
const REQUEST_SPAN_MS: u64 = 5 * 60_000;

/// The NaN with which Prometheus marks the end of a series.
const STALE_MARKER_BITS: u64 = 0x7ff0_0000_0000_0002;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
const RETRY_AFTER_MAX: Duration = Duration::from_secs(600);

/// The number of responses with status 500 after which a request is dropped. Some receivers answer an invalid sample
/// with that status, and the request would then block all later ones.
const INTERNAL_ERRORS_MAX: u32 = 30;

/// A `WriteRequest` in the protobuf encoding, before compression. Two encodings can be concatenated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteRequest {
    /// The encoding.
    pub body: Vec<u8>,
    /// The number of samples.
    pub samples: u64,
}

fn put_varint(output: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        output.push(number as u8 | 0x80);
        number >>= 7;
    }
    output.push(number as u8);
}

/// Appends a length-delimited protobuf field.
fn put_field(output: &mut Vec<u8>, field: u8, content: &[u8]) {
    output.push((field << 3) | 2);
    put_varint(output, content.len() as u64);
    output.extend_from_slice(content);
}

/// Encodes a `TimeSeries` with one sample.
fn encode_time_series(labels: &BTreeMap<&str, &str>, time_ms: UnixMs, value: Option<f64>) -> Vec<u8> {
    const DOUBLE_IN_FIELD_1: u8 = (1 << 3) | 1;
    const VARINT_IN_FIELD_2: u8 = 2 << 3;
    let mut series = Vec::new();
    for (name, text) in labels {
        let mut label = Vec::new();
        put_field(&mut label, 1, name.as_bytes());
        put_field(&mut label, 2, text.as_bytes());
        put_field(&mut series, 1, &label);
    }
    let mut sample = vec![DOUBLE_IN_FIELD_1];
    sample.extend(value.map_or(STALE_MARKER_BITS, f64::to_bits).to_le_bytes());
    sample.push(VARINT_IN_FIELD_2);
    put_varint(&mut sample, time_ms);
    put_field(&mut series, 2, &sample);
    series
}

impl WriteRequest {
    fn new(site_labels: &Labels, TimedValues { time_ms, values }: &TimedValues) -> WriteRequest {
        let mut body = Vec::new();
        for (series, value) in values {
            let name = series.exported_name();
            let of_site = site_labels.iter().map(|(label, text)| (label.as_str(), text.as_str()));
            let labels = of_site.chain(series.labels()).chain([("__name__", name.as_str())]).collect();
            put_field(&mut body, 1, &encode_time_series(&labels, *time_ms, *value));
        }
        body.shrink_to_fit();
        WriteRequest { body, samples: values.len() as u64 }
    }
}

#[derive(Debug, Default)]
struct SiteQueue {
    entries: VecDeque<(UnixMs, WriteRequest)>,
    bytes: usize,
}

/// The numbers of samples at each stage, since the server started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteCounts {
    /// The samples that the receiver has neither accepted nor rejected yet.
    pub queued: u64,
    /// The samples that the receiver has accepted.
    pub sent: u64,
    /// The samples that the receiver has rejected, or that did not fit into the queue.
    pub dropped: u64,
}

/// The samples that one hub server has received from its sites and has yet to forward.
#[derive(Debug, Default)]
pub struct WriteQueue {
    sites: BTreeMap<String, SiteQueue>,
    /// The time of each site's oldest entry.
    oldest: BTreeSet<(UnixMs, String)>,
    bytes: usize,
    counts: WriteCounts,
}

impl WriteQueue {
    /// Queues the samplings of a site.
    pub fn push(&mut self, site: &str, labels: &Labels, samplings: &[TimedValues]) {
        let site_labels = exported_site_labels(site, labels);
        for sampling in samplings.iter().filter(|sampling| !sampling.values.is_empty()) {
            let (entry, queue) =
                (WriteRequest::new(&site_labels, sampling), self.sites.entry(site.into()).or_default());
            if queue.entries.is_empty() {
                self.oldest.insert((sampling.time_ms, site.to_owned()));
            }
            queue.bytes += entry.body.len();
            self.bytes += entry.body.len();
            self.counts.queued += entry.samples;
            queue.entries.push_back((sampling.time_ms, entry));
        }
        while self.bytes > QUEUE_BYTES_MAX
            && self.sites.get(site).is_some_and(|queue| queue.bytes > QUEUE_BYTES_MAX / self.sites.len())
            && let Some(entry) = self.pop(site)
        {
            self.finish(&entry, false);
        }
    }

    fn pop(&mut self, site: &str) -> Option<WriteRequest> {
        let queue = self.sites.get_mut(site)?;
        let (time_ms, entry) = queue.entries.pop_front()?;
        queue.bytes -= entry.body.len();
        self.bytes -= entry.body.len();
        self.oldest.remove(&(time_ms, site.to_owned()));
        match queue.entries.front() {
            Some((next_ms, _)) => _ = self.oldest.insert((*next_ms, site.to_owned())),
            None => _ = self.sites.remove(site),
        }
        Some(entry)
    }

    /// Takes the oldest samples. The caller must pass the result to [`WriteQueue::finish`] before it takes more, because
    /// the samples of a series must arrive in order.
    pub fn take_request(&mut self) -> Option<WriteRequest> {
        let (mut request, first_ms) = (WriteRequest::default(), self.oldest.first()?.0);
        while request.body.len() < REQUEST_BYTES
            && let Some((time_ms, site)) = self.oldest.first().cloned()
            && time_ms.abs_diff(first_ms) <= REQUEST_SPAN_MS
            && let Some(entry) = self.pop(&site)
        {
            request.body.extend(entry.body);
            request.samples += entry.samples;
        }
        Some(request)
    }

    /// Counts the samples of a request as sent or as dropped.
    pub fn finish(&mut self, request: &WriteRequest, is_accepted: bool) {
        self.counts.queued -= request.samples;
        *if is_accepted { &mut self.counts.sent } else { &mut self.counts.dropped } += request.samples;
    }

    /// The numbers of samples.
    pub fn counts(&self) -> WriteCounts {
        self.counts
    }
}

/// What to do with a request after an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The receiver has stored the samples.
    Accepted,
    /// Another attempt would fail too.
    Rejected,
    /// The request is sent again after this delay.
    Retry(Duration),
}

/// The attempts to send one request.
#[derive(Debug, Default)]
pub struct Attempts {
    failures: u32,
    internal_errors: u32,
}

impl Attempts {
    /// Judges an attempt. `status` is `None` if there was no response.
    pub fn judge(&mut self, status: Option<u16>, retry_after: Option<Duration>) -> Verdict {
        self.internal_errors += u32::from(status == Some(500));
        match status {
            Some(200..=299) => Verdict::Accepted,
            // An operator can repair a rejected credential, or a receiver that is not enabled.
            None | Some(401 | 403 | 404 | 408 | 429 | 500..=599) if self.internal_errors < INTERNAL_ERRORS_MAX => {
                let backoff = RETRY_BACKOFF.delay_after_doublings(self.failures);
                self.failures = self.failures.saturating_add(1);
                Verdict::Retry(backoff.max(retry_after.unwrap_or_default().min(RETRY_AFTER_MAX)))
            }
            _ => Verdict::Rejected,
        }
    }
}
