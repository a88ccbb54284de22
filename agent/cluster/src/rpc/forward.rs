//! Forwards HTTP requests and DNS questions to a server, which handles them like local requests.
//!
//! Requests are sent whole, and responses are streamed back as they arrive.

use std::net::SocketAddr;

use agent_compat::go::escape_path;
use agent_core::dns::MESSAGE_BYTES_MAX;
use agent_http::message::authorize::Authorizer;
use agent_http::message::response::{Content, names};
use agent_http::message::{ApiError, Request, Response};
use agent_runtime::telemetry::RequestId;
use bytes::Bytes;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use hyper::{Method, StatusCode, Uri};

use super::frame::{DnsAnswer, DnsQuestion, HttpHead, ReplyHead, RequestHead};
use super::pool::{CallError, Pool, TrafficLane};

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
        HttpHead {
            method: request.method.as_str(),
            uri: uri.into(),
            token: request.authorizer.token(),
            agent: request.agent.as_deref().unwrap_or(agent),
            peer: request.peer,
        }
        .with_request_id()
    }

    /// Appends the ID of the current request, if there is one, to the URI as a fragment. URI parsers drop the fragment,
    /// so older agents ignore the ID.
    pub fn with_request_id(self) -> Self {
        match RequestId::current() {
            Some(id) => HttpHead { uri: format!("{}#{id}", self.uri).into(), ..self },
            None => self,
        }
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
        let HttpHead { method, uri, token, agent, peer } = self;
        let method = Method::from_bytes(method.as_bytes()).map_err(|_| ApiError::bad_request("400 Bad Request"))?;
        let uri: Uri = uri.parse().map_err(|_| ApiError::bad_request("400 Bad Request"))?;
        let request = Request::new(method, &uri, &HeaderMap::new(), body, peer)?;
        Ok(Request { authorizer: Authorizer::new(token.to_owned()), agent: Some(agent.into()), ..request })
    }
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
        tracing::debug!(server = %to, "forwarding to a server");
        let is_renewal = matches!(head, RequestHead::Http(http) if http.uri.starts_with("/v1/session/renew/"));
        let lane =
            if is_renewal && body.len() <= RENEWAL_BYTES_MAX { TrafficLane::Urgent } else { TrafficLane::Requests };
        let mut answer = self.call(to, lane, head, body).await?;
        let pieces = answer.pieces.take();
        let (status, headers, body) = match answer.head_and_payload()? {
            (ReplyHead::Http { status, headers }, body) => (status, header_map(&headers, answer.message()), body),
            (ReplyHead::Refused(why), _) => return Err(CallError::Refused(why.into_owned())),
            (ReplyHead::Done | ReplyHead::Dns(_), _) => {
                return Err(CallError::Lost("the server did not return an HTTP response".to_owned()));
            }
        };
        let status = StatusCode::from_u16(status).map_err(|error| CallError::Lost(error.to_string()))?;
        let body = pieces.map_or(Content::Whole(body), |pieces| Content::Stream(pieces.into_chunks()));
        Ok(Response { status, headers, body })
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
            let received = head.into_http_request(Bytes::new()).unwrap();
            assert_eq!((received.path, received.raw_query), (sent.path, sent.raw_query));
        }
    }
}
