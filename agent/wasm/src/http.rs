//! Outbound HTTP for plugins. Each request must match a granted URL and uses its own connection.
//!
//! A host name is resolved once, and the connection uses the address that was checked, which prevents DNS rebinding.
//! Redirects are returned to the guest, and a redirect's target needs a grant too.

pub(crate) mod handler;
mod proxy;

use std::error::Error as _;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use agent_compat::host_port::join_host_port;
use agent_runtime::env::Stream;
use agent_runtime::repaired_stream::RepairedStream;
use agent_tls::plugin as tls;
use agent_tls::plugin::TlsError;
use agent_tls::proxy::ProxySettings;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame};
use hyper::header::{HOST, HeaderName};
use hyper::http::uri::{Authority, Scheme};
use hyper::{Method, Request, Response, Uri};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, timeout, timeout_at};
use wasmtime_wasi::runtime::AbortOnDropJoinHandle;
use wasmtime_wasi_http::{
    DEFAULT_FORBIDDEN_HEADERS, Error, ForbiddenHeaderFilter, RequestOptions, WasiBody, WasiHttpHooks,
};

use crate::Grants;
use crate::failure::Denials;
use crate::grants::{canonical_host, may_resolve_to, port_of};
use crate::lookup::NameResolver;
use crate::quotas::{OpenRequest, SocketQuotas};
use crate::run_log::sanitize_line;
use crate::sockets::PLAINTEXT_DENIAL_SUFFIX;

/// The maximum size of a request or response body, in bytes.
const BODY_BYTES_MAX: u64 = 4 << 20;
/// The maximum size of a response head, in bytes.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// The default and maximum for the connect (including TLS), first-byte and between-bytes timeouts. The run's wall time
/// limit also applies.
const HTTP_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// The HTTP client of one plugin run.
pub(crate) struct HttpClient {
    pub(crate) grants: Arc<Grants>,
    pub(crate) denials: Arc<Denials>,
    pub(crate) opened: Arc<SocketQuotas>,
    pub(crate) lookup: Arc<dyn NameResolver>,
    pub(crate) tls: Arc<rustls::ClientConfig>,
    pub(crate) proxy: Arc<ProxySettings>,
}

type ConnectionFuture = Box<dyn Future<Output = Result<(), Error>> + Send>;
type SendResult = Result<(Response<WasiBody>, ConnectionFuture), Error>;

/// Stands for a URL whose host and path may be parts of a password.
pub(crate) const DOUBTFUL_URL: &str = "a URL with @ after its host";

/// Whether `target`, the text after a URL's `host`, may contain the end of a password with an unescaped `/` or `?`.
pub(crate) fn may_end_password(host: &str, target: &str) -> bool {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    // A query may have an e-mail address, and an IP address is no user name.
    let query = if is_literal_host(host) { query.split('=').next().unwrap_or_default() } else { query };
    path.contains('@') || query.contains('@')
}

/// Whether `host` is an IP address or `localhost`.
pub(crate) fn is_literal_host(host: &str) -> bool {
    host.starts_with('[') || host == "localhost" || host.parse::<IpAddr>().is_ok()
}

/// Whether a plugin must not set this header.
pub(crate) fn is_reserved_header(name: &HeaderName) -> bool {
    *name != HOST && DEFAULT_FORBIDDEN_HEADERS.contains(name)
}

/// Lets a plugin's own `Host` header replace the one for the URL, which comes first.
pub(crate) fn keep_last_host_header<B>(request: &mut Request<B>) {
    if let Some(host) = request.headers().get_all(HOST).iter().next_back().cloned() {
        request.headers_mut().insert(HOST, host);
    }
}

impl WasiHttpHooks for HttpClient {
    fn forbidden_header_filter(&mut self) -> ForbiddenHeaderFilter {
        Arc::new(is_reserved_header)
    }

    fn send_request(
        &mut self,
        mut request: Request<WasiBody>,
        options: Option<RequestOptions>,
        _processed: ConnectionFuture,
    ) -> Box<dyn Future<Output = SendResult> + Send> {
        // Reject `CONNECT`, because a tunnel through a granted server could reach any destination.
        if request.method() == Method::CONNECT {
            return Box::new(std::future::ready(Err(Error::HttpRequestMethodInvalid)));
        }
        keep_last_host_header(&mut request);
        let destination = self.authorize_destination(request.uri());
        match destination.and_then(|(to, open)| self.authorize_host_header(&to, &request).map(|()| (to, open))) {
            Err(error) => Box::new(std::future::ready(Err(error))),
            Ok((to, open)) => {
                let waits = RequestTimeouts::new(options);
                Box::new(exchange(to, open, request, waits, self.grants.clone(), self.denials.clone()))
            }
        }
    }
}

/// The destination of a request.
struct Destination {
    https: bool,
    host: String,
    port: u16,
    lookup: Arc<dyn NameResolver>,
    tls: Arc<rustls::ClientConfig>,
    proxy: Arc<ProxySettings>,
}

impl Destination {
    fn address(&self) -> String {
        join_host_port(&self.host, self.port)
    }

    /// Returns the error for a TLS failure, and records `cause` in `denials`. The error code of `wasi:http` cannot
    /// carry the cause, so the operator gets it from the run's result.
    fn report_tls_failure(&self, cause: &TlsError, denials: &Denials) -> Error {
        denials.add(|| sanitize_line(&format!("could not establish TLS with {}: {cause}", self.address())));
        Error::TlsProtocolError
    }
}

impl HttpClient {
    /// A granted IP address includes all virtual hosts of that server. A granted name does not, because the same server
    /// may host the sites of strangers.
    fn authorize_host_header<B>(&self, to: &Destination, request: &Request<B>) -> Result<(), Error> {
        let named = request.headers().get(HOST).and_then(|value| Authority::try_from(value.as_bytes()).ok());
        let malformed = || Error::InternalError(Some("the Host header must be HOST or HOST:PORT".to_owned()));
        let host = canonical_host(named.filter(|named| !named.as_str().contains('@')).ok_or_else(malformed)?.host());
        let scheme = if to.https { "https" } else { "http" };
        let path = request.uri().path();
        if to.host == "localhost"
            || to.host.parse::<IpAddr>().is_ok()
            || self.grants.allows_url(scheme, &host, to.port, path)
        {
            return Ok(());
        }
        let url = format!("{scheme}://{}", join_host_port(&host, to.port));
        let clause = sanitize_line(&format!("was not allowed to send this Host header: add {url:?} to allow.urls"));
        self.denials.add(|| clause.clone());
        Err(Error::InternalError(Some(format!("the plugin {clause}"))))
    }

    fn authorize_destination(&self, uri: &Uri) -> Result<(Destination, OpenRequest), Error> {
        let scheme = uri.scheme_str().ok_or(Error::HttpRequestUriInvalid)?;
        let authority = uri.authority().ok_or(Error::HttpRequestUriInvalid)?;
        let https = uri.scheme() == Some(&Scheme::HTTPS);
        let port = port_of(authority, if https { 443 } else { 80 }).ok_or(Error::HttpRequestUriInvalid)?;
        let host = authority.host();
        let is_doubtful = may_end_password(host, uri.path_and_query().map_or("", |target| target.as_str()));
        if !https && self.grants.requires_tls() {
            let shown = if is_doubtful { DOUBTFUL_URL.to_owned() } else { sanitize_line(host) };
            let clause = format!("was not allowed to connect to {shown} {PLAINTEXT_DENIAL_SUFFIX}: use an https URL");
            self.denials.add(|| clause.clone());
            // Return `InternalError`, because it is the only error code that carries a message. `HttpRequestDenied`
            // would be misleading: plugins report it as a missing grant.
            return Err(Error::InternalError(Some(format!("the plugin {clause}"))));
        }
        if authority.as_str().contains('@') {
            let message = "the URL has a user or password: send them in an Authorization header instead";
            return Err(Error::InternalError(Some(message.to_owned())));
        }
        if !self.grants.allows_url(scheme, host, port, uri.path()) {
            let url = sanitize_line(&format!("{scheme}://{host}:{port}{}", uri.path()));
            let (shown, hint) = if is_doubtful {
                (DOUBTFUL_URL, " (in a password, write / as %2F and ? as %3F)")
            } else if uri.path().to_ascii_uppercase().contains("%2F") {
                (&*url, " (a grant's path must include each %2F)")
            } else {
                (&*url, "")
            };
            self.denials
                .add(|| format!("was not allowed to request {shown} because allow.urls does not grant it{hint}"));
            return Err(Error::HttpRequestDenied);
        }
        let open =
            self.opened.try_open_request(&self.denials).ok_or_else(|| match self.opened.exhaustion_message() {
                None => Error::ConnectionLimitReached,
                message => Error::InternalError(message),
            })?;
        let lookup = self.lookup.clone();
        let tls = self.tls.clone();
        let proxy = self.proxy.clone();
        Ok((Destination { https, host: canonical_host(host), port, lookup, tls, proxy }, open))
    }
}

struct RequestTimeouts {
    connect: Duration,
    first_byte: Duration,
    between_bytes: Duration,
}

impl RequestTimeouts {
    fn new(options: Option<RequestOptions>) -> RequestTimeouts {
        let options = options.unwrap_or_default();
        let bounded = |wait: Option<Duration>| wait.unwrap_or(HTTP_TIMEOUT_MAX).min(HTTP_TIMEOUT_MAX);
        RequestTimeouts {
            connect: bounded(options.connect_timeout),
            first_byte: bounded(options.first_byte_timeout),
            between_bytes: bounded(options.between_bytes_timeout),
        }
    }
}

async fn exchange(
    to: Destination,
    open: OpenRequest,
    mut request: Request<WasiBody>,
    waits: RequestTimeouts,
    grants: Arc<Grants>,
    denials: Arc<Denials>,
) -> SendResult {
    let stream = open_connection(&to, waits.connect, &grants, &denials).await?;
    let stream = TokioIo::new(RepairedStream::for_one_request(stream, HEAD_BYTES_MAX));
    let mut client = hyper::client::conn::http1::Builder::new();
    // Some embedded devices treat header names as case-sensitive.
    client.max_buf_size(HEAD_BYTES_MAX).title_case_headers(true);
    let (mut sender, connection) = client.handshake::<_, WasiBody>(stream).await?;
    let driver = wasmtime_wasi::runtime::spawn(connection);
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
    *request.uri_mut() = path.parse().map_err(|_| Error::HttpRequestUriInvalid)?;
    let request = request.map(|body| LimitedBody::new(body, None, Error::HttpRequestBodySize).boxed_unsync());
    let response = timeout(waits.first_byte, sender.send_request(request)).await;
    let response = response.map_err(|_| Error::ConnectionReadTimeout)?.map_err(|error| {
        match TlsError::find_in_error_chain(&error) {
            // A TLS error can still occur here: with TLS 1.3, a server rejects a client certificate only after the
            // client has finished the handshake.
            Some(cause) => to.report_tls_failure(cause, &denials),
            None if error.is_user() => error.into(),
            None => Error::HttpProtocolError,
        }
    })?;
    let response = response.map(|body| {
        let body = body.map_err(|error| response_body_error(&error));
        let body = LimitedBody::new(body, Some(waits.between_bytes), Error::HttpResponseBodySize);
        LimitedBody { connection: Some((driver, open)), ..body }.boxed_unsync()
    });
    Ok((response, Box::new(std::future::ready(Ok(())))))
}

/// Converts an error in reading a response body to a `wasi:http` error. A malformed chunked body is a protocol error.
/// Any other error counts as an incomplete response.
fn response_body_error(error: &hyper::Error) -> Error {
    match error.source().and_then(|cause| cause.downcast_ref::<io::Error>()).map(io::Error::kind) {
        Some(io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput) => Error::HttpProtocolError,
        _ => Error::HttpResponseIncomplete,
    }
}

/// Connects to the destination, and performs the TLS handshake for an `https` URL.
async fn open_connection(
    to: &Destination,
    wait: Duration,
    grants: &Grants,
    denials: &Denials,
) -> Result<Box<dyn Stream>, Error> {
    let deadline = Instant::now() + wait;
    let connected = timeout_at(deadline, proxy::connect(to, grants, denials)).await;
    let connected = connected.unwrap_or(Err(Error::ConnectionTimeout));
    let stream = connected.inspect_err(|error| proxy::record_missing_proxy_grant(to, error, grants, denials))?;
    if !to.https {
        return Ok(stream);
    }
    let handshake = timeout_at(deadline, tls::connect(&to.tls, grants.tls.as_ref(), stream, &to.host)).await;
    let session = handshake.map_err(|_| Error::ConnectionTimeout)?;
    Ok(Box::new(session.map_err(|cause| to.report_tls_failure(&cause, denials))?))
}

async fn resolve(lookup: &dyn NameResolver, host: &str) -> Result<Vec<IpAddr>, Error> {
    match host.parse::<IpAddr>() {
        Ok(ip) => Ok(vec![ip]),
        Err(_) => lookup.lookup(host).await.map_err(|_| Error::DnsError { rcode: None, info_code: None }),
    }
}

/// Returns the destination's addresses that the plugin may connect to. Fails if there are none.
fn allowed_addresses(
    to: &Destination,
    found: &[IpAddr],
    grants: &Grants,
    denials: &Denials,
) -> Result<Vec<SocketAddr>, Error> {
    let mut allowed = Vec::new();
    for address in found.iter().map(|ip| SocketAddr::new(ip.to_canonical(), to.port)) {
        match denial_reason(&to.host, address, grants) {
            Some(why) => {
                denials.add(|| format!("was not allowed to connect to {}: its address {address} {why}", to.host))
            }
            None => allowed.push(address),
        }
    }
    match (found, &allowed[..]) {
        ([], _) => Err(Error::DestinationNotFound),
        (_, []) => Err(Error::DestinationIpProhibited),
        _ => Ok(allowed),
    }
}

/// Connects to the first of the addresses that is reachable.
async fn connect_to_first(addresses: &[SocketAddr]) -> io::Result<Box<dyn Stream>> {
    Ok(Box::new(TcpStream::connect(addresses).await?))
}

/// Returns the reason to deny a request to `host` at `address`, or `None` if the request is allowed.
///
/// A port in `closed_ports` on this host is always denied. Otherwise a URL with an IP address is allowed. A host name
/// needs a network grant for its address if that is a special-purpose address, such as loopback or cloud metadata, or
/// if [`Grants::restricts_addresses_of`] says so.
fn denial_reason(host: &str, address: SocketAddr, grants: &Grants) -> Option<&'static str> {
    if grants.is_forbidden_local_port(address) {
        return Some(crate::sockets::AGENT_API_DENIAL_SUFFIX);
    }
    if host.parse::<IpAddr>().is_ok() || grants.allows_resolved_address(host, address) {
        return None;
    }
    if grants.restricts_addresses_of(host, address.port()) {
        return Some("is not within allow.network, which lists the addresses for this port: add the host name to it");
    }
    (!may_resolve_to(host, address.ip()))
        .then_some("is a loopback, link-local or other special address that allow.network does not list")
}

/// A body limited to [`BODY_BYTES_MAX`], with an optional idle timeout.
struct LimitedBody<B> {
    body: B,
    left: u64,
    pause: Option<(Duration, Pin<Box<Sleep>>)>,
    too_large: fn(Option<u64>) -> Error,
    /// The connection of a response. It closes when the body ends or is dropped.
    connection: Option<(AbortOnDropJoinHandle<hyper::Result<()>>, OpenRequest)>,
}

impl<B> LimitedBody<B> {
    fn new(body: B, pause: Option<Duration>, too_large: fn(Option<u64>) -> Error) -> LimitedBody<B> {
        let pause = pause.map(|pause| (pause, Box::pin(tokio::time::sleep(pause))));
        LimitedBody { body, left: BODY_BYTES_MAX, pause, too_large, connection: None }
    }
}

impl<B: Body<Data = Bytes, Error = Error> + Unpin> Body for LimitedBody<B> {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
            return match &mut self.pause {
                Some((_, sleep)) => sleep.as_mut().poll(cx).map(|()| Some(Err(Error::ConnectionReadTimeout))),
                None => Poll::Pending,
            };
        };
        if let Some((pause, sleep)) = &mut self.pause {
            sleep.as_mut().reset(Instant::now() + *pause);
        }
        if frame.is_none() {
            self.connection = None;
        }
        let size = match &frame {
            Some(Ok(frame)) => frame.data_ref().map_or(0, |data| data.len() as u64),
            _ => 0,
        };
        match self.left.checked_sub(size) {
            Some(left) => {
                self.left = left;
                Poll::Ready(frame)
            }
            None => Poll::Ready(Some(Err((self.too_large)(Some(BODY_BYTES_MAX))))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> hyper::body::SizeHint {
        self.body.size_hint()
    }
}
