//! Forwards HTTP requests and DNS questions to a server, which handles them like local requests.
//!
//! Requests are sent whole, and responses are streamed back as they arrive.

use std::net::SocketAddr;
use std::time::Duration;

use agent_compat::go::escape_path;
use agent_core::forwarding::timeouts::RENEWAL_RACE_DELAY;
use agent_core::forwarding::{Policy, Urgency};
use agent_http::message::authorize::Authorizer;
use agent_http::message::request::{Delivery, format_wait};
use agent_http::message::response::{Chunks, Content, names};
use agent_http::message::{ApiError, Request, Response, Sender};
use agent_query_rules::dns::MESSAGE_BYTES_MAX;
use agent_runtime::telemetry::RequestId;
use bytes::Bytes;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use hyper::{Method, StatusCode, Uri};

use super::calls::RpcResponse;
use super::frame::{DnsAnswer, DnsQuestion, HttpHead, PAYLOAD_BYTES_MAX, ReplyHead, RequestHead};
use super::pool::{CallError, Pool, TrafficLane};
use crate::load_shedding::{ResponseBudget, STREAM_WINDOW_BYTES};

/// The header with the length of a streamed body.
pub(crate) const LENGTH_HEADER: &str = "x-lictor-length";

/// Starts the URI fragment with the size above which the sender wants a streamed body.
const STREAM_ABOVE_FRAGMENT: &str = "#stream-above=";

/// The part of the URI fragment that lets a server without a leader return the request.
const MAY_DECLINE_FRAGMENT: &str = "#may-decline";

/// The part of the URI fragment without which a server of version 0.11 hides the secrets in a list of tokens.
const CURRENT_FORWARDERS_FRAGMENT: &str = "#v2";

/// The header of a response with which a server without a leader has returned a request unprocessed.
pub const DECLINED_HEADER: &str = "x-lictor-declined";

/// The largest body that an agent with a memory limit receives without flow control.
const UNSTREAMED_BYTES_MAX: usize = 64 << 10;

/// A streamed body up to this size is buffered if there is memory, because only complete bodies can be cached.
const BUFFERED_BYTES_MAX: usize = 1 << 20;

/// A renewal needs no body. One with a larger body than this must not delay the urgent messages.
const RENEWAL_BYTES_MAX: usize = 1 << 10;

impl<'a> HttpHead<'a> {
    /// The head for forwarding a request from `agent`.
    pub fn of(request: &'a Request, agent: &'a str) -> Self {
        let mut uri = escape_path(&request.path);
        if let Some(query) = &request.raw_query {
            uri.push('?');
            uri.push_str(query);
        }
        uri.push_str(CURRENT_FORWARDERS_FRAGMENT);
        HttpHead {
            method: request.method.as_str(),
            uri: uri.into(),
            token: request.authorizer.token(),
            agent: request.sender.forwarding_agent().unwrap_or(agent),
            peer: request.sender.client_address(),
        }
        .with_request_id()
    }

    /// Appends the ID of the current request, if there is one, to the URI as a fragment. URI parsers drop the fragment.
    pub fn with_request_id(self) -> Self {
        match RequestId::current() {
            Some(id) => HttpHead { uri: format!("{}#{id}", self.uri).into(), ..self },
            None => self,
        }
    }

    /// Sets the wait time of a blocking query. Of several `wait` parameters, the first applies.
    pub fn with_wait(self, wait: Duration) -> Self {
        HttpHead { uri: self.uri.replacen('?', &format!("?wait={}&", format_wait(wait)), 1).into(), ..self }
    }

    /// Allows any response body to be streamed, and asks for that if it has more than `bytes`.
    pub fn with_streaming_above(self, bytes: usize) -> Self {
        self.with_first_fragment(format_args!("{STREAM_ABOVE_FRAGMENT}{bytes}"))
    }

    /// Lets a server without a leader return the request, with [`DECLINED_HEADER`]. Call this before
    /// [`HttpHead::with_streaming_above`], whose part of the fragment must come first.
    pub fn with_permission_to_decline(self) -> Self {
        self.with_first_fragment(format_args!("{MAY_DECLINE_FRAGMENT}"))
    }

    /// Whether the sender has called [`HttpHead::with_permission_to_decline`].
    pub fn may_be_declined(&self) -> bool {
        self.uri.contains(MAY_DECLINE_FRAGMENT)
    }

    fn with_first_fragment(self, fragment: std::fmt::Arguments<'_>) -> Self {
        let (target, others) = self.uri.split_at(self.uri.find('#').unwrap_or(self.uri.len()));
        HttpHead { uri: format!("{target}{fragment}{others}").into(), ..self }
    }

    /// Asks for flow control for a large response to a client's request, so that `budget` can limit such responses.
    pub fn with_flow_control(self, request: &Request, budget: &ResponseBudget) -> Self {
        match (request.delivery, budget.capacity()) {
            (Delivery::InProcess, _) => self,
            (_, Some(_)) => self.with_streaming_above(UNSTREAMED_BYTES_MAX),
            (_, None) => self.with_streaming_above(PAYLOAD_BYTES_MAX),
        }
    }

    /// The argument of [`HttpHead::with_streaming_above`].
    pub(super) fn streaming_threshold(&self) -> Option<usize> {
        self.uri[self.uri.find('#')?..].strip_prefix(STREAM_ABOVE_FRAGMENT)?.split('#').next()?.parse().ok()
    }

    /// The request ID that the sender added.
    pub fn request_id(&self) -> Option<RequestId> {
        RequestId::parse(self.uri.rsplit_once('#')?.1)
    }

    /// Reconstructs the forwarded request.
    ///
    /// # Errors
    /// 400 if the method or URI is invalid.
    pub fn into_http_request(self, body: Bytes) -> Result<Request, ApiError> {
        let delivery = if self.streaming_threshold().is_some() { Delivery::Streamed } else { Delivery::Whole };
        let HttpHead { method, uri, token, agent, peer } = self;
        let method = Method::from_bytes(method.as_bytes()).map_err(|_| ApiError::bad_request("400 Bad Request"))?;
        let uri: Uri = uri.parse().map_err(|_| ApiError::bad_request("400 Bad Request"))?;
        let request = Request::new(method, &uri, &HeaderMap::new(), body, peer)?;
        let sender = match (agent, peer) {
            ("", None) => Sender::Agent,
            _ => Sender::Forwarded { client: peer, agent: agent.into() },
        };
        let authorizer = Authorizer::new(token.to_owned());
        Ok(Request { authorizer, sender, delivery, ..request })
    }
}

/// Streams a body that exceeds the caller's [`HttpHead::streaming_threshold`], and announces the length of a stream.
pub(super) fn stream_large_body(mut response: Response, threshold: Option<usize>) -> Response {
    let Some(threshold) = threshold else { return response };
    if let Content::Whole(body) = &response.body
        && body.len() > threshold
    {
        response.body = Content::Stream(Chunks::from_whole(body.clone()));
    }
    if let Content::Stream(Chunks { length: Some(length), .. }) = response.body {
        response.headers.insert(LENGTH_HEADER, length.into());
    }
    response
}

/// Removes and returns the announced length of a body.
pub(crate) fn take_length(headers: &mut HeaderMap) -> Option<usize> {
    headers.remove(LENGTH_HEADER)?.to_str().ok()?.parse().ok()
}

/// Reads a streamed body of moderate size into memory, if `budget` has room for it.
///
/// # Errors
/// The body is incomplete.
pub async fn buffer_for_caching(mut response: Response, budget: &ResponseBudget) -> Result<Response, CallError> {
    if let Content::Stream(Chunks { length: Some(length @ ..=BUFFERED_BYTES_MAX), .. }) = response.body
        && let Some(_charge) = budget.try_reserve(length)
    {
        response.body = Content::Whole(response.body.collect_limited(length).await.map_err(CallError::Lost)?);
    }
    Ok(response)
}

/// Builds a header map, skipping invalid headers. The values share the buffer of `message`.
pub fn header_map(headers: &[(&str, &[u8])], message: &Bytes) -> HeaderMap {
    let mut map = HeaderMap::with_capacity(headers.len());
    for (name, value) in headers {
        let value = HeaderValue::from_maybe_shared(message.slice_ref(value));
        if let (Some(name), Ok(value)) = (header_name(name), value) {
            map.append(name, value);
        }
    }
    map
}

/// Parses a header name. Common header names need no allocation.
fn header_name(name: &str) -> Option<HeaderName> {
    let known = [&names::INDEX, &names::KNOWN_LEADER, &names::LAST_CONTACT, &names::CONSISTENCY];
    let found = known.into_iter().find(|known| known.as_str() == name).cloned();
    found.or_else(|| HeaderName::from_bytes(name.as_bytes()).ok())
}

impl TrafficLane {
    /// The lane of an HTTP request with this body.
    pub fn for_http_request(urgency: Urgency, policy: Policy, body: &[u8]) -> TrafficLane {
        match urgency {
            Urgency::Renewal if body.len() <= RENEWAL_BYTES_MAX => TrafficLane::Urgent,
            _ if policy.silence_timeout.is_some() => TrafficLane::ProbedRequests,
            _ => TrafficLane::Requests,
        }
    }
}

impl Pool {
    /// Forwards an HTTP request to a server. The response body may be streamed.
    ///
    /// # Errors
    /// [`CallError`]. After `NotSent` or `Refused`, the request may be retried on another server, whatever its method.
    pub async fn forward_http(
        &self,
        to: SocketAddr,
        head: &RequestHead<'_>,
        body: Bytes,
    ) -> Result<Response, CallError> {
        self.forward_http_on_lane(to, TrafficLane::Requests, head, body).await
    }

    /// Forwards a request as [`Pool::forward_http`] does, on the connection for `lane`.
    ///
    /// # Errors
    /// The same as for [`Pool::forward_http`].
    pub async fn forward_http_on_lane(
        &self,
        to: SocketAddr,
        lane: TrafficLane,
        head: &RequestHead<'_>,
        body: Bytes,
    ) -> Result<Response, CallError> {
        tracing::debug!(server = %to, "forwarding to a server");
        let mut answer = match lane {
            TrafficLane::Urgent => Box::pin(self.call_with_second_copy(to, head, body)).await?,
            TrafficLane::Bulk | TrafficLane::Requests | TrafficLane::ProbedRequests => {
                self.call(to, lane, head, body).await?
            }
        };
        let pieces = answer.pieces.take();
        let (status, mut headers, body) = match answer.head_and_payload()? {
            (ReplyHead::Http { status, headers }, body) => (status, header_map(&headers, answer.message()), body),
            (ReplyHead::Refused(why), _) => return Err(CallError::Refused(why.into_owned())),
            (ReplyHead::Done | ReplyHead::Dns(_), _) => {
                return Err(CallError::Lost("the server did not return an HTTP response".to_owned()));
            }
        };
        let status = StatusCode::from_u16(status).map_err(|error| CallError::Lost(error.to_string()))?;
        let body = pieces.map_or(Content::Whole(body), |pieces| {
            Content::Stream(pieces.into_chunks().with_sizes(take_length(&mut headers), STREAM_WINDOW_BYTES))
        });
        Ok(Response { status, headers, body })
    }

    /// Sends a renewal. If its response is late, also sends it on the connection for other requests, because a lost packet
    /// holds up only one connection, and there may be no other server to ask.
    async fn call_with_second_copy(
        &self,
        to: SocketAddr,
        head: &RequestHead<'_>,
        body: Bytes,
    ) -> Result<RpcResponse, CallError> {
        let second_copy = async {
            tokio::time::sleep(self.round_trip(to).unwrap_or_default() + RENEWAL_RACE_DELAY).await;
            self.call(to, TrafficLane::Requests, head, body.clone()).await
        };
        tokio::select! {
            biased;
            answer = self.call(to, TrafficLane::Urgent, head, body.clone()) => answer,
            Ok(answer) = second_copy => Ok(answer),
        }
    }

    /// Forwards a DNS question to a server. Includes the token unless the token is empty.
    ///
    /// # Errors
    /// [`CallError`]. After any error, the query may be retried on another server.
    pub async fn forward_dns(
        &self,
        to: SocketAddr,
        question: DnsQuestion,
        token: &str,
    ) -> Result<DnsAnswer, CallError> {
        let DnsQuestion { head, packet } = question;
        let head = if token.is_empty() { RequestHead::Dns(head) } else { RequestHead::DnsAs(token, head) };
        tracing::debug!(server = %to, "forwarding to a server");
        let answer = self.call(to, TrafficLane::Requests, &head, packet).await?;
        match answer.head_and_payload()? {
            (ReplyHead::Dns(_), packet) if packet.len() > MESSAGE_BYTES_MAX => {
                Err(CallError::Lost("the server's response exceeds the maximum DNS message size".to_owned()))
            }
            (ReplyHead::Dns(head), packet) => Ok(DnsAnswer { head, packet }),
            (ReplyHead::Refused(why), _) => Err(CallError::Refused(why.into_owned())),
            (ReplyHead::Done | ReplyHead::Http { .. }, _) => {
                Err(CallError::Lost("the server did not return a DNS response".to_owned()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn adding_a_request_id_does_not_change_the_forwarded_path_or_query() {
        for uri in ["/v1/kv/a", "/v1/kv/a%23ff", "/v1/kv/a?recurse", "/v1/kv/?separator=%23ff"] {
            let sent = Request::new(Method::GET, &uri.parse().unwrap(), &HeaderMap::new(), Bytes::new(), None).unwrap();
            assert_eq!(HttpHead::of(&sent, "n").request_id(), None);

            let head = RequestId(7).scope(async { HttpHead::of(&sent, "n") }).await;

            assert_eq!(head.request_id(), Some(RequestId(7)));
            assert!(!head.may_be_declined());
            let head = head.with_permission_to_decline().with_streaming_above(9);
            let extras = (head.request_id(), head.may_be_declined(), head.streaming_threshold());
            assert_eq!(extras, (Some(RequestId(7)), true, Some(9)));
            assert!(head.uri.contains("#v2"));
            let received = head.into_http_request(Bytes::new()).unwrap();
            assert_eq!((received.path, received.raw_query), (sent.path, sent.raw_query));
        }
    }
}
