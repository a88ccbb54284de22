//! Streams the changes of blocking queries as server-sent events.
//!
//! Any blocking query can be streamed with `Accept: text/event-stream` or `?stream`. Each event has the new response
//! and its position as `id`. A client resumes at any server with `Last-Event-ID`. Intermediate values may be skipped,
//! but never the latest. `/v1/kv/PREFIX?recurse` sends only the changes (see `kv_since`). `/v1/stream?q=PATH&q=…`
//! multiplexes queries and names each event after its query.
//!
//! The stream calls the agent's own API, so tokens, filters and datacenters behave as in any other request.

pub mod shared;

use std::sync::Arc;
use std::time::Duration;

use agent_api::Call;
use agent_compat::go::{escape_path, parse_query};
use agent_http::message::authorize::Authorizer;
use agent_http::message::json::push_number;
use agent_http::message::response::{Chunks, names};
use agent_http::message::{ApiError, Request, Response};
use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use http_body_util::BodyExt;
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderMap, HeaderName};
use hyper::{Method, StatusCode, Uri};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Api;
use super::kv::NO_CHANGES;
use super::server::respond_within_memory;
use shared::StreamEvent;

/// How many questions one connection may follow.
const QUESTIONS_MAX: usize = 64;

/// How long a question waits; after that a line is sent, by which everybody between sees that the connection is alive.
const WAIT: Duration = Duration::from_secs(25);

/// The pause after an answer that came at once and has no news: nobody is asked without end.
const PAUSE: Duration = Duration::from_secs(1);

/// Events on their way to one client; more wait until it has taken them.
const EVENTS: usize = 2;

static LAST_EVENT: HeaderName = HeaderName::from_static("last-event-id");

/// What is followed and from where on, if a request wants that.
pub(super) fn wanted(request: &Request, headers: &HeaderMap) -> Option<String> {
    let is_events = |value: &hyper::header::HeaderValue| value.as_bytes().starts_with(b"text/event-stream");
    let is_wanted = request.method == Method::GET
        && (headers.get(ACCEPT).is_some_and(is_events) || request.path == "/v1/stream" || request.has("stream"));
    let last = || headers.get(&LAST_EVENT).and_then(|value| value.to_str().ok()).unwrap_or_default().to_owned();
    is_wanted.then(last)
}

/// A question that is asked again and again.
#[derive(Clone)]
struct Question {
    /// What events are called; empty where there is one question alone.
    name: String,
    /// Its path and query, without what says how to wait.
    call: Call,
    /// Whether it is about keys below a prefix, of which only changes are told.
    is_prefix: bool,
    /// From where on an answer is news.
    index: u64,
}

impl Question {
    fn new(name: &str, path: &str, query: &[(String, String)], index: u64) -> Question {
        let is_kept = |(name, _): &&(String, String)| {
            !matches!(name.as_str(), "stream" | "index" | "wait" | "since" | "q" | "token")
        };
        let kept: Vec<(String, String)> = query.iter().filter(is_kept).cloned().collect();
        let is_prefix = path.starts_with("/v1/kv/") && kept.iter().any(|(name, _)| name == "recurse");
        let call = Call { query: kept, ..Call::get(escape_path(path)) };
        Question { name: name.to_owned(), call, is_prefix, index }
    }

    /// The answer that comes next: at once where the place is not known.
    fn request(&self, asker: &Asker) -> Result<Request, ApiError> {
        let mut call = self.call.clone().blocking(self.index, WAIT);
        if self.is_prefix {
            call = call.with("since", self.index.to_string());
        }
        let uri: Uri = call.target().parse().map_err(|_| ApiError::bad_request("400 Bad Request"))?;
        let request = Request::new(Method::GET, &uri, &HeaderMap::new(), Bytes::new(), asker.peer)?;
        Ok(Request { authorizer: Authorizer::new(asker.token.clone()), ..request })
    }
}

/// Who asks.
#[derive(Clone)]
struct Asker {
    token: String,
    peer: Option<std::net::SocketAddr>,
}

/// The questions of a request, each from where its client was.
fn questions(request: &Request, last: &str) -> Result<Vec<Question>, ApiError> {
    if request.path != "/v1/stream" {
        return Ok(vec![Question::new("", &request.path, &request.query, last.parse().unwrap_or(0))]);
    }
    let asked: Vec<&str> = request.parameters("q").collect();
    if asked.is_empty() || asked.len() > QUESTIONS_MAX {
        let text = format!("specify 1 to {QUESTIONS_MAX} paths to stream, such as /v1/stream?q=/v1/health/service/web");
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
        Ok(Question::new(asked, path, &query, places.next().unwrap_or(0)))
    };
    asked.into_iter().map(question).collect()
}

/// Answers with events until the client goes away. A question that is refused at once is answered as ever.
pub(super) async fn follow(api: Arc<Api>, request: &Request, last: &str) -> Response {
    let asker = Asker { token: request.authorizer.token().to_owned(), peer: request.peer };
    let mut questions = match questions(request, last) {
        Ok(questions) => questions,
        Err(error) => return error.response(),
    };
    let mut first = Vec::new();
    for question in questions.iter_mut().filter(|question| question.index == 0) {
        match answer(&api, question, &asker).await {
            Ok(news) => first.push((question.name.clone(), news)),
            Err(response) => return response,
        }
    }
    let places: Vec<u64> = questions.iter().map(|question| question.index).collect();
    let first: Vec<Bytes> = first.iter().map(|(name, news)| event(&places, name, news.as_deref())).collect();
    let first = stream::iter(first);
    let mut response = Response::stream(match questions.len() {
        1 => Chunks::new(first.chain(events_of_one(api, questions.remove(0), asker))),
        _ => {
            let (sender, mut events) = mpsc::channel(EVENTS);
            tokio::spawn(tell_all(api, questions, asker, sender));
            Chunks::new(first.chain(stream::poll_fn(move |context| events.poll_recv(context))))
        }
    });
    response.set_header("content-type", "text/event-stream");
    response.set_header("cache-control", "no-store");
    // Proxies that wait for a whole answer would wait for ever.
    response.set_header("x-accel-buffering", "no");
    response
}

/// Asks once, and moves the question's place on. What is missing is an answer, too: `null`.
async fn answer(api: &Api, question: &mut Question, asker: &Asker) -> Result<Option<Bytes>, Response> {
    let mut request = question.request(asker).map_err(|error| error.response())?;
    let response = respond_within_memory(api, &mut request).await;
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
    let body = response.body.collect().await.unwrap_or_else(|never| match never {}).to_bytes();
    if std::str::from_utf8(&body).is_err() {
        return Err(ApiError::bad_request("this response cannot be streamed: it is not UTF-8 text").response());
    }
    if question.is_prefix && !is_first && body == NO_CHANGES {
        return Ok(None);
    }
    // The end of a value is part of it.
    Ok(Some(if is_json { body.slice(..body.trim_ascii_end().len()) } else { body }))
}

/// Asks for the next answer. What comes at once without news is followed by a pause.
async fn next(api: &Api, question: &mut Question, asker: &Asker) -> Result<Option<Bytes>, Response> {
    let started = Instant::now();
    let answered = answer(api, question, asker).await;
    let has_no_news = match &answered {
        Ok(news) => news.is_none(),
        Err(response) => response.status.is_server_error(),
    };
    if has_no_news && started.elapsed() < PAUSE {
        tokio::time::sleep(PAUSE).await;
    }
    answered
}

/// The events of a stream with one question, until it is refused. Others may wait for the same.
fn events_of_one(api: Arc<Api>, question: Question, asker: Asker) -> impl Stream<Item = Bytes> + Send + Sync {
    let asked = Arc::new((question.call.target(), asker.token.clone()));
    stream::unfold(Some(question.index), move |place| {
        let next = |place| {
            let question = Question { index: place, ..question.clone() };
            tokio::spawn(tell_next(Arc::clone(&api), question, asker.clone()))
        };
        let event = place.map(|place| api.next_events.get_or_fetch((place, Arc::clone(&asked)), || next(place)));
        async move {
            let StreamEvent { place, event, goes_on } = event?.await?;
            Some((event, goes_on.then_some(place)))
        }
    })
}

/// Asks one question, once, for all who wait for that.
async fn tell_next(api: Arc<Api>, mut question: Question, asker: Asker) -> StreamEvent {
    let answered = next(&api, &mut question, &asker).await;
    let (event, goes_on) = event_of(&[question.index], &question.name, answered);
    StreamEvent { place: question.index, event, goes_on }
}

/// Sends the events of several questions until nobody takes them any more, or one is refused.
async fn tell_all(api: Arc<Api>, questions: Vec<Question>, asker: Asker, sender: mpsc::Sender<Bytes>) {
    let mut places: Vec<u64> = questions.iter().map(|question| question.index).collect();
    let mut asked = JoinSet::new();
    let ask = |asked: &mut JoinSet<_>, place: usize, mut question: Question| {
        let (api, asker) = (Arc::clone(&api), asker.clone());
        asked.spawn(async move {
            let answered = next(&api, &mut question, &asker).await;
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
        let (event, goes_on) = event_of(&places, &question.name, answered);
        if sender.send(event).await.is_err() || !goes_on {
            return;
        }
        ask(&mut asked, place, question);
    }
}

/// The event of an answer, and whether the stream goes on.
fn event_of(places: &[u64], name: &str, answered: Result<Option<Bytes>, Response>) -> (Bytes, bool) {
    match answered {
        Ok(news) => (event(places, name, news.as_deref()), true),
        Err(response) if response.status.is_server_error() => (event(places, name, None), true),
        Err(response) => {
            let refused = [&b"event: error\n"[..], &data(response.whole().trim_ascii_end()), b"\n"].concat();
            (Bytes::from(refused), false)
        }
    }
}

/// An event with the places of all questions; without news it is no more than that, and a sign of life.
fn event(places: &[u64], name: &str, news: Option<&[u8]>) -> Bytes {
    let mut event = String::from("id: ");
    for (number, place) in places.iter().enumerate() {
        event.push_str(if number > 0 { "," } else { "" });
        push_number(*place, &mut event);
    }
    event.push('\n');
    let mut event = event.into_bytes();
    if let Some(news) = news {
        if !name.is_empty() {
            event.extend([b"event: ", name.as_bytes(), b"\n"].concat());
        }
        event.extend(data(news));
    }
    event.push(b'\n');
    event.into()
}

/// Each line of a text as events have it. They know no carriage returns: one counts as the end of a line.
fn data(text: &[u8]) -> Vec<u8> {
    let lines = text.split(|byte| *byte == b'\n');
    let lines = lines.flat_map(|line| line.strip_suffix(b"\r").unwrap_or(line).split(|byte| *byte == b'\r'));
    lines.flat_map(|line| [b"data: ", line, b"\n"].concat()).collect()
}
