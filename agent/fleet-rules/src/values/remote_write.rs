//! Combines the batches that wait for the receiver into requests, and decides what a response means.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeBounds;
use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_core::state::tables::UnixMs;

use super::delivery::Delivery;

pub use super::write_request::WriteRequest;

/// Beyond this size, the hub takes only one sampling of each site at a time.
const PENDING_BYTES_MAX: usize = 64 << 20;

/// A rejected request with older samples is not split to find the offending one, because all are probably too old.
const SPLIT_AGE_MAX_MS: u64 = 30 * 60_000;

/// A request is full once it has this size before compression.
const FULL_REQUEST_BYTES: usize = 512 << 10;

/// The maximum time between the oldest and the newest sample of one request. Prometheus rejects a whole request if one
/// sample is too old, so a site's delayed samples must not share a request with fresh samples.
const REQUEST_TIME_SPAN_MAX_MS: u64 = 5 * 60_000;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

const RETRY_AFTER_MAX: Duration = Duration::from_secs(600);

/// One encoded sampling.
#[derive(Clone, Debug)]
pub struct PendingWrite {
    /// The site's state once the receiver has answered.
    pub delivery: Delivery,
    /// The node and the time of the sampling.
    pub sampling: (String, UnixMs),
    /// The samples.
    pub request: WriteRequest,
}

#[derive(Debug, Default)]
struct SiteWrites {
    writes: VecDeque<PendingWrite>,
    /// How many of the first writes are in the current request.
    in_flight: usize,
    /// Whether the site has disconnected during the current request, which is then not repeated for it.
    is_abandoned: bool,
    /// When the first write has failed in a request of its own, or zero.
    failed_ms: UnixMs,
}

/// The counters of remote write. `sent` and `dropped` are totals since the server started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SampleCounts {
    /// The samples at this server that the receiver has neither accepted nor rejected yet.
    pub queued: u64,
    /// The samples that the receiver has accepted.
    pub sent: u64,
    /// The samples that the receiver has rejected.
    pub dropped: u64,
}

/// What has become of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptOutcome {
    /// The receiver has stored the samples.
    Accepted,
    /// The samples are dropped, because sending them again would fail too.
    Rejected,
    /// The samples are sent again after this delay, perhaps in smaller requests.
    Retry(Duration),
}

/// The batches that wait for the receiver: at most one of each site that is connected to this server.
#[derive(Debug, Default)]
pub struct PendingWrites {
    sites: BTreeMap<String, SiteWrites>,
    /// The sites that are not in the current request, by `failed_ms`, and then by their oldest sample.
    ready: BTreeSet<(UnixMs, UnixMs, String)>,
    /// The sites in the current request.
    in_flight: Vec<String>,
    /// The most samplings in one request, while searching for one that the receiver does not take.
    samplings_max: Option<usize>,
    failures: u32,
    bytes: usize,
    counts: SampleCounts,
}

impl PendingWrites {
    /// Whether samples of `site` are waiting.
    pub fn has_site(&self, site: &str) -> bool {
        self.sites.contains_key(site)
    }

    /// How many more bytes may be added.
    pub fn room_bytes(&self) -> usize {
        PENDING_BYTES_MAX.saturating_sub(self.bytes)
    }

    /// The numbers of waiting, sent and dropped samples.
    pub fn counts(&self) -> SampleCounts {
        self.counts
    }

    /// Adds samples of `site`.
    pub fn push(&mut self, site: &str, write: PendingWrite) {
        self.bytes += write.request.body.len();
        self.counts.queued += write.request.samples;
        if !self.has_site(site) {
            self.ready.insert((0, write.delivery.time_ms(), site.to_owned()));
        }
        self.sites.entry(site.to_owned()).or_default().writes.push_back(write);
    }

    /// Forgets the samples of a site that has disconnected. It will send them again, perhaps to another server.
    pub fn abandon(&mut self, site: &str) {
        let Some(waiting) = self.sites.get_mut(site) else { return };
        waiting.is_abandoned = true;
        let time_ms = waiting.writes[0].delivery.time_ms();
        let in_flight = waiting.in_flight;
        self.ready.remove(&(waiting.failed_ms, time_ms, site.to_owned()));
        self.remove(site, in_flight..);
    }

    fn remove(&mut self, site: &str, range: impl RangeBounds<usize>) -> Vec<PendingWrite> {
        let Some(waiting) = self.sites.get_mut(site) else { return Vec::new() };
        let removed: Vec<_> = waiting.writes.drain(range).collect();
        if waiting.writes.is_empty() {
            self.sites.remove(site);
        }
        for PendingWrite { request, .. } in &removed {
            self.bytes -= request.body.len();
            self.counts.queued -= request.samples;
        }
        removed
    }

    /// Builds a request of the oldest samples. The caller must call [`PendingWrites::finish_request`] next.
    pub fn start_request(&mut self) -> Option<WriteRequest> {
        let &(failed_ms, first_ms, _) = self.ready.first()?;
        let mut request = WriteRequest::default();
        let mut room = self.samplings_max.unwrap_or(usize::MAX);
        let fits = |request: &WriteRequest, room, time_ms: UnixMs| {
            room > 0
                && request.body.len() < FULL_REQUEST_BYTES
                && time_ms.abs_diff(first_ms) <= REQUEST_TIME_SPAN_MAX_MS
        };
        while self.ready.first().is_some_and(|next| next.0 == failed_ms && fits(&request, room, next.1)) {
            let (.., site) = self.ready.pop_first()?;
            let waiting = self.sites.get_mut(&site)?;
            while let Some(write) = waiting.writes.get(waiting.in_flight)
                && fits(&request, room, write.delivery.time_ms())
            {
                request.body.extend(&write.request.body);
                request.samples += write.request.samples;
                (waiting.in_flight, room) = (waiting.in_flight + 1, room - 1);
            }
            self.in_flight.push(site);
        }
        Some(request)
    }

    /// Ends the current request. `status` is `None` if there was no response. Also returns each site of the request,
    /// with its writes that are now accepted or rejected.
    pub fn finish_request(
        &mut self,
        status: Option<u16>,
        retry_after: Option<Duration>,
        now_ms: UnixMs,
    ) -> (AttemptOutcome, Vec<(String, Vec<PendingWrite>)>) {
        let sent = || self.in_flight.iter().filter_map(|site| self.sites.get(site));
        let samplings = sent().map(|waiting| waiting.in_flight).sum();
        let is_recent = sent().all(|waiting| waiting.writes[0].delivery.time_ms() + SPLIT_AGE_MAX_MS > now_ms);
        let outcome = self.judge_response(status, retry_after, samplings, is_recent);
        // Some receivers answer an invalid sample with 500. It is retried forever, but behind all other sites.
        let failed_ms = if status == Some(500) && samplings == 1 { now_ms } else { 0 };
        let sites = std::mem::take(&mut self.in_flight);
        let finish = |site: String| {
            let writes = self.finish_writes_of_site(&site, outcome);
            if let Some(waiting) = self.sites.get_mut(&site) {
                waiting.failed_ms = failed_ms;
                self.ready.insert((failed_ms, waiting.writes[0].delivery.time_ms(), site.clone()));
            }
            (site, writes)
        };
        (outcome, sites.into_iter().map(finish).collect())
    }

    fn finish_writes_of_site(&mut self, site: &str, outcome: AttemptOutcome) -> Vec<PendingWrite> {
        let Some(waiting) = self.sites.get_mut(site) else { return Vec::new() };
        let count = std::mem::take(&mut waiting.in_flight);
        let is_abandoned = std::mem::take(&mut waiting.is_abandoned);
        let is_repeated = matches!(outcome, AttemptOutcome::Retry(_)) && !is_abandoned;
        let writes = self.remove(site, ..if is_repeated { 0 } else { count });
        let samples: u64 = writes.iter().map(|write| write.request.samples).sum();
        match outcome {
            AttemptOutcome::Accepted => self.counts.sent += samples,
            AttemptOutcome::Rejected => self.counts.dropped += samples,
            AttemptOutcome::Retry(_) => return Vec::new(),
        }
        writes
    }

    fn judge_response(
        &mut self,
        status: Option<u16>,
        retry_after: Option<Duration>,
        samplings: usize,
        is_recent: bool,
    ) -> AttemptOutcome {
        let failures = std::mem::take(&mut self.failures);
        let half = Some(samplings.div_ceil(2));
        let outcome = match status {
            Some(200..=299) => AttemptOutcome::Accepted,
            // Prometheus rejects a whole request for one sample, which must not cost other sites theirs.
            Some(status @ (400 | 409 | 413)) if samplings > 1 && (is_recent || status == 413) => {
                self.samplings_max = half;
                return AttemptOutcome::Retry(Duration::ZERO);
            }
            // 401 to 408 say nothing about the samples: an operator can fix the credential or the URL.
            Some(400 | 409..=428 | 430..=499) => AttemptOutcome::Rejected,
            _ => {
                self.failures = failures.saturating_add(1);
                self.samplings_max = if status == Some(500) { half } else { self.samplings_max };
                let backoff = RETRY_BACKOFF.delay_after_doublings(failures);
                return AttemptOutcome::Retry(backoff.max(retry_after.unwrap_or_default().min(RETRY_AFTER_MAX)));
            }
        };
        self.samplings_max = self.samplings_max.and_then(|max| max.checked_mul(2));
        outcome
    }
}
