//! The queue, the encoding and the retry rules of Prometheus remote write 1.0.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_core::fleet::Labels;
use agent_core::state::tables::UnixMs;

use super::recent::TimestampedValues;
use super::series::exported_site_labels;

/// The size limit of the queue. While the queue is full, each site is limited to an equal share of it. A site above its
/// share loses its oldest samples.
const QUEUE_BYTES_MAX: usize = 64 << 20;

/// A request is full once it has this size before compression.
const FULL_REQUEST_BYTES: usize = 512 << 10;

/// The maximum time between the oldest and the newest sample of one request. Prometheus rejects a whole request if one
/// sample is too old, so a site's delayed samples must not share a request with fresh samples.
const REQUEST_TIME_SPAN_MAX_MS: u64 = 5 * 60_000;

/// The NaN with which Prometheus marks the end of a series.
const STALE_MARKER_BITS: u64 = 0x7ff0_0000_0000_0002;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
const RETRY_AFTER_MAX: Duration = Duration::from_secs(600);

/// The number of responses with status 500 after which a request is dropped. Some receivers respond with that status to
/// an invalid sample. Retrying such a request forever would block all later requests.
const STATUS_500_ATTEMPTS_MAX: u32 = 30;

/// A `WriteRequest` in the protobuf encoding, before compression. Two encoded requests can be concatenated to form one
/// request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteRequest {
    /// The protobuf-encoded request body, uncompressed.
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
    const SAMPLE_VALUE_TAG: u8 = (1 << 3) | 1;
    const SAMPLE_TIMESTAMP_TAG: u8 = 2 << 3;
    let mut series = Vec::new();
    for (name, text) in labels {
        let mut label = Vec::new();
        put_field(&mut label, 1, name.as_bytes());
        put_field(&mut label, 2, text.as_bytes());
        put_field(&mut series, 1, &label);
    }
    let mut sample = vec![SAMPLE_VALUE_TAG];
    sample.extend(value.map_or(STALE_MARKER_BITS, f64::to_bits).to_le_bytes());
    sample.push(SAMPLE_TIMESTAMP_TAG);
    put_varint(&mut sample, time_ms);
    put_field(&mut series, 2, &sample);
    series
}

impl WriteRequest {
    fn new(site_labels: &Labels, TimestampedValues { time_ms, values }: &TimestampedValues) -> WriteRequest {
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

/// The counters of the remote write queue. `sent` and `dropped` are totals since the server started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SampleCounts {
    /// The samples that the receiver has neither accepted nor rejected yet.
    pub queued: u64,
    /// The samples that the receiver has accepted.
    pub sent: u64,
    /// The samples that the receiver has rejected, or that did not fit into the queue.
    pub dropped: u64,
}

/// The samples that one hub server has received from its sites and has yet to forward.
///
/// Prometheus rejects a sample that is older than the latest sample of the same series. A site that has moved between
/// hub servers can have samples in the queues of several servers. This queue therefore holds back a site's samples
/// while another server has older samples of that site.
#[derive(Debug, Default)]
pub struct RemoteWriteQueue {
    sites: BTreeMap<String, SiteQueue>,
    /// The sites that are ready to send, ordered by the time of their oldest queued sample. A site is not ready while
    /// another hub server still has to send older samples of that site.
    ready_sites: BTreeSet<(UnixMs, String)>,
    /// The time of each site's oldest sample in the request that is in flight.
    in_flight: BTreeMap<String, UnixMs>,
    /// For each other hub server and each site, the time of the oldest sample that the server has not forwarded yet.
    /// The outer key is the server's ID, and the inner key is the site's name.
    other_servers: BTreeMap<u64, BTreeMap<String, UnixMs>>,
    bytes: usize,
    counts: SampleCounts,
}

impl RemoteWriteQueue {
    /// Queues the measured values of `site`.
    pub fn push(&mut self, site: &str, labels: &Labels, samplings: &[TimestampedValues]) {
        let site_labels = exported_site_labels(site, labels);
        for sampling in samplings.iter().filter(|sampling| !sampling.values.is_empty()) {
            let (entry, queue) =
                (WriteRequest::new(&site_labels, sampling), self.sites.entry(site.into()).or_default());
            queue.bytes += entry.body.len();
            self.bytes += entry.body.len();
            self.counts.queued += entry.samples;
            queue.entries.push_back((sampling.time_ms, entry));
        }
        self.release_or_hold_back_site(site);
        while self.bytes > QUEUE_BYTES_MAX
            && self.sites.get(site).is_some_and(|queue| queue.bytes > QUEUE_BYTES_MAX / self.sites.len())
            && let Some(entry) = self.pop(site)
        {
            self.count_finished_request(&entry, false);
        }
    }

    /// Makes the oldest entry of `site` available to `take_request`, or holds it back if another hub server has an
    /// older sample of that site.
    fn release_or_hold_back_site(&mut self, site: &str) {
        let Some(time_ms) = self.oldest_queued_ms(site) else { return };
        if self.other_servers.values().any(|sites| sites.get(site).is_some_and(|other_ms| *other_ms < time_ms)) {
            self.ready_sites.remove(&(time_ms, site.to_owned()));
        } else {
            self.ready_sites.insert((time_ms, site.to_owned()));
        }
    }

    fn oldest_queued_ms(&self, site: &str) -> Option<UnixMs> {
        self.sites.get(site)?.entries.front().map(|(time_ms, _)| *time_ms)
    }

    /// The time of a site's oldest sample that the receiver has neither accepted nor rejected yet.
    pub fn oldest_unwritten_ms(&self, site: &str) -> Option<UnixMs> {
        self.in_flight.get(site).copied().or_else(|| self.oldest_queued_ms(site))
    }

    /// Records what another hub server, `sibling`, has queued for `site`. `oldest_unwritten_ms` is the time of the
    /// oldest sample that it has not forwarded yet, or `None` if it has forwarded all of them. See
    /// [`RemoteWriteQueue::oldest_unwritten_ms`].
    pub fn set_other_server_backlog(&mut self, sibling: u64, site: &str, oldest_unwritten_ms: Option<UnixMs>) {
        let sites = self.other_servers.entry(sibling).or_default();
        match oldest_unwritten_ms {
            Some(time_ms) => _ = sites.insert(site.to_owned(), time_ms),
            None => _ = sites.remove(site),
        }
        self.release_or_hold_back_site(site);
    }

    /// Forgets the queued samples of the hub server `sibling`, which is no longer reachable.
    ///
    /// This queue normally holds back a site's samples until other servers have forwarded their older ones. After this
    /// call, it no longer waits for `sibling` to do so.
    pub fn clear_other_server_backlog(&mut self, sibling: u64) {
        self.other_servers
            .remove(&sibling)
            .unwrap_or_default()
            .keys()
            .for_each(|site| self.release_or_hold_back_site(site));
    }

    fn pop(&mut self, site: &str) -> Option<WriteRequest> {
        let queue = self.sites.get_mut(site)?;
        let (time_ms, entry) = queue.entries.pop_front()?;
        queue.bytes -= entry.body.len();
        self.bytes -= entry.body.len();
        self.ready_sites.remove(&(time_ms, site.to_owned()));
        if queue.entries.is_empty() {
            self.sites.remove(site);
        }
        self.release_or_hold_back_site(site);
        Some(entry)
    }

    /// Takes the oldest samples. The caller must pass the result to [`RemoteWriteQueue::finish_request`] before it
    /// takes more, because the samples of a series must arrive in order.
    pub fn take_request(&mut self) -> Option<WriteRequest> {
        let (mut request, first_ms) = (WriteRequest::default(), self.ready_sites.first()?.0);
        while request.body.len() < FULL_REQUEST_BYTES
            && let Some((time_ms, site)) = self.ready_sites.first().cloned()
            && time_ms.abs_diff(first_ms) <= REQUEST_TIME_SPAN_MAX_MS
            && let Some(entry) = self.pop(&site)
        {
            self.in_flight.entry(site).or_insert(time_ms);
            request.body.extend(entry.body);
            request.samples += entry.samples;
        }
        Some(request)
    }

    /// Ends the request in flight, and counts its samples as sent if `is_accepted`, or else as dropped. Returns the
    /// sites that had samples in the request.
    pub fn finish_request(&mut self, request: &WriteRequest, is_accepted: bool) -> Vec<String> {
        self.count_finished_request(request, is_accepted);
        std::mem::take(&mut self.in_flight).into_keys().collect()
    }

    fn count_finished_request(&mut self, request: &WriteRequest, is_accepted: bool) {
        self.counts.queued -= request.samples;
        *if is_accepted { &mut self.counts.sent } else { &mut self.counts.dropped } += request.samples;
    }

    /// The numbers of queued, sent and dropped samples.
    pub fn counts(&self) -> SampleCounts {
        self.counts
    }
}

/// What to do with a request after an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptOutcome {
    /// The receiver has stored the samples.
    Accepted,
    /// The request has failed and is dropped, because sending it again would fail too.
    Rejected,
    /// The request is sent again after this delay.
    Retry(Duration),
}

/// Counts the failed attempts to send one request, and decides whether to retry.
#[derive(Debug, Default)]
pub struct RetryState {
    failures: u32,
    internal_errors: u32,
}

impl RetryState {
    /// Decides what to do with the request after an attempt to send it. `status` is `None` if there was no response.
    pub fn record_attempt(&mut self, status: Option<u16>, retry_after: Option<Duration>) -> AttemptOutcome {
        self.internal_errors += u32::from(status == Some(500));
        match status {
            Some(200..=299) => AttemptOutcome::Accepted,
            // Also retry after 401, 403 and 404, because an operator can fix a rejected credential or enable the
            // receiver.
            None | Some(401 | 403 | 404 | 408 | 429 | 500..=599) if self.internal_errors < STATUS_500_ATTEMPTS_MAX => {
                let backoff = RETRY_BACKOFF.delay_after_doublings(self.failures);
                self.failures = self.failures.saturating_add(1);
                AttemptOutcome::Retry(backoff.max(retry_after.unwrap_or_default().min(RETRY_AFTER_MAX)))
            }
            _ => AttemptOutcome::Rejected,
        }
    }
}
