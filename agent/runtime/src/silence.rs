//! Timeouts for work between agents: it fails after silence, never because it is slow.
//!
//! A transport calls [`report`] while it is polled, and every enclosing [`timeout`] then counts from the reported time.
//! The layers between the two need no parameter for this. A transport need not wake its task to report, because a
//! timeout polls its work once more before it expires. Reports do not leave their task, except through an [`Activity`].
//!
//! A peer that sends a byte now and then never times out. Keep a total limit for peers that are not trusted, and
//! around a retry loop, in which every attempt counts as progress.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use agent_core::forwarding::timeouts::{ROUND_TRIP_MAX, SUPPORTED_ROUND_TRIP};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep};

use crate::env::{Network, Stream};

/// Retransmission timeouts double, so a packet that is lost three times in a row takes about this many round trips.
const ROUND_TRIPS_PER_PAUSE: u32 = 16;

/// The [`ordinary_pause`] at the limit of the operating range. Allow it for a hop that this agent cannot measure.
pub const UNMEASURED_PAUSE: Duration = SUPPORTED_ROUND_TRIP.saturating_mul(ROUND_TRIPS_PER_PAUSE);

/// The longest exchange with a peer that may be slow on purpose.
pub const UNTRUSTED_TIME_MAX: Duration = Duration::from_secs(120);

thread_local! {
    static REPORTED: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// The work made no progress within its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("timed out")]
pub struct SilenceError;

impl From<SilenceError> for io::Error {
    fn from(_: SilenceError) -> Self {
        io::ErrorKind::TimedOut.into()
    }
}

/// The longest pause that is ordinary on a lossy path with this round-trip time.
pub fn ordinary_pause(round_trip: Duration) -> Duration {
    round_trip.min(ROUND_TRIP_MAX) * ROUND_TRIPS_PER_PAUSE
}

/// Reports when the silence of the work that is being polled starts: at its last progress, plus any [`ordinary_pause`].
pub fn report(silent_from: Instant) {
    REPORTED.set(REPORTED.get().max(Some(silent_from)));
}

/// Calls `poll`, and returns the latest time that it reported. Enclosing timeouts get the report too.
pub fn observe<T>(poll: impl FnOnce() -> T) -> (T, Option<Instant>) {
    let outer = REPORTED.take();
    let result = poll();
    let reported = REPORTED.get();
    REPORTED.set(outer.max(reported));
    (result, reported)
}

/// Runs `work` until it has been silent for `limit`.
///
/// # Errors
/// The limit has passed, and `work` was dropped.
pub fn timeout<T>(limit: Duration, work: impl Future<Output = T>) -> impl Future<Output = Result<T, SilenceError>> {
    // An `async fn` would store the work twice, and so double the size of the future at each level.
    let mut work = Box::pin(work);
    async move {
        let mut timer = pin!(sleep(limit));
        poll_fn(|context| {
            let (result, reported) = observe(|| work.as_mut().poll(context));
            if result.is_ready() {
                return result.map(Ok);
            }
            if let Some(later) = reported.and_then(|at| at.checked_add(limit)).filter(|at| *at > timer.deadline()) {
                timer.as_mut().reset(later);
            }
            timer.as_mut().poll(context).map(|()| Err(SilenceError))
        })
        .await
    }
}

/// Like [`timeout`], but also ends after `UNTRUSTED_TIME_MAX`. For a peer that has not been authenticated yet.
///
/// # Errors
/// Either limit has passed.
pub fn bounded_timeout<T>(
    limit: Duration,
    work: impl Future<Output = T>,
) -> impl Future<Output = Result<T, SilenceError>> {
    let work = timeout(limit, work);
    async move { tokio::time::timeout(UNTRUSTED_TIME_MAX, work).await.unwrap_or(Err(SilenceError)) }
}

/// Passes the reports of background work to the tasks that wait for that work.
#[derive(Debug, Default)]
pub struct Activity(Mutex<Option<Instant>>);

impl Activity {
    /// Runs `work`, and stores its reports.
    pub async fn record<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|context| {
            let (result, reported) = observe(|| work.as_mut().poll(context));
            let mut latest = self.0.lock();
            *latest = reported.max(*latest);
            result
        })
        .await
    }

    /// Whether the work's last progress is no older than its [`ordinary_pause`].
    pub fn is_recent(&self) -> bool {
        self.0.lock().is_some_and(|silent_from| Instant::now() < silent_from)
    }

    /// Runs `waiting`, and repeats the stored report for the timeouts around it.
    pub async fn relay<T>(&self, waiting: impl Future<Output = T>) -> T {
        let mut waiting = pin!(waiting);
        poll_fn(|context| {
            self.0.lock().iter().copied().for_each(report);
            waiting.as_mut().poll(context)
        })
        .await
    }
}

/// Opens a [`ReportingStream`], whose round trip is the time that the connection took.
///
/// # Errors
/// The same as for [`Network::connect`].
pub async fn connect(network: &dyn Network, to: SocketAddr) -> io::Result<Box<dyn Stream>> {
    let started = Instant::now();
    let stream = network.connect(to).await?;
    Ok(Box::new(ReportingStream::new(stream, started.elapsed())))
}

/// A stream that reports each read. Put it below TLS, which yields nothing until a record of 16 KiB is complete.
pub struct ReportingStream<S> {
    stream: S,
    pause: Duration,
}

impl<S> ReportingStream<S> {
    /// Wraps a stream that has just been opened, which counts as progress. Pass zero for an unknown `round_trip`.
    pub fn new(stream: S, round_trip: Duration) -> Self {
        let pause = ordinary_pause(round_trip);
        report(Instant::now() + pause);
        ReportingStream { stream, pause }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReportingStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = to.filled().len();
        let result = Pin::new(&mut self.stream).poll_read(context, to);
        if to.filled().len() > before {
            report(Instant::now() + self.pause);
        }
        result
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReportingStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn nested_timeouts_count_from_the_last_byte_and_allow_for_the_round_trip() {
        for (round_trip, seconds) in [(Duration::ZERO, 62), (SECOND / 2, 70), (400 * SECOND, 126)] {
            let started = Instant::now();
            let result = timeout(3 * SECOND, timeout(2 * SECOND, read_for_a_minute_and_hang(round_trip))).await;
            assert_eq!((result, started.elapsed()), (Ok(Err(SilenceError)), seconds * SECOND));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_progress_of_other_work_counts_only_through_an_activity() {
        let started = Instant::now();
        let activity = Activity::default();
        let (_, unrelated, waiting) = tokio::join!(
            timeout(2 * SECOND, activity.record(read_for_a_minute_and_hang(Duration::ZERO))),
            async { timeout(2 * SECOND, pending::<()>()).await.map_err(|_| started.elapsed()) },
            async { timeout(2 * SECOND, activity.relay(pending::<()>())).await.map_err(|_| started.elapsed()) },
        );
        assert_eq!((unrelated, waiting), (Err(2 * SECOND), Err(62 * SECOND)));
    }

    async fn read_for_a_minute_and_hang(round_trip: Duration) {
        let (here, mut there) = duplex(1);
        tokio::spawn(async move {
            for _ in 0..60 {
                sleep(SECOND).await;
                there.write_u8(0).await.unwrap();
            }
            pending::<()>().await;
        });
        ReportingStream::new(here, round_trip).read_to_end(&mut Vec::new()).await.unwrap();
    }
}
