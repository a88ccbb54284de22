//! Runs thousands of watchers, each on its own connection. A watcher either repeats a blocking query or reads an event
//! stream.
//!
//! The watchers are spread over one thread per core. Each response is counted and timestamped. The calling benchmark
//! performs the writes.

use std::io;
use std::net::SocketAddr;
use std::num::NonZero;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;

use tokio::runtime::Builder;
use tokio::task::LocalSet;
use tokio::time::Instant;

use crate::caller::AGENT_TIMEOUT;
use crate::wire::{self, Connection};

/// The mechanism by which watchers receive changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchMethod {
    /// Repeated blocking queries.
    Queries,
    /// One streaming response with an event for each change.
    Events,
}

/// A set of watchers. Each watcher runs until the agent exits, or until it receives a response after the pool has been
/// dropped.
pub struct WatcherPool {
    count: usize,
    /// The total number of responses that `wait_for_responses` has waited for so far.
    awaited_responses: usize,
    tally: Arc<ResponseTally>,
}

/// Counts the responses of all watchers. Only the last expected response wakes the waiting thread. Waking that thread
/// for each of 10,000 responses would take CPU time from the two cores being measured.
#[derive(Default)]
struct ResponseTally {
    seen: Mutex<ResponseCounts>,
    enough: Condvar,
}

#[derive(Default)]
struct ResponseCounts {
    answers: usize,
    wanted: usize,
    last: Option<Instant>,
    error: Option<io::Error>,
    is_over: bool,
}

impl ResponseTally {
    fn lock_counts(&self) -> MutexGuard<'_, ResponseCounts> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a response. Returns whether the watcher should continue.
    fn record_response(&self) -> bool {
        let now = Instant::now();
        let mut seen = self.lock_counts();
        seen.answers += 1;
        seen.last = seen.last.max(Some(now));
        if seen.answers == seen.wanted {
            self.enough.notify_one();
        }
        !seen.is_over
    }

    fn record_error(&self, error: io::Error) {
        self.lock_counts().error = Some(error);
        self.enough.notify_one();
    }
}

impl WatcherPool {
    /// Starts `count` watchers on the paths that `path` returns, and waits for each one's first response.
    ///
    /// # Errors
    /// A watcher cannot connect or gets no response.
    pub fn start_watchers(
        address: SocketAddr,
        way: WatchMethod,
        count: usize,
        path: fn(usize) -> String,
    ) -> io::Result<WatcherPool> {
        let mut crowd = WatcherPool { count, awaited_responses: 0, tally: Arc::default() };
        let threads = thread::available_parallelism().map_or(1, NonZero::get);
        for first in 0..threads {
            let tally = Arc::clone(&crowd.tally);
            let paths: Vec<String> = (first..count).step_by(threads).map(path).collect();
            thread::Builder::new().name("watchers".to_owned()).spawn(move || {
                if let Err(error) = run_watcher_thread(address, way, paths, &tally) {
                    // Record the error, so that the next call to `wait_for_responses` returns it. If the benchmark
                    // stopped the agent on purpose, the error is never read.
                    tally.record_error(error);
                }
            })?;
        }
        crowd.wait_for_all_responses()?;
        Ok(crowd)
    }

    /// Waits for one response per watcher, and returns the arrival time of the last response.
    ///
    /// # Errors
    /// Some responses did not arrive in time.
    pub fn wait_for_all_responses(&mut self) -> io::Result<Instant> {
        self.wait_for_responses(self.count)
    }

    /// Waits for `count` responses, and returns the arrival time of the last response.
    ///
    /// # Errors
    /// Some responses did not arrive in time.
    pub fn wait_for_responses(&mut self, count: usize) -> io::Result<Instant> {
        let mut seen = self.tally.lock_counts();
        let before = self.awaited_responses;
        self.awaited_responses += count;
        seen.wanted = self.awaited_responses;
        let missing = |seen: &ResponseCounts| seen.answers < self.awaited_responses && seen.error.is_none();
        let waited = self.tally.enough.wait_timeout_while(seen, AGENT_TIMEOUT, |seen| missing(seen));
        seen = waited.unwrap_or_else(PoisonError::into_inner).0;
        if let Some(error) = seen.error.take() {
            return Err(error);
        }
        match seen.last {
            Some(last) if seen.answers >= self.awaited_responses => Ok(last),
            _ => Err(io::Error::other(format!("only {} of {count} watchers were answered", seen.answers - before))),
        }
    }
}

impl Drop for WatcherPool {
    fn drop(&mut self) {
        self.tally.lock_counts().is_over = true;
    }
}

/// Runs one thread's watchers. An error at the end of a benchmark run is expected, because every run ends by stopping
/// the agent.
fn run_watcher_thread(
    address: SocketAddr,
    way: WatchMethod,
    paths: Vec<String>,
    tally: &Arc<ResponseTally>,
) -> io::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let tasks = LocalSet::new();
    tasks.block_on(&runtime, async {
        let mut running = Vec::new();
        for path in paths {
            // Connect sequentially, because the agent's listen backlog is short.
            let connection = Connection::open(address).await?;
            let tally = Arc::clone(tally);
            running.push(match way {
                WatchMethod::Queries => tokio::task::spawn_local(watch(connection, path, tally)),
                WatchMethod::Events => tokio::task::spawn_local(read_event_stream(connection, path, tally)),
            });
        }
        for watcher in running {
            watcher.await.map_err(io::Error::other)??;
        }
        Ok(())
    })
}

async fn watch(mut connection: Connection, path: String, tally: Arc<ResponseTally>) -> io::Result<()> {
    let mut request = Vec::new();
    wire::encode_get(&mut request, format_args!("{path}"));
    let joint = if path.contains('?') { '&' } else { '?' };
    loop {
        let head = connection.exchange(&request).await?;
        if !tally.record_response() {
            return Ok(());
        }
        let index = head.index.ok_or_else(|| io::Error::other("an answer without an index"))?;
        request.clear();
        wire::encode_get(&mut request, format_args!("{path}{joint}index={index}&wait=10m"));
    }
}

async fn read_event_stream(mut connection: Connection, path: String, tally: Arc<ResponseTally>) -> io::Result<()> {
    let mut request = Vec::new();
    wire::encode_get(&mut request, format_args!("{path}"));
    connection.open_event_stream(&request).await?;
    drop((request, path));
    loop {
        connection.read_change_event().await?;
        if !tally.record_response() {
            return Ok(());
        }
    }
}
