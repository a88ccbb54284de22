//! Consistency modes and blocking queries, shared by all read endpoints.
//!
//! A blocking query subscribes to its topics before it reads, so it cannot miss a change. The query ends when the
//! result's index passes the client's index or the wait time is over. If the client disconnects, the future and its
//! subscription are dropped.
//!
//! If a client's index is above the datacenter's latest index, the servers have lost data since the client received
//! that index. The query then returns early, and the smaller index in the response tells the client to start over.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_compat::duration;
use agent_compat::go::parse_uint;
use agent_core::state::tables::Index;
use agent_core::state::{QueryResult, State};
use agent_core::watch::Topic;
use agent_http::message::response::names;
use agent_http::message::{ApiError, Request, Response, json};
use agent_raft::{ReadError, ReadMode};
use agent_runtime::telemetry::Timer;
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::HeaderValue;
use serde::Serialize;
use tokio::time::{Instant, timeout_at};

use super::in_process_api::subscription::report_topics;
use super::lists::ListQuery;
use super::{AgentApi, ServerApi};

/// The delay before answering a blocking query whose `?index` dates from before the servers lost data. A client that
/// keeps sending that index is thus limited to one request per second.
pub(super) const INDEX_RESET_DELAY: Duration = Duration::from_secs(1);

/// How often a query is rechecked while the client's index is greater than this server's latest index.
const FUTURE_INDEX_RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long a stale read waits for a restarted server to recover the state that it had before the restart.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The consistency mode of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// A read based on the leader's lease.
    Default,
    /// A read for which the leader confirms its leadership with a quorum.
    Consistent,
    /// A read of any server's local state.
    Stale,
}

/// The parameters common to all reads.
#[derive(Clone, Debug)]
pub struct ReadOptions {
    /// The consistency mode.
    pub consistency: Consistency,
    /// The index that the result must exceed; zero for a non-blocking read.
    pub index: Index,
    /// The lowest index that the response may have: the index of the last change to the token's permissions. Such a
    /// change can alter a filtered result, even if the data is unchanged.
    pub index_min: Index,
    /// How long to wait, jitter included.
    pub wait: Duration,
    /// The node metadata filter. A node must match every entry.
    pub node_meta: BTreeMap<String, String>,
    /// A filter expression; empty for none.
    pub filter: String,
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
        }
    }

    /// Parses the options from a request.
    ///
    /// # Errors
    /// 400 for an invalid `index` or `wait`, or for conflicting consistency modes.
    pub fn parse(api: &AgentApi, request: &Request) -> Result<Self, ApiError> {
        let consistency = match (request.has_parameter("stale"), request.has_parameter("consistent")) {
            (true, true) => {
                return Err(ApiError::bad_request("Cannot specify ?stale with ?consistent, conflicting semantics."));
            }
            (true, false) => Consistency::Stale,
            (false, true) => Consistency::Consistent,
            (false, false) => Consistency::Default,
        };
        if consistency == Consistency::Consistent && request.has_parameter("cached") {
            return Err(ApiError::bad_request("Cannot specify ?cached with ?consistent, conflicting semantics."));
        }
        let (index, wait) = parse_wait(api, request)?;
        let pairs = request.parameters("node-meta").map(|pair| pair.split_once(':').unwrap_or((pair, "")));
        let node_meta = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        let filter = request.parameter("filter").unwrap_or_default().to_owned();
        let index_min = request.authorizer.resolved_token().map_or(0, |token| token.modify_index);
        Ok(ReadOptions { consistency, index, index_min, wait, node_meta, filter })
    }
}

/// Rejects unsupported namespaces and partitions.
///
/// # Errors
/// 400 for a namespace or partition other than `default`.
pub(crate) fn check_namespace(request: &Request) -> Result<(), ApiError> {
    for (name, what) in [("ns", "Namespaces are"), ("partition", "Partitions are")] {
        if request.parameter(name).is_some_and(|value| !matches!(value, "" | "default")) {
            let text = format!("Bad request: Invalid query parameter: {name:?} - {what} a Consul Enterprise feature");
            return Err(ApiError::bad_request(text));
        }
    }
    Ok(())
}

/// Parses the blocking query index (zero for a non-blocking read) and the wait time, including jitter.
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
        // Round up, because zero would select the default.
        Ok(ns) => ns.div_ceil(1_000_000).min(limits.wait_max_ms),
    };
    // Jitter keeps clients that started together from all returning together. As in Consul, the jitter is at most 1/16
    // of the wait time.
    let jitter_ms = if index > 0 { api.env.random.u64() % (wait_ms / 16 + 1) } else { 0 };
    Ok((index, Duration::from_millis(wait_ms + jitter_ms)))
}

/// The result of a read, with the metadata for its response headers.
#[derive(Debug)]
pub struct ReadResult<T> {
    /// The result.
    pub value: T,
    /// The index for the next blocking query.
    pub index: Index,
    known_leader: bool,
    /// The time since the last contact with the leader, in milliseconds.
    last_contact_ms: u64,
    consistency: Consistency,
}

/// Runs a query. A blocking query first waits for the result to change.
///
/// `topics` returns the topics that the result depends on.
///
/// # Errors
/// 500 if the consistency mode requires a leader and there is none.
pub async fn read<T>(
    api: &ServerApi,
    options: &ReadOptions,
    topics: impl FnOnce() -> Vec<Topic>,
    ask: impl Fn(&State) -> QueryResult<T>,
) -> Result<ReadResult<T>, ApiError> {
    api.metrics.count_read_request();
    let answer = match options.index {
        0 => {
            report_topics(api, topics);
            barrier(api, options.consistency).await?;
            api.store.read(&ask)
        }
        // Boxed, so that the futures of the many non-blocking reads stay small.
        _ => Box::pin(wait_for_newer_index(api, options, topics(), ask)).await?,
    };
    let QueryResult { index, value } = answer;
    let known_leader = api.consensus.has_leader();
    let last_contact_ms = match options.consistency {
        Consistency::Stale => {
            u64::try_from(api.consensus.last_contact().unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
        }
        // The time since the last contact with the leader is 0 ms, because the leader has just confirmed this read.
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

/// Runs a query as [`read`] does, for a list that is encoded once per change and shared: see [`super::lists`].
///
/// # Errors
/// The same as for [`read`].
pub async fn read_list(
    api: &ServerApi,
    request: &Request,
    options: &ReadOptions,
    topics: impl FnOnce() -> Vec<Topic>,
    query: &dyn ListQuery,
) -> Result<ReadResult<Bytes>, ApiError> {
    let found = wait_for_query_index(api, options, topics, |state| query.index(state)).await?;
    encode_list(api, request, query, found).await
}

/// The second half of [`read_list`], which follows [`wait_for_query_index`].
pub(crate) async fn encode_list(
    api: &ServerApi,
    request: &Request,
    query: &dyn ListQuery,
    found: ReadResult<Index>,
) -> Result<ReadResult<Bytes>, ApiError> {
    let pretty = api.limits.pretty || request.has_parameter("pretty");
    let body = api.lists.get_or_encode(request, query, pretty, found.value, &|| api.store.snapshot()).await?;
    Ok(found.with_result(body))
}

/// Blocks as [`read`] does, but computes only an index and no data. The returned `value` is that index. The caller
/// builds the data afterward.
///
/// # Errors
/// The same as for [`read`].
pub fn wait_for_query_index<'a>(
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

/// Subscribes to `topics`, and returns a future that waits for a newer result. This is not an `async fn`, because the
/// future of an `async fn` would store the arguments twice, and there can be thousands of these futures.
fn wait_for_newer_index<'a, T>(
    api: &'a ServerApi,
    options: &'a ReadOptions,
    topics: Vec<Topic>,
    ask: impl Fn(&State) -> QueryResult<T>,
) -> impl Future<Output = Result<QueryResult<T>, ApiError>> {
    let deadline = Instant::now() + options.wait;
    let mut changed = api.store.watch(&topics);
    let waiting = api.metrics.track_blocking_query();
    async move {
        let _waiting = waiting;
        loop {
            barrier(api, options.consistency).await?;
            // An unchanged result is dropped, because each of thousands of waiting queries would hold a copy.
            match api.store.read(&ask) {
                answer if answer.index.max(options.index_min) > options.index => return Ok(answer),
                _ => {}
            }
            // Boxed, because this check is rare.
            if is_client_ahead_of_server(api, options) && Box::pin(have_servers_lost_data(api, options, deadline)).await
            {
                return Ok(api.store.read(&ask));
            }
            let look_again = if is_client_ahead_of_server(api, options) {
                deadline.min(Instant::now() + FUTURE_INDEX_RECHECK_INTERVAL)
            } else {
                deadline
            };
            tokio::select! {
                biased;
                () = &mut changed => {}
                () = api.consensus.wait_for_leader_loss(), if options.consistency != Consistency::Stale => {}
                () = tokio::time::sleep_until(look_again) => if Instant::now() >= deadline {
                    return Ok(api.store.read(&ask));
                },
            }
        }
    }
}

/// Whether the client's index is greater than this server's latest index.
fn is_client_ahead_of_server(api: &ServerApi, options: &ReadOptions) -> bool {
    options.index > api.store.read(|state| state.index)
}

/// Whether the servers have lost data that the client has already seen.
///
/// Call this when the client's index is greater than this server's latest index. The server may just be lagging, so it
/// first catches up with the leader. If the client is still ahead after that, data was lost. The function sleeps
/// briefly before it returns true, to limit the client's request rate.
async fn have_servers_lost_data(api: &ServerApi, options: &ReadOptions, deadline: Instant) -> bool {
    if !has_caught_up(api, options.consistency, deadline).await || !is_client_ahead_of_server(api, options) {
        return false;
    }
    tokio::time::sleep_until(deadline.min(Instant::now() + INDEX_RESET_DELAY)).await;
    // Compare the indexes again. This server may have applied more entries during the delay above, for example if it
    // was replaying its log after a start.
    is_client_ahead_of_server(api, options)
}

/// Whether this server has applied every change that a client may have seen. The caller must first run a [`barrier`]
/// with the same `consistency`. For a stale read, that barrier does not guarantee that the server has caught up, so
/// this function consults the leader.
async fn has_caught_up(api: &ServerApi, consistency: Consistency, deadline: Instant) -> bool {
    match consistency {
        Consistency::Default | Consistency::Consistent => true,
        Consistency::Stale => {
            matches!(timeout_at(deadline, barrier(api, Consistency::Default)).await, Ok(Ok(())))
        }
    }
}

/// Waits until the local state is fresh enough for `consistency`.
///
/// # Errors
/// 500 `No cluster leader` if the read needs a leader and there is none.
pub async fn barrier(api: &ServerApi, consistency: Consistency) -> Result<(), ApiError> {
    let mode = match consistency {
        Consistency::Stale if !api.store.is_ready_for_stale_reads() => {
            return Box::pin(catch_up_with_leader(api)).await;
        }
        Consistency::Stale => return Ok(()),
        Consistency::Default => ReadMode::Lease,
        Consistency::Consistent => ReadMode::Quorum,
    };
    let started = Instant::now();
    api.consensus.barrier(mode).await.map_err(ApiError::internal)?;
    if consistency == Consistency::Consistent {
        api.metrics.record_duration(Timer::ConsistentRead, started.elapsed().as_secs_f64() * 1000.0);
    }
    Ok(())
}

async fn catch_up_with_leader(api: &ServerApi) -> Result<(), ApiError> {
    let result = timeout_at(Instant::now() + CATCH_UP_TIMEOUT, api.consensus.barrier(ReadMode::Lease)).await;
    result.unwrap_or(Err(ReadError::NoLeader)).map_err(ApiError::internal)
}

impl ReadResult<Bytes> {
    /// Builds a response from the encoded JSON, with the read headers.
    pub fn into_response(mut self) -> Response {
        let body = std::mem::take(&mut self.value);
        self.add_read_headers(Response::from_encoded_json(body))
    }

    /// Builds a response as [`ReadResult::into_response`] does, and adds the consistency header of the catalog and
    /// health endpoints.
    pub fn into_response_with_consistency(self) -> Response {
        let consistency = self.effective_consistency();
        let mut response = self.into_response();
        response.set_static_header(&names::CONSISTENCY, consistency);
        response
    }
}

impl<T> ReadResult<T> {
    /// Converts the value, keeping the metadata.
    pub fn map<U>(self, change: impl FnOnce(T) -> U) -> ReadResult<U> {
        let ReadResult { value, index, known_leader, last_contact_ms, consistency } = self;
        ReadResult { value: change(value), index, known_leader, last_contact_ms, consistency }
    }

    /// Separates the value from the metadata.
    pub(crate) fn split(self) -> (T, ReadResult<()>) {
        let ReadResult { value, index, known_leader, last_contact_ms, consistency } = self;
        (value, ReadResult { value: (), index, known_leader, last_contact_ms, consistency })
    }

    /// Replaces the value with one that was computed later, and keeps the higher of the two indexes. The new value must
    /// not come from an older `State` than the current value did.
    pub fn with_result<U>(self, QueryResult { index, value }: QueryResult<U>) -> ReadResult<U> {
        ReadResult { index: index.max(self.index), ..self.map(|_| value) }
    }

    /// Converts the value as [`ReadResult::map`] does, but with a conversion that can fail.
    ///
    /// # Errors
    /// Returns the error from `change`.
    pub fn try_map<U, E>(self, change: impl FnOnce(T) -> Result<U, E>) -> Result<ReadResult<U>, E> {
        let ReadResult { value, index, known_leader, last_contact_ms, consistency } = self;
        Ok(ReadResult { value: change(value)?, index, known_leader, last_contact_ms, consistency })
    }

    /// Builds a JSON response from `view`, with the read headers.
    pub fn json<V: Serialize + ?Sized>(&self, api: &AgentApi, request: &Request, view: &V) -> Response {
        self.add_read_headers(Response::json(request, api.limits.pretty, view))
    }

    /// Builds a response as [`ReadResult::json`] does, without holding all views in memory at once.
    pub fn json_array(&self, api: &AgentApi, request: &Request, views: impl IntoIterator<Item: Serialize>) -> Response {
        let pretty = api.limits.pretty || request.has_parameter("pretty");
        self.add_read_headers(Response::from_encoded_json(json::encode_array(views, pretty)))
    }

    /// Builds an empty 404 response. It includes the read headers, because clients also use the index of a 404 for
    /// blocking queries.
    pub fn not_found(&self) -> Response {
        self.add_read_headers(Response::empty(StatusCode::NOT_FOUND))
    }

    /// Adds the read headers: index, known leader and last contact.
    pub fn add_read_headers(&self, mut response: Response) -> Response {
        let known_leader = if self.known_leader { "true" } else { "false" };
        response.set_static_header(&names::INDEX, self.index.into());
        response.set_static_header(&names::KNOWN_LEADER, HeaderValue::from_static(known_leader));
        let last_contact = match self.last_contact_ms {
            0 => HeaderValue::from_static("0"),
            ms => ms.into(),
        };
        response.set_static_header(&names::LAST_CONTACT, last_contact);
        response
    }

    /// Returns the consistency header value for the catalog and health endpoints.
    pub fn effective_consistency(&self) -> HeaderValue {
        HeaderValue::from_static(match self.consistency {
            Consistency::Default => "leader",
            Consistency::Consistent => "consistent",
            Consistency::Stale => "stale",
        })
    }
}
