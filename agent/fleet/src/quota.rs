//! Limits the memory, time and request rate that one site can use at its hub.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_core::token_bucket::{Rate, TokenBucket};
use agent_runtime::env::Env;
use agent_runtime::silence;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// The maximum number of concurrent requests of one site, not counting its mesh tunnels.
pub(super) const STREAMS_MAX: u32 = 256;

/// The maximum size of a site's request, in bytes.
pub(super) const REQUEST_BYTES_MAX: usize = 1 << 20;

const SITE_REQUEST_RATE: Rate = Rate { per_second: 50.0, burst: 250.0 };

/// The number of request or response bytes that count as one additional request against the rate limit.
const BYTES_COUNTED_AS_ONE_REQUEST: usize = 32 << 10;

/// The maximum number of concurrent requests that a hub server forwards from one site to other sites.
/// `FORWARDED_REQUESTS_PER_DESTINATION_MAX` is the maximum number that it forwards to one site.
///
/// Each request uses a stream of the site connection. A site accepts far more streams than the forwarded requests can
/// use up, so there are always streams left for the hub's own requests. Mesh tunnels are counted separately, with the
/// same two limits.
pub(super) const FORWARDED_REQUESTS_PER_SOURCE_MAX: usize = 64;
pub(super) const FORWARDED_REQUESTS_PER_DESTINATION_MAX: usize = 512;

/// The maximum total size of the requests and responses in flight for one site. `FLEET_BUFFERED_BYTES_MAX` is the
/// limit for all sites combined.
const SITE_BUFFERED_BYTES_MAX: usize = 4 << 20;
const FLEET_BUFFERED_BYTES_MAX: usize = 128 << 20;

/// Messages up to this size, in bytes, do not count against the buffer quotas. Small messages therefore pass even if
/// other sites have filled the shared quota.
const QUOTA_EXEMPT_MESSAGE_BYTES_MAX: usize = 8 << 10;

/// The minimum transfer rate, in bytes per second. A transfer's timeout is [`TRANSFER_BASE_TIMEOUT`] plus the time that
/// the transfer would take at this rate. It is half of what TCP achieves at the limit of the operating range.
const TRANSFER_BYTES_PER_SECOND_MIN: u64 = 1 << 10;
const TRANSFER_BASE_TIMEOUT: Duration = Duration::from_secs(30);

/// A budget of bytes that may be buffered at the same time.
pub(super) struct BufferQuota(Arc<Semaphore>, usize);

impl BufferQuota {
    pub fn for_all_sites() -> BufferQuota {
        BufferQuota(Arc::new(Semaphore::new(FLEET_BUFFERED_BYTES_MAX)), FLEET_BUFFERED_BYTES_MAX)
    }

    pub fn for_one_site() -> BufferQuota {
        BufferQuota(Arc::new(Semaphore::new(SITE_BUFFERED_BYTES_MAX)), SITE_BUFFERED_BYTES_MAX)
    }

    /// Reserves capacity for a message until the returned permit is dropped. A message that is larger than the whole
    /// quota gets a permit only if no other message holds a reservation.
    pub fn reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let counted = if bytes <= QUOTA_EXEMPT_MESSAGE_BYTES_MAX { 0 } else { bytes.min(self.1) };
        Arc::clone(&self.0).try_acquire_many_owned(u32::try_from(counted).ok()?).ok()
    }
}

/// Charges a site for `requests` requests and `bytes` transferred bytes, and waits until the site may make another
/// request. During the wait, flow control applies backpressure to the site.
pub(super) async fn throttle(bucket: &mut TokenBucket, requests: usize, bytes: usize, env: &Env) {
    for _ in 0..requests + bytes / BYTES_COUNTED_AS_ONE_REQUEST {
        while !bucket.try_take(SITE_REQUEST_RATE, env.now()) {
            tokio::time::sleep(Duration::from_secs_f64(1.0 / SITE_REQUEST_RATE.per_second)).await;
        }
    }
}

/// Runs `work`, a transfer of `bytes` bytes, with a timeout that depends on that size. A site cannot prolong it.
pub(super) async fn with_transfer_timeout<T>(bytes: usize, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(TRANSFER_BASE_TIMEOUT + Duration::from_secs(bytes as u64 / TRANSFER_BYTES_PER_SECOND_MIN), work).await?
}

/// Runs a site's request to its hub, for as long as it makes progress.
pub(super) async fn with_silence_timeout<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    silence::timeout(TRANSFER_BASE_TIMEOUT, work).await?
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Returns how long throttling delays a sequence of requests, each given by its size in bytes.
    async fn total_throttle_delay(requests: impl IntoIterator<Item = usize>) -> Duration {
        let env = Env::real();
        let started = Instant::now();
        let mut bucket = TokenBucket::default();
        for bytes in requests {
            throttle(&mut bucket, 1, bytes, &env).await;
        }
        started.elapsed()
    }

    fn assert_about_seconds(time: Duration, seconds: u64) {
        assert!(time.abs_diff(Duration::from_secs(seconds)) <= Duration::from_millis(20), "{time:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_rate_limit_allows_a_burst_of_250_requests_and_then_50_per_second() {
        assert_eq!(total_throttle_delay([0; 250]).await, Duration::ZERO);
        assert_eq!(total_throttle_delay([0; 251]).await, Duration::from_millis(20));
        assert_about_seconds(total_throttle_delay([0; 750]).await, 10);
    }

    #[tokio::test(start_paused = true)]
    async fn the_rate_limit_counts_every_32_kib_as_one_extra_request() {
        assert_eq!(total_throttle_delay([(32 << 10) - 1; 250]).await, Duration::ZERO);
        assert_about_seconds(total_throttle_delay([32 << 10; 250]).await, 5);
        assert_about_seconds(total_throttle_delay([349 * (32 << 10)]).await, 2);
    }

    #[test]
    fn only_small_messages_are_admitted_while_the_byte_quota_is_used_up() {
        for (allowance, bytes) in [(BufferQuota::for_one_site(), 4 << 20), (BufferQuota::for_all_sites(), 128 << 20)] {
            let first = allowance.reserve(bytes / 2).unwrap();
            assert!(allowance.reserve(bytes / 2 + 1).is_none());
            let _second = allowance.reserve(bytes / 2).unwrap();
            assert!(allowance.reserve(8 << 10).is_some());
            assert!(allowance.reserve((8 << 10) + 1).is_none());
            drop(first);
            assert!(allowance.reserve(bytes / 2).is_some());
        }
    }

    #[test]
    fn a_message_larger_than_the_quota_needs_the_whole_quota_to_be_free() {
        let allowance = BufferQuota::for_one_site();
        let other = allowance.reserve(9 << 10).unwrap();
        assert!(allowance.reserve(16 << 20).is_none());
        drop(other);
        let _large = allowance.reserve(16 << 20).unwrap();
        assert!(allowance.reserve(9 << 10).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_times_out_after_30_seconds_plus_one_second_per_kib() {
        let taking = async |ms| {
            sleep(Duration::from_millis(ms)).await;
            Ok(())
        };
        for (bytes, limit_ms) in [(0, 30_000), (1 << 20, 1_054_000)] {
            assert!(with_transfer_timeout(bytes, taking(limit_ms - 1)).await.is_ok());
            assert_eq!(
                with_transfer_timeout(bytes, taking(limit_ms + 1)).await.unwrap_err().kind(),
                io::ErrorKind::TimedOut
            );
        }
    }
}
