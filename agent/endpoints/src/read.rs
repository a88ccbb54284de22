//! Consistency modes and blocking queries, shared by all read endpoints.
//!
//! A blocking query subscribes to its topics before it reads, so it cannot miss a change. It ends when the result's
//! index passes the client's index or the wait time is over. If the client disconnects, the future and its subscription
//! are dropped.
//!
//! An index above the datacenter's latest index predates a loss of the servers' data. Such a query returns early, and
//! the smaller index in the response tells the client to start over.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_cluster::views::wire::NEEDS_LEADER;
use agent_compat::duration;
use agent_compat::go::parse_uint;
use agent_core::state::tables::Index;
use agent_core::state::{QueryResult, State};
use agent_core::watch::Topic;
use agent_http::message::response::names;
use agent_http::message::{ApiError, Request, Response};
use agent_raft::{ReadError, ReadMode};
use agent_runtime::telemetry::Timer;
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::HeaderValue;
use serde::Serialize;
use tokio::time::{Instant, timeout_at};

use super::lists::ListQuery;
use super::{AgentApi, ServerApi};

/// How long a query with an index from before a data loss is held. This limits clients that never lower their index to
/// one request per second.
pub(super) const FROM_BEFORE_PAUSE: Duration = Duration::from_secs(1);

/// How often a query is rechecked while its index is ahead of this server.
const AHEAD_PAUSE: Duration = Duration::from_secs(5);

/// How often the query of a view checks that this server still has a leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// How long a stale read waits for a restarted server to regain the state that it had.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// How fresh an answer must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// The leader answers, by its lease.
    Default,
    /// The leader answers, after asking a quorum.
    Consistent,
    /// Whoever is asked answers with what it has.
    Stale,
}

/// The parameters every read takes.
#[derive(Clone, Debug)]
pub struct ReadOptions {
    /// How fresh the answer must be.
    pub consistency: Consistency,
    /// Wait until the answer's index is past this; zero answers at once.
    pub index: Index,
    /// The smallest index of the answer: the last change of the token's permissions, on which filtered results depend.
    pub index_min: Index,
    /// How long to wait, jitter included.
    pub wait: Duration,
    /// Only nodes with all of this metadata.
    pub node_meta: BTreeMap<String, String>,
    /// A filter expression; empty for none.
    pub filter: String,
    /// Whether a blocking query fails once this server has lost its leader, instead of waiting with old data.
    pub needs_leader: bool,
}

impl ReadOptions {
    /// An unfiltered read in the default consistency mode. It does not block if `index` is zero.
    pub fn blocking(index: Index, wait: Duration) -> Self {
        ReadOptions {
            consistency: Consistency::Default,
            index,
            index_min: 0,
            wait,
            node_meta: BTreeMap::new(),
            filter: String::new(),
            needs_leader: false,
        }
    }

    /// Reads them off a request.
    ///
    /// # Errors
    /// 400 for a bad `index` or `wait` and for conflicting consistencies.
    pub fn parse(api: &AgentApi, request: &Request) -> Result<Self, ApiError> {
        let consistency = match (request.has("stale"), request.has("consistent")) {
            (true, true) => {
                return Err(ApiError::bad_request("Cannot specify ?stale with ?consistent, conflicting semantics."));
            }
            (true, false) => Consistency::Stale,
            (false, true) => Consistency::Consistent,
            (false, false) => Consistency::Default,
        };
        if consistency == Consistency::Consistent && request.has("cached") {
            return Err(ApiError::bad_request("Cannot specify ?cached with ?consistent, conflicting semantics."));
        }
        let (index, wait) = parse_wait(api, request)?;
        let pairs = request.parameters("node-meta").map(|pair| pair.split_once(':').unwrap_or((pair, "")));
        let node_meta = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        let filter = request.parameter("filter").unwrap_or_default().to_owned();
        let index_min = request.authorizer.resolved().map_or(0, |token| token.modify_index);
        let needs_leader = index > 0 && consistency != Consistency::Stale && request.has(NEEDS_LEADER);
        Ok(ReadOptions { consistency, index, index_min, wait, node_meta, filter, needs_leader })
    }
}

/// Fails for namespaces and partitions that are not here.
///
/// # Errors
/// 400 for a namespace or partition other than `default`.
pub fn check_namespace(request: &Request) -> Result<(), ApiError> {
    for (name, what) in [("ns", "Namespaces are"), ("partition", "Partitions are")] {
        if request.parameter(name).is_some_and(|value| !matches!(value, "" | "default")) {
            let text = format!("Bad request: Invalid query parameter: {name:?} - {what} a Consul Enterprise feature");
            return Err(ApiError::bad_request(text));
        }
    }
    Ok(())
}

/// From which index on an answer is news (zero: any), and how long to wait for one, jitter included.
///
/// # Errors
/// 400 for a bad `index` or `wait`.
pub fn parse_wait(api: &AgentApi, request: &Request) -> Result<(Index, Duration), ApiError> {
    let limits = &api.limits;
    let asked_ns = match request.parameter("wait").unwrap_or_default() {
        "" => 0,
        text => duration::parse(text).map_err(|_| ApiError::bad_request("Invalid wait time"))?,
    };
    let index = match request.parameter("index").unwrap_or_default() {
        "" => 0,
        text => parse_uint(text).map_err(|_| ApiError::bad_request("Invalid index"))?,
    };
    let wait_ms = match u64::try_from(asked_ns) {
        Ok(0) | Err(_) => limits.wait_default_ms,
        // Less than a millisecond is not nothing, which would mean the default.
        Ok(ns) => ns.div_ceil(1_000_000).min(limits.wait_max_ms),
    };
    // Waiting clients that started together must not all come back together (Consul's jitter: up to a sixteenth).
    let jitter_ms = if index > 0 { api.env.random.u64() % (wait_ms / 16 + 1) } else { 0 };
    Ok((index, Duration::from_millis(wait_ms + jitter_ms)))
}

/// An answer with what its headers say.
#[derive(Debug)]
pub struct ReadResult<T> {
    /// The answer.
    pub value: T,
    /// The index to wait from next.
    pub index: Index,
    known_leader: bool,
    /// How long the leader has not been heard, in milliseconds.
    last_contact_ms: u64,
    consistency: Consistency,
}

/// Answers a query, after waiting for it to change if the client asked for that.
///
/// `topics` are what the answer depends on.
///
/// # Errors
/// 500 when there is no leader to make the answer as fresh as it must be.
pub async fn read<T>(
    api: &ServerApi,
    options: &ReadOptions,
    topics: impl FnOnce() -> Vec<Topic>,
    ask: impl Fn(&State) -> QueryResult<T>,
) -> Result<ReadResult<T>, ApiError> {
    api.metrics.count_read();
    let answer = match options.index {
        0 => {
            barrier(api, options.consistency).await?;
            api.store.read(&ask)
        }
        // In a box, so that the many reads that never wait don't carry room for it.
        _ => Box::pin(wait_past(api, options, topics(), ask)).await?,
    };
    let QueryResult { index, value } = answer;
    let known_leader = api.consensus.has_leader();
    let last_contact_ms = match options.consistency {
        Consistency::Stale => {
            u64::try_from(api.consensus.last_contact().unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
        }
        // The leader answered for this.
        Consistency::Default | Consistency::Consistent => 0,
    };
    Ok(ReadResult {
        value,
        index: index.max(options.index_min).max(1),
        known_leader,
        last_contact_ms,
        consistency: options.consistency,
    })
}

/// As [`read`], for a list that is encoded once per change and shared: see [`super::lists`].
///
/// # Errors
/// As [`read`].
pub async fn read_list(
    api: &ServerApi,
    request: &Request,
    options: &ReadOptions,
    topics: impl FnOnce() -> Vec<Topic>,
    query: &dyn ListQuery,
) -> Result<ReadResult<Bytes>, ApiError> {
    let found = read_index(api, options, topics, |state| query.index(state)).await?;
    let pretty = api.limits.pretty || request.has("pretty");
    let body = api.lists.body(request, query, pretty, found.value, &|| api.store.snapshot()).await;
    Ok(found.with_result(body))
}

/// As [`read`], for a query whose result is built afterward. The value is the index of that result.
///
/// # Errors
/// As [`read`].
pub fn read_index<'a>(
    api: &'a ServerApi,
    options: &'a ReadOptions,
    topics: impl FnOnce() -> Vec<Topic>,
    index: impl Fn(&State) -> Index,
) -> impl Future<Output = Result<ReadResult<Index>, ApiError>> {
    read(api, options, topics, move |state: &State| {
        let index = index(state);
        QueryResult { index, value: index }
    })
}

/// Subscribes, and returns what waits. Written without `async fn`, which would keep its arguments twice: thousands may wait.
fn wait_past<'a, T>(
    api: &'a ServerApi,
    options: &'a ReadOptions,
    topics: Vec<Topic>,
    ask: impl Fn(&State) -> QueryResult<T>,
) -> impl Future<Output = Result<QueryResult<T>, ApiError>> {
    let deadline = Instant::now() + options.wait;
    let mut changed = api.store.watch(&topics);
    let waiting = api.metrics.waiting();
    async move {
        let _waiting = waiting;
        loop {
            barrier(api, options.consistency).await?;
            let answer = api.store.read(&ask);
            if answer.index.max(options.index_min) > options.index {
                return Ok(answer);
            }
            // In a box, since few have to find that out.
            if is_ahead(api, options) && Box::pin(was_from_before(api, options, deadline)).await {
                return Ok(api.store.read(&ask));
            }
            let look_again = if is_ahead(api, options) { deadline.min(Instant::now() + AHEAD_PAUSE) } else { deadline };
            tokio::select! {
                biased;
                () = &mut changed => {}
                () = async { Box::pin(leader_lost(api)).await }, if options.needs_leader => {}
                () = tokio::time::sleep_until(look_again) => if Instant::now() >= deadline { return Ok(answer) },
            }
        }
    }
}

/// Resolves some seconds after this server has lost its leader, and so receives no more changes.
pub(crate) async fn leader_lost(api: &ServerApi) {
    loop {
        tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
        if !api.consensus.has_leader() {
            return;
        }
    }
}

/// Whether the client's index is greater than any that this server has had.
fn is_ahead(api: &ServerApi, options: &ReadOptions) -> bool {
    options.index > api.store.read(|state| state.index)
}

/// Whether an index that is ahead of this server is from before the servers lost their data. Such a query is held for a moment.
async fn was_from_before(api: &ServerApi, options: &ReadOptions, deadline: Instant) -> bool {
    if !has_caught_up(api, options.consistency, deadline).await || !is_ahead(api, options) {
        return false;
    }
    tokio::time::sleep_until(deadline.min(Instant::now() + FROM_BEFORE_PAUSE)).await;
    // A server that has just started may not have read all of its own log before.
    is_ahead(api, options)
}

/// Whether this server has every change that any client can have heard of, after a [`barrier`] of this consistency.
/// Where that let through what lags behind, the leader is asked now.
async fn has_caught_up(api: &ServerApi, consistency: Consistency, deadline: Instant) -> bool {
    match consistency {
        Consistency::Default | Consistency::Consistent => true,
        Consistency::Stale => {
            matches!(timeout_at(deadline, barrier(api, Consistency::Default)).await, Ok(Ok(())))
        }
    }
}

/// Waits until a read of the local state is as fresh as that.
///
/// # Errors
/// 500 `No cluster leader`.
pub async fn barrier(api: &ServerApi, consistency: Consistency) -> Result<(), ApiError> {
    let mode = match consistency {
        Consistency::Stale if !api.store.is_ready() => return Box::pin(catch_up(api)).await,
        Consistency::Stale => return Ok(()),
        Consistency::Default => ReadMode::Lease,
        Consistency::Consistent => ReadMode::Quorum,
    };
    let started = Instant::now();
    api.consensus.barrier(mode).await.map_err(|error| ApiError::internal(error.to_string()))?;
    if consistency == Consistency::Consistent {
        api.metrics.time(Timer::ConsistentRead, started.elapsed().as_secs_f64() * 1000.0);
    }
    Ok(())
}

async fn catch_up(api: &ServerApi) -> Result<(), ApiError> {
    let result = timeout_at(Instant::now() + CATCH_UP_TIMEOUT, api.consensus.barrier(ReadMode::Lease)).await;
    result.unwrap_or(Err(ReadError::NoLeader)).map_err(|error| ApiError::internal(error.to_string()))
}

impl ReadResult<Bytes> {
    /// The encoded JSON, with the headers of a read.
    pub fn into_response(mut self) -> Response {
        let body = std::mem::take(&mut self.value);
        self.with_headers(Response::encoded_json(body))
    }

    /// As [`ReadResult::into_response`], with the consistency header of the catalog and health endpoints.
    pub fn into_catalog_response(self) -> Response {
        let consistency = self.effective_consistency();
        let mut response = self.into_response();
        response.header(&names::CONSISTENCY, consistency);
        response
    }
}

impl<T> ReadResult<T> {
    /// The same with another value.
    pub fn map<U>(self, change: impl FnOnce(T) -> U) -> ReadResult<U> {
        let ReadResult { value, index, known_leader, last_contact_ms, consistency } = self;
        ReadResult { value: change(value), index, known_leader, last_contact_ms, consistency }
    }

    /// The same with a result from the same state or a later one.
    pub fn with_result<U>(self, QueryResult { index, value }: QueryResult<U>) -> ReadResult<U> {
        ReadResult { index: index.max(self.index), ..self.map(|_| value) }
    }

    /// As [`ReadResult::map`], with a conversion that can fail.
    ///
    /// # Errors
    /// That of the conversion.
    pub fn try_map<U, E>(self, change: impl FnOnce(T) -> Result<U, E>) -> Result<ReadResult<U>, E> {
        let ReadResult { value, index, known_leader, last_contact_ms, consistency } = self;
        Ok(ReadResult { value: change(value)?, index, known_leader, last_contact_ms, consistency })
    }

    /// The value as JSON, with the headers of a read.
    pub fn json<V: Serialize + ?Sized>(&self, api: &AgentApi, request: &Request, view: &V) -> Response {
        self.with_headers(Response::json(request, api.limits.pretty, view))
    }

    /// An empty 404 with the headers of a read: clients wait from its index too.
    pub fn not_found(&self) -> Response {
        self.with_headers(Response::empty(StatusCode::NOT_FOUND))
    }

    /// Adds the headers of a read.
    pub fn with_headers(&self, mut response: Response) -> Response {
        let known_leader = if self.known_leader { "true" } else { "false" };
        response.header(&names::INDEX, self.index.into());
        response.header(&names::KNOWN_LEADER, HeaderValue::from_static(known_leader));
        let last_contact = match self.last_contact_ms {
            0 => HeaderValue::from_static("0"),
            ms => ms.into(),
        };
        response.header(&names::LAST_CONTACT, last_contact);
        response
    }

    /// How fresh the answer was asked to be, as the catalog and health families say it.
    pub fn effective_consistency(&self) -> HeaderValue {
        HeaderValue::from_static(match self.consistency {
            Consistency::Default => "leader",
            Consistency::Consistent => "consistent",
            Consistency::Stale => "stale",
        })
    }
}
