//! Sends a request to another datacenter or a peer. Tries its servers in turn, each over the best route.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;
use std::{fmt, io};

use agent_core::dns::MESSAGE_BYTES_MAX;
use agent_core::wan::target::RemoteTarget;
use agent_http::message::authorize::Authorizer;
use agent_http::message::response::Content;
use agent_http::message::{Request, Response};
use agent_runtime::env::Stream;
use bytes::Bytes;
use hyper::{HeaderMap, Method, StatusCode, Uri};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::Wan;
use super::exchange::{WanRequest, read, taken};
use super::fleet::Destination;
use super::links::{Links, Name, Path};
use crate::acl::is_delegated;
use crate::client::ForwardError;
use crate::rpc::forward::header_map;
use crate::rpc::frame::{DnsAnswer, DnsQuestion, ProxyAddress, ReplyHead};
use crate::rpc::{CallError, HttpHead};

/// Servers that are asked at most, one after the other.
const SERVERS_MAX: usize = 4;

/// How long a data centre may take to answer what needs no waiting.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// The same where an older answer is at hand.
const OLDER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long it may take for a DNS question: whoever asks gives up after some seconds.
const DNS_TIMEOUT: Duration = Duration::from_secs(3);

/// What an answer may take beyond the round trip before it is asked for again.
const LATE_MIN: Duration = Duration::from_millis(20);

/// How long a data centre may be without a way to it before that is said.
const MOMENT: Duration = Duration::from_secs(1);

/// How often it is looked meanwhile.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// A body up to this size is passed on whole, in bytes.
const WHOLE_BYTES_MAX: usize = 256 << 10;

/// Why a data centre has not answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RemoteError {
    /// It is not known.
    NoPath,
    /// None of its servers did.
    NoResponse(ForwardError),
}

impl fmt::Display for RemoteError {
    /// In Consul's words, which clients know.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RemoteError::NoPath => f.write_str("No path to datacenter"),
            RemoteError::NoResponse(why) => why.fmt(f),
        }
    }
}

impl std::error::Error for RemoteError {}

fn is_known(to: RemoteTarget<'_>, links: &Links) -> bool {
    match to {
        RemoteTarget::Datacenter(name) => links.knows(name),
        RemoteTarget::Peer(name) => links.deps.store.read(|state| state.peer(name).is_some()),
    }
}

fn open_paths(to: RemoteTarget<'_>, links: &Links) -> Vec<(Name, Path)> {
    match to {
        RemoteTarget::Datacenter(name) => links.paths(name),
        RemoteTarget::Peer(name) => links.peers.paths(name),
    }
}

/// The head of a request for it. A peer is told nothing of whoever asks, tokens least of all.
fn head<'r>(to: RemoteTarget<'_>, request: &'r Request, agent: &'r str) -> HttpHead<'r> {
    match to {
        RemoteTarget::Datacenter(_) => HttpHead::of(request, agent),
        RemoteTarget::Peer(_) => {
            let (method, uri) = (request.method.as_str(), super::peers::target(request).into());
            HttpHead { method, uri, ..HttpHead::default() }
        }
    }
}

impl Wan {
    /// Has a server far away answer a request. Where `has_older`, an answer from before will do soon.
    ///
    /// # Errors
    /// [`RemoteError`].
    pub async fn http(
        &self,
        to: RemoteTarget<'_>,
        request: &Request,
        has_older: bool,
    ) -> Result<Response, RemoteError> {
        // A request that came over a site connection goes no further.
        if is_delegated(request.authorizer.token()) {
            return Err(RemoteError::NoPath);
        }
        let reads = matches!(request.method, Method::GET | Method::HEAD);
        let waits = request.parameter("index").is_some_and(|index| !matches!(index, "" | "0"));
        // A write has no limit: whoever gives it up does not know what became of it.
        let limit = match has_older {
            true => OLDER_TIMEOUT,
            false => ANSWER_TIMEOUT,
        };
        let limit = (reads && !waits).then_some(limit);
        if let Some(destination) = self.via_fleet(to) {
            return Box::pin(destination.http(request, limit)).await;
        }
        let links = self.links.get().ok_or(RemoteError::NoPath)?;
        let head = head(to, request, &self.identity.node);
        let ask = |path: Path| http_by(path, &head, &request.body, limit.is_some());
        ask_each(links, to, reads, limit, ask).await
    }

    /// Has a server of another data centre answer a DNS question.
    ///
    /// # Errors
    /// [`RemoteError`].
    pub async fn dns(&self, datacenter: &str, question: &DnsQuestion, token: &str) -> Result<DnsAnswer, RemoteError> {
        if let Some(destination) = self.via_fleet(RemoteTarget::Datacenter(datacenter)) {
            let failed = |error| RemoteError::NoResponse(ForwardError::of(error, true));
            let request = self.dns_request(question, token).map_err(failed)?;
            let response = timeout(DNS_TIMEOUT, Box::pin(destination.http(&request, None))).await;
            return dns_answer(&response.map_err(|elapsed| failed(lost(elapsed)))??).map_err(failed);
        }
        let links = self.links.get().ok_or(RemoteError::NoPath)?;
        let ask = |path: Path| self.dns_by(path, question, token);
        ask_each(links, RemoteTarget::Datacenter(datacenter), true, Some(DNS_TIMEOUT), ask).await
    }

    /// Has a server far away open a connection to a proxy there.
    ///
    /// # Errors
    /// [`RemoteError`].
    pub async fn proxy(&self, far: RemoteTarget<'_>, to: &ProxyAddress<'_>) -> Result<Box<dyn Stream>, RemoteError> {
        if let Some(destination) = self.via_fleet(far) {
            return destination.tunnel(to).await;
        }
        let links = self.links.get().ok_or(RemoteError::NoPath)?;
        let ask = |path: Path| async move {
            let (answer, stream) = begin(&path, WanRequest::Proxy(to.clone()), &[]).await?;
            match taken::<ReplyHead<'_>>(&answer).map_err(CallError::Lost)?.0 {
                ReplyHead::Done => Ok(stream),
                ReplyHead::Refused(why) => Err(CallError::Refused(why.into_owned())),
                _ => Err(CallError::Lost("unexpected response to a proxy connection request".to_owned())),
            }
        };
        ask_each(links, far, true, Some(ANSWER_TIMEOUT), ask).await
    }

    /// Sends a DNS query with a token. It travels as an HTTP request, which 0.6 relays, or answers with 404: then the
    /// result is `None`.
    async fn dns_with_token(
        &self,
        path: Path,
        question: &DnsQuestion,
        token: &str,
    ) -> Result<Option<DnsAnswer>, CallError> {
        let request = self.dns_request(question, token)?;
        let response = http_by(path, &HttpHead::of(&request, ""), &request.body, true).await?;
        (response.status != StatusCode::NOT_FOUND).then(|| dns_answer(&response)).transpose()
    }

    fn dns_request(&self, question: &DnsQuestion, token: &str) -> Result<Request, CallError> {
        let query = (&question.head, self.settings.wan_addresses, &question.packet[..]);
        let (uri, body) = (Uri::from_static("/v1/internal/dns"), postcard::to_allocvec(&query).map_err(lost)?);
        let request = Request::new(Method::GET, &uri, &HeaderMap::new(), body.into(), None).map_err(lost)?;
        Ok(Request { authorizer: Authorizer::new(token.to_owned()), ..request })
    }

    async fn dns_by(&self, path: Path, question: &DnsQuestion, token: &str) -> Result<DnsAnswer, CallError> {
        if !token.is_empty()
            && let Some(answer) = self.dns_with_token(path.clone(), question, token).await?
        {
            return Ok(answer);
        }
        let asks = WanRequest::Dns { head: question.head.clone(), wan_addresses: self.settings.wan_addresses };
        let (answer, _) = again_if_late(&path, || begin(&path, asks.clone(), &question.packet)).await?;
        match taken::<ReplyHead<'_>>(&answer).map_err(CallError::Lost)? {
            (ReplyHead::Dns(head), packet) => Ok(DnsAnswer { head, packet }),
            (ReplyHead::Refused(why), _) => Err(CallError::Refused(why.into_owned())),
            _ => Err(CallError::Lost("unexpected response to a DNS query".to_owned())),
        }
    }

    /// Whether a datacenter of this name may exist. On a site, only the hub can tell.
    pub fn knows(&self, datacenter: &str) -> bool {
        self.is_in_pool(datacenter) || self.via_fleet(RemoteTarget::Datacenter(datacenter)).is_some()
    }

    fn is_in_pool(&self, datacenter: &str) -> bool {
        self.links.get().is_some_and(|links| links.knows(datacenter))
    }

    /// The site connections to use for a target; `None` if it is not reached through any.
    pub(super) fn via_fleet<'a>(&'a self, to: RemoteTarget<'a>) -> Option<Destination<'a>> {
        let (RemoteTarget::Datacenter(datacenter), Some(fleet)) = (to, self.fleet.get()) else { return None };
        let next_hops = fleet.next_hops(datacenter, || self.is_in_pool(datacenter));
        (!next_hops.is_empty()).then_some(Destination { fleet, datacenter, next_hops })
    }
}

fn dns_answer(response: &Response) -> Result<DnsAnswer, CallError> {
    if response.status != StatusCode::OK {
        return Err(CallError::Refused(format!("the DNS query failed with status {}", response.status)));
    }
    // A packet, and the names that remain to be resolved.
    if response.whole().len() > 2 * MESSAGE_BYTES_MAX {
        return Err(lost("the DNS response is too large"));
    }
    match postcard::from_bytes::<(_, Vec<u8>)>(response.whole()).map_err(lost)? {
        (head, packet) if packet.len() <= MESSAGE_BYTES_MAX => Ok(DnsAnswer { head, packet: packet.into() }),
        _ => Err(lost("the DNS response is too large")),
    }
}

/// Asks the nearest servers until one answers, all within `limit`: each may take half of what is left of it. What may have been acted
/// upon is asked again only if it `reads`.
async fn ask_each<T, F>(
    links: &Links,
    to: RemoteTarget<'_>,
    reads: bool,
    limit: Option<Duration>,
    ask: impl Fn(Path) -> F,
) -> Result<T, RemoteError>
where
    F: Future<Output = Result<T, CallError>>,
{
    if !is_known(to, links) {
        return Err(RemoteError::NoPath);
    }
    let mut failure = ForwardError::Unreachable(format!("no route to {to}"));
    let until = limit.map(|limit| Instant::now() + limit);
    for (server, path) in paths(links, to).await.into_iter().take(SERVERS_MAX) {
        tracing::debug!(%server, "forwarding to {to}");
        let answered = match until {
            None => ask(path).await,
            Some(until) => {
                let late = |_| Err(CallError::Lost("the server did not answer in time".to_owned()));
                timeout(until.saturating_duration_since(Instant::now()) / 2, ask(path)).await.unwrap_or_else(late)
            }
        };
        match answered {
            Ok(answer) => return Ok(answer),
            Err(error) => {
                tracing::debug!(%server, %error, "request to a remote server failed");
                failure = ForwardError::of(error, reads);
                if matches!(failure, ForwardError::Unknown(_)) {
                    break;
                }
            }
        }
    }
    Err(RemoteError::NoResponse(failure))
}

/// Asks by a path, and waits for the beginning of the answer. The rest follows on the stream.
async fn begin(path: &Path, asks: WanRequest<'_>, payload: &[u8]) -> Result<(Bytes, Box<dyn Stream>), CallError> {
    let mut stream = path.open(asks, payload).await.map_err(CallError::NotSent)?;
    let answer = read(&mut stream).await.map_err(lost)?;
    Ok((answer, stream))
}

/// Asks something that changes nothing. On a link that loses packets it is asked once more if no answer has begun when a round trip
/// is over: the chance that it is lost again is small.
async fn again_if_late<T, F>(path: &Path, ask: impl Fn() -> F) -> Result<T, CallError>
where
    F: Future<Output = Result<T, CallError>>,
{
    if !path.uplink.loses_packets() {
        return ask().await;
    }
    let late = Duration::from_micros(path.rtt_us) * 9 / 8 + LATE_MIN;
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

/// The paths there, after a moment if there are none: links come back by themselves.
async fn paths(links: &Links, to: RemoteTarget<'_>) -> Vec<(Name, Path)> {
    let until = Instant::now() + MOMENT;
    loop {
        let paths = open_paths(to, links);
        if !paths.is_empty() || Instant::now() >= until {
            return paths;
        }
        sleep(LOOK_EVERY).await;
    }
}

fn lost(error: impl fmt::Display) -> CallError {
    CallError::Lost(error.to_string())
}

async fn http_by(path: Path, head: &HttpHead<'_>, body: &Bytes, is_answered_soon: bool) -> Result<Response, CallError> {
    let ask = || begin(&path, WanRequest::Http(head.clone()), body);
    let (answer, stream) = match is_answered_soon {
        true => again_if_late(&path, ask).await?,
        false => ask().await?,
    };
    match taken::<ReplyHead<'_>>(&answer).map_err(CallError::Lost)?.0 {
        ReplyHead::Http { status, headers } => {
            let status = StatusCode::from_u16(status).map_err(lost)?;
            let headers = header_map(&headers, &answer);
            Ok(Response { status, headers, body: body_of(stream).await.map_err(lost)? })
        }
        ReplyHead::Refused(why) => Err(CallError::Refused(why.into_owned())),
        ReplyHead::Done | ReplyHead::Dns(_) => {
            Err(CallError::Lost("unexpected response to an HTTP request".to_owned()))
        }
    }
}

/// The rest of a stream: whole, or as it comes if it is long.
pub(super) async fn body_of(mut stream: Box<dyn Stream>) -> io::Result<Content> {
    let mut whole = Vec::new();
    (&mut stream).take(WHOLE_BYTES_MAX as u64).read_to_end(&mut whole).await?;
    if whole.len() < WHOLE_BYTES_MAX {
        return Ok(Content::Whole(whole.into()));
    }
    let (sender, receiver) = mpsc::channel(8);
    tokio::spawn(async move {
        let mut piece = Bytes::from(whole);
        while sender.send(piece).await.is_ok() {
            let mut next = vec![0; 16 << 10];
            match stream.read(&mut next).await {
                Ok(length @ 1..) => next.truncate(length),
                Ok(0) | Err(_) => break,
            }
            piece = next.into();
        }
        // It may have ended already.
        let _ = stream.shutdown().await;
    });
    Ok(Content::Stream(receiver.into()))
}
