//! The request rate, errors and latency of each upstream.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_runtime::telemetry::exposition::Gauge;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::Instant;

use crate::counter::ConcurrencyCounter;

/// The number of time slots over which rates and percentiles are computed, including the current slot.
const TIME_SLOTS_PER_STATS_WINDOW: usize = 6;

const TIME_SLOT_SECONDS: u64 = 10;

/// The number of latency buckets. They grow by the square root of 2, from 0.1 ms to about 74 s.
const LATENCY_BUCKET_COUNT: usize = 40;

const FIRST_BUCKET_MS: f64 = 0.1;

/// The time allowed for a connection to flush the end of its last response.
const RESPONSE_FLUSH_GRACE_PERIOD: Duration = Duration::from_millis(100);

/// The metrics of all upstreams in a process. An upstream is listed for as long as any proxy uses it.
#[derive(Default)]
pub struct ProxyMetrics {
    meters: Mutex<BTreeMap<(String, String), Weak<UpstreamMeter>>>,
    /// The inbound and outbound HTTP requests whose responses are not complete.
    pub(crate) in_flight: Arc<ConcurrencyCounter>,
}

/// The traffic from one service to one upstream. For a TCP upstream, each connection counts as a request.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct UpstreamStats {
    /// The calling service or gateway.
    pub service: String,
    /// The upstream's name. If the upstream specifies a datacenter or peer, the format is `name@datacenter` or
    /// `name@peer`.
    pub upstream: String,
    /// The requests since the proxy started.
    pub requests: u64,
    /// The number of requests that failed or got a 5xx status.
    pub errors: u64,
    /// Requests per second in the last minute.
    pub rate: f64,
    /// Errors per second in the last minute.
    pub error_rate: f64,
    /// The median time to receive the response headers, in milliseconds, over the last minute.
    pub p50_ms: f64,
    /// The 99th percentile of the time to receive the response headers, in milliseconds, over the last minute.
    pub p99_ms: f64,
}

/// Records the requests to one upstream.
pub(crate) struct UpstreamMeter {
    started: Instant,
    counts: Mutex<RequestCounts>,
}

#[derive(Default)]
struct RequestCounts {
    requests: u64,
    errors: u64,
    slots: [Option<Box<RequestsInTimeSlot>>; TIME_SLOTS_PER_STATS_WINDOW],
}

struct RequestsInTimeSlot {
    number: u64,
    errors: u64,
    buckets: [u32; LATENCY_BUCKET_COUNT],
}

impl ProxyMetrics {
    /// Returns the meter for a service's upstream. Instances of a service that share an agent also share their meters.
    pub(crate) fn upstream_meter(&self, service: &str, upstream: &str) -> Arc<UpstreamMeter> {
        let mut meters = self.meters.lock();
        meters.retain(|_, meter| meter.strong_count() > 0);
        let known = meters.entry((service.to_owned(), upstream.to_owned())).or_default();
        known.upgrade().unwrap_or_else(|| {
            let meter = Arc::new(UpstreamMeter { started: Instant::now(), counts: Mutex::default() });
            *known = Arc::downgrade(&meter);
            meter
        })
    }

    /// Resolves when the HTTP requests in flight have finished.
    pub async fn until_idle(&self) {
        while self.in_flight.count() > 0 {
            drop(self.in_flight.acquire_slot(Some(1)).await);
            tokio::time::sleep(RESPONSE_FLUSH_GRACE_PERIOD).await;
        }
    }

    /// The current values, by service and upstream.
    pub fn snapshot(&self) -> Vec<UpstreamStats> {
        let meters = self.meters.lock();
        meters
            .iter()
            .filter_map(|((service, upstream), meter)| Some(meter.upgrade()?.stats(service, upstream)))
            .collect()
    }

    /// Returns the current values of all upstreams as gauges.
    pub fn gauges(&self) -> Vec<Gauge> {
        let of_upstream = |stats: UpstreamStats| {
            let labels = vec![("service".into(), stats.service), ("upstream".into(), stats.upstream)];
            [
                ("mesh.upstream.requests", stats.requests as f64),
                ("mesh.upstream.errors", stats.errors as f64),
                ("mesh.upstream.request_rate", stats.rate),
                ("mesh.upstream.error_rate", stats.error_rate),
                ("mesh.upstream.latency_p50", stats.p50_ms),
                ("mesh.upstream.latency_p99", stats.p99_ms),
            ]
            .map(|(name, value)| Gauge { name: name.into(), labels: labels.clone(), value })
        };
        self.snapshot().into_iter().flat_map(of_upstream).collect()
    }
}

impl UpstreamMeter {
    pub fn record(&self, latency: Duration, is_error: bool) {
        let number = self.started.elapsed().as_secs() / TIME_SLOT_SECONDS;
        let bucket = ((latency.as_secs_f64() * 1000.0 / FIRST_BUCKET_MS).log2() * 2.0).round() as usize;
        let mut counts = self.counts.lock();
        counts.requests += 1;
        counts.errors += u64::from(is_error);
        let slot = &mut counts.slots[(number % TIME_SLOTS_PER_STATS_WINDOW as u64) as usize];
        slot.take_if(|slot| slot.number != number);
        let slot = slot.get_or_insert_with(|| {
            Box::new(RequestsInTimeSlot { number, errors: 0, buckets: [0; LATENCY_BUCKET_COUNT] })
        });
        slot.errors += u64::from(is_error);
        slot.buckets[bucket.min(LATENCY_BUCKET_COUNT - 1)] += 1;
    }

    fn stats(&self, service: &str, upstream: &str) -> UpstreamStats {
        let elapsed = self.started.elapsed();
        let oldest = (elapsed.as_secs() / TIME_SLOT_SECONDS).saturating_sub(TIME_SLOTS_PER_STATS_WINDOW as u64 - 1);
        let seconds = (elapsed.as_secs_f64() - (oldest * TIME_SLOT_SECONDS) as f64).max(1.0);
        let counts = self.counts.lock();
        let slots = || counts.slots.iter().flatten().filter(|slot| slot.number >= oldest);
        let buckets: [u64; LATENCY_BUCKET_COUNT] =
            std::array::from_fn(|index| slots().map(|slot| u64::from(slot.buckets[index])).sum());
        let total: u64 = buckets.iter().sum();
        let percentile = |percent: u64| {
            let mut seen = 0;
            let bucket = buckets.iter().position(|count| {
                seen += count;
                seen > 0 && seen * 100 >= total * percent
            });
            bucket.map_or(0.0, |bucket| FIRST_BUCKET_MS * (bucket as f64 / 2.0).exp2())
        };
        UpstreamStats {
            service: service.to_owned(),
            upstream: upstream.to_owned(),
            requests: counts.requests,
            errors: counts.errors,
            rate: total as f64 / seconds,
            error_rate: slots().map(|slot| slot.errors).sum::<u64>() as f64 / seconds,
            p50_ms: percentile(50),
            p99_ms: percentile(99),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rates_and_percentiles_cover_the_last_minute() {
        let metrics = ProxyMetrics::default();
        let meter = metrics.upstream_meter("web", "db");
        (0..100).for_each(|turn| meter.record(Duration::from_millis(if turn < 95 { 3 } else { 400 }), turn >= 90));
        tokio::time::advance(Duration::from_secs(20)).await;
        let stats = &metrics.snapshot()[0];
        assert_eq!((stats.requests, stats.errors, stats.rate, stats.error_rate), (100, 10, 5.0, 0.5));
        assert_eq!([stats.p50_ms, stats.p99_ms].map(f64::round), [3.0, 410.0]);

        tokio::time::advance(Duration::from_secs(60)).await;
        let stats = &metrics.snapshot()[0];
        assert_eq!((stats.requests, stats.rate, stats.p99_ms), (100, 0.0, 0.0));
        drop(meter);
        assert_eq!(metrics.snapshot(), []);
    }
}
