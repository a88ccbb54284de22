//! Blocking queries: repeats a read with the index of the previous response.

use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_runtime::env::BoxFuture;
use tokio::time::{Instant, sleep};

use crate::{Error, Response};

/// The default wait time of a blocking query, which equals the agent's default.
const DEFAULT_WAIT: Duration = Duration::from_secs(300);

/// The default poll interval for endpoints that return no index.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The average interval between requests while the result changes constantly.
const RATE_LIMIT_INTERVAL: Duration = Duration::from_millis(20);

/// Lets a query exceed the rate limit for a short burst, so that occasional changes are not delayed. A request may be
/// sent up to this long before it is due.
const RATE_LIMIT_BURST_WINDOW: Duration = Duration::from_secs(1);

/// The minimum interval between requests if the agent returns an unchanged index before the wait time has expired.
const UNCHANGED_RESULT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A read request that yields the current result, and then a new result after each change. Created by
/// [`crate::Request::watch`].
///
/// - **Index reset.** If a response has a lower index, for example after a restore, the query treats it as a change and
///   continues from that index. After an error the query starts from index 0, because the next server may have
///   different data.
/// - **Backoff.** Every error is returned, and the next request is delayed: by 250 ms at first, doubling up to 30 s.
/// - **Rate limit.** After a burst of 50 requests, the query sends at most 50 per second. Intermediate results may be
///   skipped.
#[must_use = "a blocking query sends nothing until `next` is awaited"]
pub struct BlockingQuery<T> {
    fetch: Box<dyn Fn(u64, Duration) -> BoxFuture<'static, Result<Response<T>, Error>> + Send + Sync>,
    wait: Duration,
    poll_interval: Duration,
    backoff: fn(u32) -> Duration,
    index: u64,
    failures: u32,
    /// The start and length of the delay before the next request.
    delay: (Instant, Duration),
    /// When the next request is due under the rate limit. Each request moves this time forward by
    /// `RATE_LIMIT_INTERVAL`.
    rate_clock: Instant,
}

impl<T> BlockingQuery<T> {
    /// Creates a blocking query that gets its results from `fetch`. `fetch` receives the last index, or 0, and the wait
    /// time.
    pub fn from_fn(
        fetch: impl Fn(u64, Duration) -> BoxFuture<'static, Result<Response<T>, Error>> + Send + Sync + 'static,
    ) -> Self {
        let now = Instant::now();
        BlockingQuery {
            fetch: Box::new(fetch),
            wait: DEFAULT_WAIT,
            poll_interval: POLL_INTERVAL,
            backoff: |failures| {
                Backoff::new(Duration::from_millis(125), Duration::from_secs(30)).delay_after_doublings(failures)
            },
            index: 0,
            failures: 0,
            delay: (now, Duration::ZERO),
            rate_clock: now,
        }
    }

    /// Sets how long the agent may hold each request. Zero selects the default of 5 minutes.
    pub fn wait(self, wait: Duration) -> Self {
        BlockingQuery { wait: if wait.is_zero() { DEFAULT_WAIT } else { wait }, ..self }
    }

    /// Sets how often an endpoint without an index is polled. The default is 10 seconds.
    pub fn poll_interval(self, poll_interval: Duration) -> Self {
        BlockingQuery { poll_interval, ..self }
    }

    /// Sets the retry delay as a function of the number of consecutive failures, which starts at 1.
    pub fn backoff(self, backoff: fn(u32) -> Duration) -> Self {
        BlockingQuery { backoff, ..self }
    }

    /// Sends one request immediately. This query's index, backoff and rate limit are neither used nor changed.
    ///
    /// Use this method to wrap this query in another one, for example to convert its results. Call it from the closure
    /// that you pass to [`BlockingQuery::from_fn`].
    pub fn fetch(&self, index: u64, wait: Duration) -> BoxFuture<'static, Result<Response<T>, Error>> {
        (self.fetch)(index, wait)
    }

    /// Converts each result. The returned query has the default settings.
    pub fn map<U: 'static>(self, convert: fn(T) -> U) -> BlockingQuery<U>
    where
        T: 'static,
    {
        BlockingQuery::from_fn(move |index, wait| {
            let request = self.fetch(index, wait);
            Box::pin(
                async move { request.await.map(|Response { index, value }| Response { index, value: convert(value) }) },
            )
        })
    }

    /// The number of consecutive failures.
    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// Reports that the last result could not be processed. This counts as a failure, so the query fetches the current
    /// result again after the backoff.
    pub fn retry(&mut self) {
        self.index = 0;
        self.failures = self.failures.saturating_add(1);
        self.delay = (Instant::now(), (self.backoff)(self.failures));
    }

    /// Returns the next result. The first call, and the first call after an error, return the current result. Other
    /// calls wait until the index changes. The result may equal the previous result. This method is cancel safe: if its
    /// future is dropped, no change is lost.
    ///
    /// # Errors
    /// The request failed. Call again to retry.
    pub async fn next(&mut self) -> Result<Response<T>, Error> {
        let previous = self.index;
        loop {
            let response = self.next_response().await?;
            if previous == 0 || response.index != previous {
                return Ok(response);
            }
        }
    }

    /// Returns the next response. Unlike [`BlockingQuery::next`], this method also returns when the wait time expires.
    ///
    /// # Errors
    /// The request failed. Call again to retry.
    pub async fn next_response(&mut self) -> Result<Response<T>, Error> {
        let throttle =
            self.rate_clock.saturating_duration_since(Instant::now()).saturating_sub(RATE_LIMIT_BURST_WINDOW);
        let delay = self.delay.1.saturating_sub(self.delay.0.elapsed()).max(throttle);
        if !delay.is_zero() {
            sleep(delay).await;
        }
        let sent = Instant::now();
        self.rate_clock = self.rate_clock.max(sent) + RATE_LIMIT_INTERVAL;
        let result = (self.fetch)(self.index, self.wait).await;
        let response = result.inspect_err(|_| self.retry())?;
        let interval = match response.index {
            0 => self.poll_interval,
            index if index == self.index => UNCHANGED_RESULT_POLL_INTERVAL.min(self.wait),
            _ => Duration::ZERO,
        };
        (self.index, self.failures, self.delay) = (response.index, 0, (sent, interval));
        Ok(response)
    }
}

#[cfg(test)]
mod tests;
