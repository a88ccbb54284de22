//! Limits the memory, time and request rate that one site can use at its hub.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_core::token_bucket::{Rate, TokenBucket};
use agent_runtime::env::Env;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// The concurrent requests and mesh connections of one site.
pub(super) const STREAMS_MAX: u32 = 256;

/// The largest request of a site.
pub(super) const REQUEST_BYTES_MAX: usize = 1 << 20;

const RATE: Rate = Rate { per_second: 50.0, burst: 250.0 };

/// This many bytes of a request or a response count as another request.
const BYTES_PER_REQUEST: usize = 32 << 10;

/// The concurrent requests that a hub server forwards from one site, and to one site. The second is far below the
/// destination's stream limit, so that the hub's own requests always pass.
pub(super) const FORWARDED_FROM_MAX: usize = 64;
pub(super) const FORWARDED_TO_MAX: usize = 512;

/// The requests and responses in flight for one site, and for all sites.
const SITE_BYTES: usize = 4 << 20;
const SHARED_BYTES: usize = 128 << 20;

/// Messages up to this size are not counted, so that they pass even if other sites have used up the shared allowance.
const SMALL_BYTES: usize = 8 << 10;

/// The slowest transfer that is allowed to finish, in bytes per second, after [`TRANSFER_GRACE`].
const TRANSFER_RATE_MIN: u64 = 2 << 10;
const TRANSFER_GRACE: Duration = Duration::from_secs(30);

/// A number of bytes that may be buffered.
pub(super) struct Allowance(Arc<Semaphore>, usize);

impl Allowance {
    pub fn shared() -> Allowance {
        Allowance(Arc::new(Semaphore::new(SHARED_BYTES)), SHARED_BYTES)
    }

    pub fn of_site() -> Allowance {
        Allowance(Arc::new(Semaphore::new(SITE_BYTES)), SITE_BYTES)
    }

    /// Reserves capacity for a message until the result is dropped. A message that exceeds the whole allowance passes
    /// if it is the only one.
    pub fn reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let counted = if bytes <= SMALL_BYTES { 0 } else { bytes.min(self.1) };
        Arc::clone(&self.0).try_acquire_many_owned(u32::try_from(counted).ok()?).ok()
    }
}

/// Waits until a site that has transferred `bytes` may make another request.
/// Meanwhile flow control holds the site back.
pub(super) async fn throttle(bucket: &mut TokenBucket, bytes: usize, env: &Env) {
    for _ in 0..=bytes / BYTES_PER_REQUEST {
        while !bucket.try_take(RATE, env.now()) {
            tokio::time::sleep(Duration::from_secs_f64(1.0 / RATE.per_second)).await;
        }
    }
}

/// Limits the time that a transfer of this size may take.
pub(super) async fn transfer<T>(bytes: usize, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(TRANSFER_GRACE + Duration::from_secs(bytes as u64 / TRANSFER_RATE_MIN), work).await?
}
