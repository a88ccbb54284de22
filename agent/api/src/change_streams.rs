//! Lets many blocking queries wait on a few connections.
//!
//! A blocking query occupies a connection, and an agent limits the connections per client address. This module
//! therefore lets up to 64 queries share one `/v1/stream` connection. The stream only signals that an index has
//! changed. The affected query then fetches its result with an ordinary request, so results and errors are the same as
//! without a stream.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_compat::go::{encode_query, unescape_path};
use agent_runtime::task::spawn;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{sleep, timeout};

use crate::{Call, Error, HttpTransport};

/// The maximum number of queries that the agent accepts on one stream.
const QUERIES_PER_STREAM_MAX: usize = 64;

/// The maximum length of a stream's query string, in bytes. Reverse proxies commonly accept request lines of 8 KiB.
const QUERY_BYTES_MAX: usize = 7_000;

/// The maximum number of concurrent requests that fetch query results.
const CONCURRENT_FETCHES_MAX: usize = 8;

/// The delay before a stream is reopened, so that several new queries can be added at once.
const REOPEN_DELAY: Duration = Duration::from_millis(100);

/// How long to pause after a stream fails. After the pause, each query of that stream sends an ordinary request. If the
/// cause of the failure persists, that request returns the error.
const DELAY_AFTER_STREAM_FAILURE: Duration = Duration::from_secs(1);

/// The idle timeout, after which a stream without events counts as dead. The agent sends a keepalive every 25 seconds.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The `/v1/stream` connections to one agent, which blocking queries share. See [`crate::Request::watch_over`].
pub struct ChangeStreams {
    transport: HttpTransport,
    /// Set once a response shows that the agent does not support `/v1/stream`. Consul agents lack this endpoint.
    is_unsupported: AtomicBool,
    /// The open streams. Each entry holds the queries of one stream. A stream ends when its last `Subscription` is
    /// dropped.
    streams: Mutex<Vec<Weak<watch::Sender<StreamQueries>>>>,
    next_id: AtomicU64,
    fetches: Semaphore,
}

type StreamQueries = BTreeMap<u64, StreamQuery>;

/// A query in a stream.
#[derive(Clone)]
struct StreamQuery {
    /// The query's path and parameters, as sent in a `q` parameter of `/v1/stream`.
    query: String,
    /// The size of the `q` parameter in the URL, in bytes.
    bytes: usize,
    /// The latest index of the query's result.
    index: watch::Sender<u64>,
}

/// A guard that keeps a query in its stream until the guard is dropped.
pub(crate) struct Subscription {
    id: u64,
    members: Arc<watch::Sender<StreamQueries>>,
    index: watch::Receiver<u64>,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.members.send_if_modified(|members| members.remove(&self.id).is_some());
    }
}

impl ChangeStreams {
    /// Creates an empty set of streams. Opens no connection yet.
    pub fn new(transport: HttpTransport) -> Arc<ChangeStreams> {
        Arc::new(ChangeStreams {
            transport,
            is_unsupported: AtomicBool::new(false),
            streams: Mutex::default(),
            next_id: AtomicU64::new(0),
            fetches: Semaphore::new(CONCURRENT_FETCHES_MAX),
        })
    }

    /// Waits up to `wait` for a signal that the result of `call` may have changed since `index`. Returns false at once
    /// if `/v1/stream` cannot be used for `call`.
    ///
    /// The method stores its stream subscription in `subscription`. Pass the same variable next time to stay
    /// subscribed.
    pub(crate) async fn wait_for_change(
        self: &Arc<Self>,
        subscription: &mut Option<Subscription>,
        call: &Call,
        index: u64,
        wait: Duration,
    ) -> bool {
        if subscription.is_none() {
            *subscription = self.subscribe(call, index);
        }
        let Some(current) = subscription else { return false };
        let changed = async {
            while current.index.changed().await.is_ok() {
                if *current.index.borrow_and_update() != index {
                    return true;
                }
            }
            false
        };
        if timeout(wait, changed).await == Ok(false) {
            *subscription = None;
        }
        !self.is_unsupported.load(Ordering::Relaxed)
    }

    /// Waits for a permit to fetch a result. Each fetch needs a connection, so concurrent fetches are limited.
    pub(crate) async fn acquire_fetch_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.fetches.acquire().await.ok()
    }

    fn subscribe(self: &Arc<Self>, call: &Call, index: u64) -> Option<Subscription> {
        if self.is_unsupported.load(Ordering::Relaxed) {
            return None;
        }
        let query = encode_call_for_stream(&self.transport.with_defaults(call.clone()))?;
        let bytes = encode_query(&[("q".to_owned(), query.clone())]).len() + 1;
        let has_capacity = |members: &StreamQueries| {
            let used = || members.values().map(|member| member.bytes).sum::<usize>();
            members.len() < QUERIES_PER_STREAM_MAX && used() + bytes <= QUERY_BYTES_MAX
        };
        if !has_capacity(&StreamQueries::new()) {
            return None;
        }
        let mut streams = self.streams.lock();
        streams.retain(|stream| stream.strong_count() > 0);
        let open = streams.iter().rev().filter_map(Weak::upgrade).find(|members| has_capacity(&members.borrow()));
        let members = open.unwrap_or_else(|| {
            let members = Arc::new(watch::Sender::new(StreamQueries::new()));
            streams.push(Arc::downgrade(&members));
            spawn(Arc::clone(self).keep_stream_open(Arc::downgrade(&members), members.subscribe()));
            members
        });
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (tx, rx) = watch::channel(index);
        members.send_modify(|members| _ = members.insert(id, StreamQuery { query, bytes, index: tx }));
        Some(Subscription { id, members, index: rx })
    }

    /// Keeps one stream open for the queries that currently share it, until the last subscription is dropped.
    async fn keep_stream_open(
        self: Arc<Self>,
        tx: Weak<watch::Sender<StreamQueries>>,
        mut rx: watch::Receiver<StreamQueries>,
    ) {
        while rx.wait_for(|members| !members.is_empty()).await.is_ok() {
            let members = rx.borrow_and_update().clone();
            let outdated = async {
                if rx.changed().await.is_ok() {
                    sleep(REOPEN_DELAY).await;
                }
            };
            let result = tokio::select! {
                biased;
                result = self.forward_index_updates(&members) => result,
                () = outdated => continue,
            };
            match result {
                Err(Error::Status { status: ..=428 | 430..500, .. }) | Ok(false) => {
                    self.is_unsupported.store(true, Ordering::Relaxed);
                }
                Ok(true) | Err(_) => sleep(DELAY_AFTER_STREAM_FAILURE).await,
            }
            // The stream has ended. Remove its queries, which closes each query's `index` channel and so wakes the
            // waiting task. Each query then sends an ordinary request, and subscribes again if that request succeeds.
            if let Some(tx) = tx.upgrade() {
                tx.send_modify(|current| current.retain(|id, _| !members.contains_key(id)));
            }
        }
    }

    /// Opens a stream for the queries in `members`, and reads it until it ends. Each event contains the latest index of
    /// every query. A changed index is sent on the query's `index` channel, which wakes the waiting task.
    ///
    /// Returns false if the agent's response is not an event stream.
    async fn forward_index_updates(&self, members: &StreamQueries) -> Result<bool, Error> {
        let silent = |_| Error::Transport("timed out waiting for an event".to_owned());
        let call = members.values().fold(Call::get("/v1/stream"), |call, member| call.with("q", &member.query));
        let indexes: Vec<String> = members.values().map(|member| member.index.borrow().to_string()).collect();
        let transport = self.transport.clone().with_header("last-event-id", &indexes.join(","))?;
        let Some(mut events) = timeout(STREAM_IDLE_TIMEOUT, transport.events(call)).await.map_err(silent)?? else {
            return Ok(false);
        };
        while let Some(indexes) = timeout(STREAM_IDLE_TIMEOUT, events.next_query_indexes()).await.map_err(silent)?? {
            for (member, index) in members.values().zip(indexes) {
                member.index.send_if_modified(|known| std::mem::replace(known, index) != index);
            }
        }
        Ok(true)
    }
}

/// Encodes a call as a `q` parameter. The path in that parameter is not escaped, so the result is `None` for a path
/// that contains `?` or a control character.
fn encode_call_for_stream(call: &Call) -> Option<String> {
    let path = unescape_path(&call.path)?;
    let is_plain = !path.contains(|letter: char| letter == '?' || letter.is_control());
    is_plain.then(|| format!("{path}?{}", encode_query(&call.query)))
}
