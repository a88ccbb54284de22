//! Sends a request to another datacenter or a peer.

use std::fmt;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use agent_api::Rejection;
use agent_compat::go::{encode_query, escape_path};
use agent_core::acl::record::Record;
use agent_core::encoding;
use agent_core::state::tables::Collection;
use agent_http::message::authorize::Authorizer;
use agent_http::message::request::Delivery;
use agent_http::message::{Request, Response};
use agent_mesh_rules::peering::PeeringRecords;
use agent_query_rules::dns::MESSAGE_BYTES_MAX;
use agent_runtime::env::Stream;
use agent_runtime::silence;
use agent_wan_rules::replication::records::is_local_token;
use agent_wan_rules::target::RemoteTarget;
use bytes::Bytes;
use hyper::{HeaderMap, Method, StatusCode, Uri};
use tokio::time::{Instant, timeout};

use super::Wan;
use super::attempts::{Attempts, RouteWait, no_route_error};
use super::body::{UNSTREAMED_BODY_BYTES_MAX, read_body};
use super::exchange::{WanRequest, read_message, split_message};
use super::links::{Links, ServerPath};
use super::site_connections::{SiteConnections, SiteRoute};
use crate::acl::is_delegated_token;
use crate::client::ForwardError;
use crate::load_shedding::ResponseBudget;
use crate::rpc::forward::{header_map, take_length};
use crate::rpc::frame::{DnsAnswer, DnsQuestion, DnsReply, ProxyAddress, ReplyHead};
use crate::rpc::{CallError, HttpHead};

/// How long a read that does not block waits for the start of its response.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The time limit for a non-blocking read when a cached response is available.
const READ_TIMEOUT_WITH_CACHE: Duration = Duration::from_secs(2);

/// The longest silence in a DNS query. Resolvers give up after a few seconds.
const DNS_TIMEOUT: Duration = Duration::from_secs(3);

/// The total time of a lookup at a site or a peer, which could otherwise prolong it by sending slowly.
const UNTRUSTED_LOOKUP_TIMEOUT: Duration = Duration::from_secs(60);

/// How long to wait beyond the round-trip time before a read request is sent again.
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(20);

/// The answer to a DNS query whose token was rejected: an empty packet, which an agent turns into SERVFAIL. Returning
/// an error instead would make a client agent fall back to its cache.
pub(super) const DNS_ANSWER_FOR_REJECTED_TOKEN: DnsAnswer = DnsAnswer { head: DnsReply::Whole, packet: Bytes::new() };

/// Why a remote request got no response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RemoteError {
    /// The name of the datacenter or peer is unknown.
    NoPath,
    /// No server responded.
    NoResponse(ForwardError),
}

impl fmt::Display for RemoteError {
    /// Uses Consul's messages, which clients match on.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RemoteError::NoPath => f.write_str("No path to datacenter"),
            RemoteError::NoResponse(why) => why.fmt(f),
        }
    }
}

impl std::error::Error for RemoteError {}

/// How an HTTP request is retried. The fields are those of [`Attempts`].
pub(super) struct HttpPolicy {
    pub reads: bool,
    pub limit: Option<Duration>,
    pub route_wait: RouteWait,
}

/// Whether the remote server has no leader, or is stopping.
pub(super) fn lacks_leader(response: &Response) -> bool {
    let reason = || Rejection::classify(response.status.as_u16(), response.body_bytes());
    response.status.is_server_error() && matches!(reason(), Rejection::NoLeader | Rejection::ServerStopped)
}

/// Builds the head of a remote request. A cluster peer receives neither the caller's token nor the agent's name.
fn remote_request_head<'r>(to: RemoteTarget<'_>, request: &'r Request, agent: &'r str) -> HttpHead<'r> {
    match to {
        RemoteTarget::Datacenter(_) => HttpHead::of(request, agent),
        RemoteTarget::Peer(_) => {
            let method = request.method.as_str();
            let uri = super::peers::peer_request_target(request).into();
            HttpHead { method, uri, ..HttpHead::default() }
        }
    }
}

/// Makes a request anonymous. Its token may also be in the query string.
fn without_token<'r>(head: HttpHead<'r>, request: &Request) -> HttpHead<'r> {
    let query: Vec<_> = request.query.iter().filter(|(name, _)| name != "token").cloned().collect();
    let uri = format!("{}?{}", escape_path(&request.path), encode_query(&query)).into();
    HttpHead { token: "", uri, ..head }.with_request_id()
}

impl Wan {
    /// Whether a token is local to this datacenter. Its secret is never sent, so it is anonymous in other datacenters.
    pub(super) fn is_local_token(&self, secret: &str) -> bool {
        self.read_state(|state| Record::by_name(state, Collection::AclToken, secret))
            .is_some_and(|token| is_local_token(&token))
    }

    /// Sends an HTTP request. A read has a shorter timeout if `has_cached` is true.
    ///
    /// # Errors
    /// Fails if the target is unknown, or if no server returns a usable response. Also fails if `request` came over a
    /// site connection. See [`RemoteError`].
    pub async fn send_remote_http(
        &self,
        to: RemoteTarget<'_>,
        request: &Request,
        has_cached: bool,
    ) -> Result<Response, RemoteError> {
        let reads = matches!(request.method, Method::GET | Method::HEAD);
        let waits = request.parameter("index").is_some_and(|index| !matches!(index, "" | "0"));
        // Only a non-blocking read gets a timeout. The timeout is shorter if the caller has a cached response to fall
        // back on. A write gets no timeout, because its outcome would then be unknown.
        let limit = match has_cached {
            true => READ_TIMEOUT_WITH_CACHE,
            false => READ_TIMEOUT,
        };
        let limit = (reads && !waits).then_some(limit);
        let route_wait = if has_cached && limit.is_some() { RouteWait::WITH_CACHE } else { RouteWait::LONG };
        self.send_with_policy(to, request, HttpPolicy { reads, limit, route_wait }).await
    }

    /// Sends a read for which the remote server asks other agents, whose links may be slow.
    ///
    /// # Errors
    /// The same as for [`Wan::send_remote_http`].
    pub async fn send_relayed_read(&self, to: RemoteTarget<'_>, request: &Request) -> Result<Response, RemoteError> {
        let limit = Some(READ_TIMEOUT + silence::UNMEASURED_PAUSE);
        self.send_with_policy(to, request, HttpPolicy { reads: true, limit, route_wait: RouteWait::LONG }).await
    }

    pub(super) async fn send_with_policy(
        &self,
        to: RemoteTarget<'_>,
        request: &Request,
        HttpPolicy { reads, limit, route_wait }: HttpPolicy,
    ) -> Result<Response, RemoteError> {
        // A request that came over a site connection is not forwarded again.
        if is_delegated_token(request.authorizer.token()) {
            return Err(RemoteError::NoPath);
        }
        if let Some((fleet, route)) = self.site_route_to(to) {
            return fleet.http(route, request, limit).await;
        }
        let links = self.links_for_target(to)?;
        let mut head = remote_request_head(to, request, &self.identity.node);
        if self.is_local_token(head.token) {
            head = without_token(head, request);
        }
        let head = &head;
        let started = Instant::now();
        let ask = |path: ServerPath| async move {
            let shortened =
                request.remaining_wait(started.elapsed()).map(|wait| Box::new(head.clone().with_wait(wait)));
            send_http_via_path(path, shortened.as_deref().unwrap_or(head), &request.body, limit.is_some()).await
        };
        let is_charged = reads && request.delivery != Delivery::InProcess;
        let budget = if is_charged { links.deps.serve.response_budget() } else { ResponseBudget::default() };
        Attempts { links: &links, to, reads, limit, route_wait }
            .run_with_body(ask, |head| read_http_response(head, &budget), lacks_leader)
            .await
            .map_err(RemoteError::NoResponse)
    }

    /// Sends a DNS query.
    ///
    /// # Errors
    /// Fails if the datacenter is unknown, or if no server returns a usable answer. See [`RemoteError`].
    pub async fn query_remote_dns(
        &self,
        datacenter: &str,
        question: &DnsQuestion,
        token: &str,
    ) -> Result<DnsAnswer, RemoteError> {
        if let Some((fleet, route)) = self.site_route_to(RemoteTarget::Datacenter(datacenter)) {
            let failed = |error| RemoteError::NoResponse(ForwardError::from_call_error(error, true));
            let request = self.dns_request(question, token).map_err(failed)?;
            let response = limit_untrusted_lookup(DNS_TIMEOUT, fleet.http(route, &request, None)).await;
            let answer = decode_dns_answer(&response.map_err(|silence| failed(connection_lost_error(silence)))??)
                .map_err(failed)?;
            let is_hub = fleet.hubs().iter().any(|hub| hub == datacenter);
            return if is_hub { Ok(answer) } else { forbid_dns_recursion(answer).map_err(failed) };
        }
        let to = RemoteTarget::Datacenter(datacenter);
        // For DNS, report a configured datacenter as unreachable rather than unknown, even if it has never been
        // reached.
        let links = self.links_for_target(to).map_err(|error| {
            if self.datacenter_may_exist(datacenter) { RemoteError::NoResponse(no_route_error(to)) } else { error }
        })?;
        let ask = |path: ServerPath| self.query_dns_via_path(path, question, token);
        let attempts =
            Attempts { links: &links, to, reads: true, limit: Some(DNS_TIMEOUT), route_wait: RouteWait::SHORT };
        attempts.run(ask).await.map_err(RemoteError::NoResponse)
    }

    /// Opens a tunnel to a remote mesh proxy.
    ///
    /// # Errors
    /// Fails if the target is unknown, if no server responds, or if the tunnel is refused. See [`RemoteError`].
    pub async fn open_proxy_tunnel(
        &self,
        target: RemoteTarget<'_>,
        to: &ProxyAddress<'_>,
    ) -> Result<Box<dyn Stream>, RemoteError> {
        if let Some((fleet, route)) = self.site_route_to(target) {
            return fleet.tunnel(route, to).await;
        }
        let links = self.links_for_target(target)?;
        let token = if self.is_local_token(&to.token) { "" } else { &to.token };
        let to = &ProxyAddress { token: token.into(), ..to.clone() };
        let ask = |path: ServerPath| async move {
            let (answer, stream) = send_and_read_head(&path, WanRequest::Proxy(to.clone()), &[]).await?;
            match split_message::<ReplyHead<'_>>(&answer).map_err(connection_lost_error)?.0 {
                ReplyHead::Done => Ok(stream),
                ReplyHead::Refused(why) => Err(CallError::Refused(why.into_owned())),
                _ => Err(CallError::Lost(
                    "the remote server sent an unexpected type of response when asked to open a service mesh \
                     connection"
                        .to_owned(),
                )),
            }
        };
        let attempts = Attempts {
            links: &links,
            to: target,
            reads: true,
            limit: Some(READ_TIMEOUT),
            route_wait: RouteWait::SHORT,
        };
        attempts.run(ask).await.map_err(RemoteError::NoResponse)
    }

    /// Sends a DNS query together with an ACL token. To carry the token, the query is wrapped in an HTTP request.
    async fn query_dns_with_token(
        &self,
        path: ServerPath,
        question: &DnsQuestion,
        token: &str,
    ) -> Result<DnsAnswer, CallError> {
        let request = self.dns_request(question, token)?;
        let head = send_http_via_path(path, &HttpHead::of(&request, ""), &request.body, true).await?;
        let response = read_http_response(head, &ResponseBudget::default()).await?;
        decode_dns_answer(&response)
    }

    fn dns_request(&self, question: &DnsQuestion, token: &str) -> Result<Request, CallError> {
        let query = (&question.head, self.settings.wan_addresses, &question.packet[..]);
        let uri = Uri::from_static("/v1/internal/dns");
        let body = postcard::to_vec(&query).map_err(connection_lost_error)?;
        let request =
            Request::new(Method::GET, &uri, &HeaderMap::new(), body.into(), None).map_err(connection_lost_error)?;
        Ok(Request { authorizer: Authorizer::new(token.to_owned()), ..request })
    }

    async fn query_dns_via_path(
        &self,
        path: ServerPath,
        question: &DnsQuestion,
        token: &str,
    ) -> Result<DnsAnswer, CallError> {
        if !token.is_empty() && !self.is_local_token(token) {
            return self.query_dns_with_token(path, question, token).await;
        }
        let asks = WanRequest::Dns { head: question.head.clone(), wan_addresses: self.settings.wan_addresses };
        let (answer, _) = send_hedged_read(&path, || send_and_read_head(&path, asks.clone(), &question.packet)).await?;
        match split_message::<ReplyHead<'_>>(&answer).map_err(connection_lost_error)? {
            (ReplyHead::Dns(head), packet) => Ok(DnsAnswer { head, packet }),
            (ReplyHead::Refused(why), _) => Err(CallError::Refused(why.into_owned())),
            _ => Err(CallError::Lost(
                "the remote server sent an unexpected type of response to a forwarded DNS query".to_owned(),
            )),
        }
    }

    /// Returns the connections to use for a datacenter of the WAN pool or for a cluster peer.
    pub(super) fn links_for_target(&self, to: RemoteTarget<'_>) -> Result<Arc<Links>, RemoteError> {
        let links = self.links_if_running();
        let is_known = match to {
            RemoteTarget::Datacenter(name) => self.is_in_pool(name),
            RemoteTarget::Peer(name) => {
                links.as_ref().is_some_and(|links| links.deps.store.read(|state| state.peer(name).is_some()))
            }
        };
        if is_known {
            links.ok_or_else(|| RemoteError::NoResponse(no_route_error(to)))
        } else {
            Err(RemoteError::NoPath)
        }
    }

    /// Finds a route over site connections to the datacenter `to`. Returns the `SiteConnections` that sends the
    /// request, and the route to pass to it. Returns `None` if `to` is not reached over a site connection.
    pub(super) fn site_route_to<'a>(
        &'a self,
        to: RemoteTarget<'a>,
    ) -> Option<(&'a dyn SiteConnections, SiteRoute<'a>)> {
        let (RemoteTarget::Datacenter(datacenter), Some(fleet)) = (to, self.fleet.get()) else { return None };
        let next_hops = fleet.next_hops(datacenter, &|| self.is_in_pool(datacenter));
        (!next_hops.is_empty()).then_some((&**fleet, SiteRoute { datacenter, next_hops }))
    }
}

/// Runs a lookup at a site or a peer, until it has been silent for `limit` or has used up its total time.
///
/// # Errors
/// One of the two limits has passed.
pub async fn limit_untrusted_lookup<T>(
    limit: Duration,
    lookup: impl Future<Output = T>,
) -> Result<T, silence::SilenceError> {
    timeout(UNTRUSTED_LOOKUP_TIMEOUT, silence::timeout(limit, lookup)).await.unwrap_or(Err(silence::SilenceError))
}

/// Prevents a site's DNS answer from making this datacenter query its DNS recursors.
///
/// Two kinds of reply ask for that. `Recurse` becomes an error. `Resolve` is a partial answer with external names to
/// look up: the names are dropped, and the answer is treated as complete.
fn forbid_dns_recursion(answer: DnsAnswer) -> Result<DnsAnswer, CallError> {
    match answer.head {
        DnsReply::Whole | DnsReply::Resolve { .. } => Ok(DnsAnswer { head: DnsReply::Whole, ..answer }),
        DnsReply::Recurse => {
            Err(CallError::Refused("a site is not allowed to use this datacenter's DNS recursors".to_owned()))
        }
    }
}

fn decode_dns_answer(response: &Response) -> Result<DnsAnswer, CallError> {
    if response.status == StatusCode::FORBIDDEN {
        return Ok(DNS_ANSWER_FOR_REJECTED_TOKEN);
    }
    if response.status != StatusCode::OK {
        return Err(CallError::Refused(format!("the DNS query failed with status {}", response.status)));
    }
    // The body holds a DNS packet, and may also list external names for the recursors to resolve. It may therefore be
    // up to twice as large as a DNS message.
    if response.body_bytes().len() > 2 * MESSAGE_BYTES_MAX {
        return Err(connection_lost_error("the DNS response is too large"));
    }
    match encoding::from_bytes::<(_, Vec<u8>)>(response.body_bytes()).map_err(connection_lost_error)? {
        (head, packet) if packet.len() <= MESSAGE_BYTES_MAX => Ok(DnsAnswer { head, packet: packet.into() }),
        _ => Err(connection_lost_error("the DNS response is too large")),
    }
}

/// Sends a request and reads the head of its response. The body follows on the stream.
pub(super) async fn send_and_read_head(
    path: &ServerPath,
    asks: WanRequest<'_>,
    payload: &[u8],
) -> Result<(Bytes, Box<dyn Stream>), CallError> {
    let mut stream = path.open(asks, payload).await.map_err(|error| CallError::NotSent(error.to_string()))?;
    let answer = read_message(&mut stream).await.map_err(connection_lost_error)?;
    Ok((answer, stream))
}

/// Sends a read request. On a lossy connection, sends a second copy if the response has not started after one round
/// trip. It is unlikely that the connection loses both copies.
async fn send_hedged_read<T, F>(path: &ServerPath, ask: impl Fn() -> F) -> Result<T, CallError>
where
    F: Future<Output = Result<T, CallError>>,
{
    if !path.uplink.has_high_packet_loss() {
        return ask().await;
    }
    let late = path.rtt() * 9 / 8 + HEDGE_DELAY_MIN;
    let mut first = pin!(ask());
    if let Ok(answer) = timeout(late, &mut first).await {
        return answer;
    }
    let mut second = pin!(ask());
    tokio::select! {
        biased;
        answer = &mut first => if answer.is_ok() { answer } else { second.await },
        answer = &mut second => if answer.is_ok() { answer } else { first.await },
    }
}

fn connection_lost_error(error: impl fmt::Display) -> CallError {
    CallError::Lost(error.to_string())
}

async fn send_http_via_path(
    path: ServerPath,
    head: &HttpHead<'_>,
    body: &Bytes,
    is_answered_soon: bool,
) -> Result<(Bytes, Box<dyn Stream>), CallError> {
    let ask = || send_and_read_head(&path, WanRequest::Http(head.clone()), body);
    if is_answered_soon { send_hedged_read(&path, ask).await } else { ask().await }
}

async fn read_http_response(
    (answer, stream): (Bytes, Box<dyn Stream>),
    budget: &ResponseBudget,
) -> Result<Response, CallError> {
    match split_message::<ReplyHead<'_>>(&answer).map_err(connection_lost_error)?.0 {
        ReplyHead::Http { status, headers } => {
            let status = StatusCode::from_u16(status).map_err(connection_lost_error)?;
            let mut headers = header_map(&headers, &answer);
            let length = take_length(&mut headers);
            let buffered = length.filter(|length| *length < UNSTREAMED_BODY_BYTES_MAX).unwrap_or(0);
            let _charge = match budget.reserve_for_incoming(Some(buffered)).await {
                Ok(charge) => charge,
                Err(shortage) => return Ok(shortage.response()),
            };
            let body = read_body(stream, length).await.map_err(connection_lost_error)?;
            Ok(Response { status, headers, body })
        }
        ReplyHead::Refused(why) => Err(CallError::Refused(why.into_owned())),
        ReplyHead::Done | ReplyHead::Dns(_) => Err(CallError::Lost(
            "the remote server sent an unexpected type of response to a forwarded HTTP request".to_owned(),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_cannot_use_the_dns_recursors_of_this_datacenter() {
        let answer = |head| DnsAnswer { head, packet: Bytes::from_static(b"packet") };
        let resolve = DnsReply::Resolve { names: vec!["internal.example".to_owned()], seed: 0 };
        assert_eq!(forbid_dns_recursion(answer(resolve)).ok(), Some(answer(DnsReply::Whole)));
        assert!(forbid_dns_recursion(answer(DnsReply::Recurse)).is_err());
    }
}
