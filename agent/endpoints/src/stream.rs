//! Streams the changes of blocking queries as server-sent events.
//!
//! Any blocking query can be streamed with `Accept: text/event-stream` or `?stream`. Each event contains the new
//! response, and its `id` is the stream's position. A client resumes at any server with `Last-Event-ID`. The stream may
//! skip intermediate values, but never the latest value. `/v1/kv/PREFIX?recurse` sends only the changes (see
//! `kv_changes_since`). `/v1/stream?q=PATH&q=…` multiplexes queries and names each event after its query.
//!
//! The stream calls the agent's own API, so tokens, filters and datacenters behave as in any other request.

mod event;
pub mod shared;

use std::sync::Arc;
use std::time::Duration;

use agent_api::Call;
use agent_cluster::load_shedding::Charge;
use agent_compat::go::{escape_path, parse_query};
use agent_http::message::authorize::Authorizer;
use agent_http::message::request::Delivery;
use agent_http::message::response::{Chunks, Content, names};
use agent_http::message::{ApiError, Request, Response};
use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderMap, HeaderName};
use hyper::{Method, StatusCode, Uri};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Api;
use super::kv::NO_CHANGES_BODY;
use super::server::respond_with_load_shedding;
use event::EncodedEvent;
use shared::StreamEvent;

/// The maximum number of queries per stream.
const QUERIES_PER_STREAM_MAX: usize = 64;

/// The wait time of each blocking query. When it expires, the stream sends a keep-alive event, so that proxies see that
/// the connection is alive.
const BLOCKING_QUERY_WAIT: Duration = Duration::from_secs(25);

/// The backoff after a query that returned immediately without a change. The backoff prevents a busy loop.
const UNCHANGED_RESULT_BACKOFF: Duration = Duration::from_secs(1);

/// The number of events buffered per client. Further events wait until the client reads.
const EVENT_BUFFER_LEN: usize = 2;

static LAST_EVENT_ID_HEADER: HeaderName = HeaderName::from_static("last-event-id");

/// If the request asks for a stream, returns its `Last-Event-ID`, which may be empty.
pub(super) fn requested_stream_position(request: &Request, headers: &HeaderMap) -> Option<String> {
    let is_events = |value: &hyper::header::HeaderValue| value.as_bytes().starts_with(b"text/event-stream");
    let is_wanted = request.method == Method::GET
        && (headers.get(ACCEPT).is_some_and(is_events)
            || request.path == "/v1/stream"
            || request.has_parameter("stream"));
    let last =
        || headers.get(&LAST_EVENT_ID_HEADER).and_then(|value| value.to_str().ok()).unwrap_or_default().to_owned();
    is_wanted.then(last)
}

/// A blocking query that a stream repeats.
#[derive(Clone)]
struct StreamedQuery {
    /// The name of this query's events. Only `/v1/stream`, which combines several queries, names its events. For other
    /// paths, the name is empty.
    name: String,
    /// The path and query string, without the blocking parameters.
    call: Call,
    /// Whether this is a recursive KV query, for which only changes are sent.
    is_prefix: bool,
    /// The index of the last response.
    index: u64,
}

impl StreamedQuery {
    fn new(name: &str, path: &str, query: &[(String, String)], index: u64) -> StreamedQuery {
        let is_kept = |(name, _): &&(String, String)| {
            !matches!(name.as_str(), "stream" | "index" | "wait" | "since" | "q" | "token")
        };
        let kept: Vec<(String, String)> = query.iter().filter(is_kept).cloned().collect();
        let is_prefix = path.starts_with("/v1/kv/") && kept.iter().any(|(name, _)| name == "recurse");
        let call = Call { query: kept, ..Call::get(escape_path(path)) };
        StreamedQuery { name: name.to_owned(), call, is_prefix, index }
    }

    /// Builds the next request of this query. The request is a blocking query unless `self.index` is zero.
    fn build_next_request(&self, asker: &ClientIdentity) -> Result<Request, ApiError> {
        let mut call = self.call.clone().blocking(self.index, BLOCKING_QUERY_WAIT);
        if self.is_prefix {
            call = call.with("since", self.index.to_string());
        }
        let uri: Uri = call.target().parse().map_err(|_| ApiError::bad_request("400 Bad Request"))?;
        let request = Request::new(Method::GET, &uri, &HeaderMap::new(), Bytes::new(), asker.peer)?;
        Ok(Request { authorizer: Authorizer::new(asker.token.clone()), delivery: Delivery::Whole, ..request })
    }
}

/// The client's token and address.
#[derive(Clone)]
struct ClientIdentity {
    token: String,
    peer: Option<std::net::SocketAddr>,
}

/// Parses the queries of a request. `last` is the `Last-Event-ID`, which lists the index from which each query resumes.
fn parse_streamed_queries(request: &Request, last: &str) -> Result<Vec<StreamedQuery>, ApiError> {
    if request.path != "/v1/stream" {
        return Ok(vec![StreamedQuery::new("", &request.path, &request.query, last.parse().unwrap_or(0))]);
    }
    let asked: Vec<&str> = request.parameters("q").collect();
    if asked.is_empty() || asked.len() > QUERIES_PER_STREAM_MAX {
        let text = format!(
            "specify 1 to {QUERIES_PER_STREAM_MAX} paths to stream, such as /v1/stream?q=/v1/health/service/web"
        );
        return Err(ApiError::bad_request(text));
    }
    let mut places = last.split(',').map(|place| place.parse().unwrap_or(0));
    let question = |asked: &str| {
        let (path, query) = asked.split_once('?').unwrap_or((asked, ""));
        let query = parse_query(query).filter(|_| path.starts_with("/v1/") && path != "/v1/stream");
        let query = query.ok_or_else(|| {
            ApiError::bad_request(format!(
                "{asked:?} cannot be streamed: the q parameter \
            must be a valid API path under /v1/, other than /v1/stream"
            ))
        })?;
        Ok(StreamedQuery::new(asked, path, &query, places.next().unwrap_or(0)))
    };
    asked.into_iter().map(question).collect()
}

/// Streams events until the client disconnects. If a query fails initially, its error is returned as a regular
/// response.
pub(super) async fn serve_stream(api: Arc<Api>, request: &Request, last: &str) -> Response {
    let asker = ClientIdentity { token: request.authorizer.token().to_owned(), peer: request.sender.client_address() };
    let mut questions = match parse_streamed_queries(request, last) {
        Ok(questions) => questions,
        Err(error) => return error.response(),
    };
    let mut first = Vec::new();
    for question in questions.iter_mut().filter(|question| question.index == 0) {
        match run_query_once(&api, question, &asker).await {
            Ok(news) => first.push((question.name.clone(), news)),
            Err(response) => return response,
        }
    }
    let places: Vec<u64> = questions.iter().map(|question| question.index).collect();
    let first = stream::iter(first.into_iter().map(move |(name, news)| EncodedEvent::new(&places, &name, news)));
    let mut response = Response::stream(match questions.len() {
        1 => Chunks::new(first.chain(stream_single_query(api, questions.remove(0), asker)).flat_map(stream::iter)),
        _ => {
            let (sender, mut events) = mpsc::channel(EVENT_BUFFER_LEN);
            tokio::spawn(send_multiplexed_events(api, questions, asker, sender));
            Chunks::new(first.chain(stream::poll_fn(move |context| events.poll_recv(context))).flat_map(stream::iter))
        }
    });
    response.set_header("content-type", "text/event-stream");
    response.set_header("cache-control", "no-store");
    // Disable proxy buffering, because a buffering proxy would wait forever for the response to end.
    response.set_header("x-accel-buffering", "no");
    response
}

/// Runs the query once and advances its index. Returns `None` if nothing changed, and the JSON text `null` for a 404.
async fn run_query_once(
    api: &Api,
    question: &mut StreamedQuery,
    asker: &ClientIdentity,
) -> Result<Option<Bytes>, Response> {
    let mut request = question.build_next_request(asker).map_err(|error| error.response())?;
    let mut charge = Charge::default();
    let mut response = respond_with_load_shedding(api, &mut request, &mut charge).await;
    charge.attach_to(&mut response.body);
    let index = response.headers.get(&names::INDEX).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    let index = match (index, response.status) {
        (Some(index), StatusCode::OK | StatusCode::NOT_FOUND) => index,
        (None, status) if status.is_success() => {
            return Err(ApiError::bad_request(
                "this endpoint cannot be streamed: it does not support blocking queries",
            )
            .response());
        }
        _ => return Err(response),
    };
    if index == question.index {
        return Ok(None);
    }
    let is_first = std::mem::replace(&mut question.index, index) == 0;
    if response.status != StatusCode::OK {
        return Ok(Some(Bytes::from_static(b"null")));
    }
    let is_json = response.headers.get(CONTENT_TYPE).is_some_and(|kind| kind == "application/json");
    let body = match response.body {
        Content::Whole(body) if std::str::from_utf8(&body).is_ok() => body,
        _ => return Err(ApiError::bad_request("this response cannot be streamed: it is not UTF-8 text").response()),
    };
    if question.is_prefix && !is_first && body == NO_CHANGES_BODY {
        return Ok(None);
    }
    // Trailing whitespace is part of a raw value, so only JSON is trimmed.
    Ok(Some(if is_json { body.slice(..body.trim_ascii_end().len()) } else { body }))
}

/// Fetches the next result, and backs off if the query returns immediately without a change.
async fn fetch_next_result(
    api: &Api,
    question: &mut StreamedQuery,
    asker: &ClientIdentity,
) -> Result<Option<Bytes>, Response> {
    let started = Instant::now();
    let answered = run_query_once(api, question, asker).await;
    let has_no_news = match &answered {
        Ok(news) => news.is_none(),
        Err(response) => response.status.is_server_error(),
    };
    if has_no_news && started.elapsed() < UNCHANGED_RESULT_BACKOFF {
        tokio::time::sleep(UNCHANGED_RESULT_BACKOFF).await;
    }
    answered
}

/// Streams the events of a single query. The stream ends when the API rejects the query, for example with a 403.
/// Streams with the same query, token and index share the task that fetches the next event.
fn stream_single_query(
    api: Arc<Api>,
    question: StreamedQuery,
    asker: ClientIdentity,
) -> impl Stream<Item = EncodedEvent> + Send + Sync {
    let asked = Arc::new((question.call.target(), asker.token.clone()));
    stream::unfold(Some(question.index), move |place| {
        let next = |place| {
            let question = StreamedQuery { index: place, ..question.clone() };
            tokio::spawn(fetch_next_event(Arc::clone(&api), question, asker.clone()))
        };
        let event = place.map(|place| api.next_events.get_or_fetch((place, Arc::clone(&asked)), || next(place)));
        async move {
            let StreamEvent { place, event, goes_on } = event?.await?;
            Some((event, goes_on.then_some(place)))
        }
    })
}

/// Runs a query once, on behalf of all streams that wait for its next event.
async fn fetch_next_event(api: Arc<Api>, mut question: StreamedQuery, asker: ClientIdentity) -> StreamEvent {
    let answered = fetch_next_result(&api, &mut question, &asker).await;
    let (event, goes_on) = result_to_event(&[question.index], &question.name, answered);
    StreamEvent { place: question.index, event, goes_on }
}

/// Sends the events of several queries until the client disconnects or a query is rejected.
async fn send_multiplexed_events(
    api: Arc<Api>,
    questions: Vec<StreamedQuery>,
    asker: ClientIdentity,
    sender: mpsc::Sender<EncodedEvent>,
) {
    let mut places: Vec<u64> = questions.iter().map(|question| question.index).collect();
    let mut asked = JoinSet::new();
    let ask = |asked: &mut JoinSet<_>, place: usize, mut question: StreamedQuery| {
        let api = Arc::clone(&api);
        let asker = asker.clone();
        asked.spawn(async move {
            let answered = fetch_next_result(&api, &mut question, &asker).await;
            (place, question, answered)
        });
    };
    for (place, question) in questions.into_iter().enumerate() {
        ask(&mut asked, place, question);
    }
    loop {
        let done = tokio::select! {
            biased;
            () = sender.closed() => return,
            done = asked.join_next() => done,
        };
        let Some(Ok((place, question, answered))) = done else { return };
        places[place] = question.index;
        let (event, goes_on) = result_to_event(&places, &question.name, answered);
        if sender.send(event).await.is_err() || !goes_on {
            return;
        }
        ask(&mut asked, place, question);
    }
}

/// Converts one query's response into a server-sent event. Also returns whether the stream continues.
///
/// A stream can combine several queries. `places` lists the current index of each one, and becomes the event's ID.
fn result_to_event(places: &[u64], name: &str, answered: Result<Option<Bytes>, Response>) -> (EncodedEvent, bool) {
    match answered {
        Ok(news) => (EncodedEvent::new(places, name, news), true),
        Err(response) if response.status.is_server_error() => (EncodedEvent::new(places, name, None), true),
        Err(response) => (EncodedEvent::error(response.body_bytes().trim_ascii_end()), false),
    }
}
