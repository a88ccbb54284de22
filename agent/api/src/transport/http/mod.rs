//! The transport over TCP, TLS or a Unix socket. Each request uses a new HTTP/1.1 connection.
//!
//! Error messages match those of Consul's Go client, because commands print them.

pub(crate) mod address;
pub(crate) mod config;
pub(crate) mod events;

mod idle;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_compat::go;
use agent_compat::host_port::split_host_port;
use agent_runtime::env::{BoxFuture, Stream};
use agent_runtime::task::{spawn, spawn_blocking};
use agent_tls::proxy::ProxySettings;
use agent_tls::{HandshakeError, HostPort, handshake};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Body, Frame, Incoming};
use hyper::header::{
    AUTHORIZATION, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HOST, HeaderMap, HeaderValue, UPGRADE, USER_AGENT,
};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;

use self::idle::{Connection, IdleConnections};
use crate::{Call, Config, Error, Events, RawResponse, Target, Transport};

/// The maximum size of a response that is read into memory, in bytes. The limit must allow for a whole KV tree.
const RESPONSE_BYTES_MAX: usize = 512 << 20;

/// The timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a blocking query may exceed its wait time before the connection is considered dead. The period allows for a
/// leader election, and for up to 37.5 seconds of jitter that the agent adds to the wait time.
const BLOCKING_QUERY_GRACE_PERIOD: Duration = Duration::from_secs(90);

type RequestBody = UnsyncBoxBody<Bytes, io::Error>;

/// Sends requests over HTTP, HTTPS or a Unix socket. Also streams bodies that are too large for [`Transport::send`].
#[derive(Clone, Debug)]
pub struct HttpTransport {
    config: Config,
    tls: Option<Arc<ClientConfig>>,
    headers: HeaderMap,
    proxy: ProxySettings,
    /// Set if reads reuse connections.
    idle: Option<IdleConnections>,
}

impl Transport for HttpTransport {
    fn send(&self, call: Call) -> BoxFuture<'_, Result<RawResponse, Error>> {
        // Only a read can safely be repeated if a reused connection turns out to be closed.
        match self.idle.as_ref().filter(|_| call.method == "GET" && call.wait.is_none() && call.body.is_empty()) {
            Some(idle) => Box::pin(self.read_reusing(idle, call)),
            None => Box::pin(async { self.send_with_buffered_body(call).await?.read_whole_body().await }),
        }
    }
}

impl HttpTransport {
    /// Creates the transport and loads the certificates. Opens no connection yet.
    ///
    /// # Errors
    /// [`Error::Config`] for an unusable certificate or key file, even without HTTPS.
    pub async fn new(config: Config) -> Result<Self, Error> {
        Self::with_ca_pem(config, "").await
    }

    /// Creates the transport as [`HttpTransport::new`] does. If `ca_pem` is not empty, the transport trusts the CA
    /// certificates in it. `ca_pem` takes precedence over `ca_path`, but not over `ca_file`.
    ///
    /// # Errors
    /// Fails in the same cases as [`HttpTransport::new`], and also if `ca_pem` contains no valid certificate.
    pub async fn with_ca_pem(config: Config, ca_pem: &str) -> Result<Self, Error> {
        let files = config.tls.clone();
        let ca_pem = ca_pem.to_owned();
        let connector = spawn_blocking(move || files.connector(&ca_pem)).await;
        let connector = connector.unwrap_or_else(|error| Err(error.to_string())).map_err(Error::Config)?;
        let tls = match config.address.https {
            true => Some(Arc::new(
                connector.config(&config.tls.options()).await.map_err(|error| Error::Config(error.to_string()))?,
            )),
            false => None,
        };
        Ok(HttpTransport { config, tls, headers: HeaderMap::new(), proxy: ProxySettings::default(), idle: None })
    }

    /// Sends HTTPS requests through the proxy in `HTTPS_PROXY`, unless `NO_PROXY` lists the host. As in Go, `localhost`
    /// and loopback addresses are always reached directly.
    #[must_use]
    pub fn with_proxy_from_env(self) -> Self {
        HttpTransport { proxy: ProxySettings::from_env(), ..self }
    }

    /// Lets reads that follow each other within a second use the same connections. Otherwise each request opens one.
    #[must_use]
    pub fn with_connection_reuse(self) -> Self {
        HttpTransport { idle: Some(IdleConnections::default()), ..self }
    }

    /// Sets a header in every request. `name` must be lowercase. The value never appears in error messages.
    ///
    /// # Errors
    /// [`Error::Config`] if a header cannot contain the value.
    pub fn with_header(mut self, name: &'static str, value: &str) -> Result<Self, Error> {
        let invalid = |_| Error::Config(format!("the value of the {name} header contains an invalid character"));
        let mut value = HeaderValue::from_str(value).map_err(invalid)?;
        value.set_sensitive(true);
        self.headers.insert(name, value);
        Ok(self)
    }

    /// Sends a request whose response is read in chunks, such as a snapshot or the log.
    ///
    /// # Errors
    /// The request failed, or the status is not 200.
    pub async fn stream(&self, call: Call) -> Result<ResponseStream, Error> {
        self.send_with_buffered_body(call).await?.require_status_200().await
    }

    /// Subscribes to a read as server-sent events. Returns `None` if the agent does not support server-sent events, as
    /// is the case with Consul.
    ///
    /// # Errors
    /// Fails in the same cases as [`HttpTransport::stream`], except that status 404 returns `None`.
    pub async fn events(&self, call: Call) -> Result<Option<Events>, Error> {
        let response = self.send_with_buffered_body(call.with("stream", "")).await?;
        match response.head.headers.get(CONTENT_TYPE) {
            Some(kind) if kind.as_bytes().starts_with(b"text/event-stream") => Ok(Some(Events::new(response.body))),
            _ if response.head.status == 404 => Ok(None),
            _ => response.require_status_200().await.map(|_| None),
        }
    }

    /// Sends a request with a streamed body. `length` is its size in bytes, if known.
    ///
    /// # Errors
    /// Fails in the same cases as [`Transport::send`].
    pub async fn upload(
        &self,
        call: Call,
        chunks: impl futures_util::Stream<Item = io::Result<Bytes>> + Send + 'static,
        length: Option<u64>,
    ) -> Result<RawResponse, Error> {
        let body = StreamBody::new(futures_util::TryStreamExt::map_ok(chunks, Frame::data)).boxed_unsync();
        self.send_with_body(call, body, length).await?.read_whole_body().await
    }

    /// Upgrades a new connection to `protocol`, and returns the connection. The upgrade request has no body.
    ///
    /// # Errors
    /// The request failed, or the status is not 101.
    pub async fn upgrade(&self, call: Call, protocol: &'static str) -> Result<Box<dyn Stream>, Error> {
        let mut transport = self.clone();
        transport.headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        transport.headers.insert(UPGRADE, HeaderValue::from_static(protocol));
        let mut response = transport.send_with_buffered_body(call).await?;
        let status = response.head.status;
        let url = response.url.clone();
        match response.upgrade.take().filter(|_| status == 101) {
            Some(upgrade) => {
                Ok(Box::new(TokioIo::new(upgrade.await.map_err(|error| response_read_error(&url, &error))?)))
            }
            None => Err(Error::from_status(status, &response.read_whole_body().await?.body)),
        }
    }

    async fn send_with_buffered_body(&self, mut call: Call) -> Result<ResponseStream, Error> {
        let body = Full::new(Bytes::from(std::mem::take(&mut call.body))).map_err(io::Error::other).boxed_unsync();
        self.send_with_body(call, body, None).await
    }

    /// Adds the configured datacenter and consistency mode, unless the call already sets them.
    pub(crate) fn with_defaults(&self, mut call: Call) -> Call {
        if !self.config.datacenter.is_empty() && !call.has_query_parameter("dc") {
            call = call.with("dc", &self.config.datacenter);
        }
        if self.config.stale && !call.has_query_parameter("stale") && !call.has_query_parameter("consistent") {
            call = call.with("stale", "");
        }
        call
    }

    async fn send_with_body(
        &self,
        call: Call,
        body: RequestBody,
        length: Option<u64>,
    ) -> Result<ResponseStream, Error> {
        Ok(self.exchange(None, call, body, length).await?.0)
    }

    async fn read_reusing(&self, idle: &IdleConnections, call: Call) -> Result<RawResponse, Error> {
        let reused = match idle.take().await {
            Some(connection) => self.exchange(Some(connection), call.clone(), RequestBody::default(), None).await.ok(),
            None => None,
        };
        let (response, connection) = match reused {
            Some(exchanged) => exchanged,
            None => Box::pin(self.exchange(None, call, RequestBody::default(), None)).await?,
        };
        response.read_whole_body().await.inspect(|_| idle.put(connection))
    }

    /// Sends a request over `connection`, or else over a new one, and waits for the response's headers.
    async fn exchange(
        &self,
        connection: Option<Connection>,
        call: Call,
        body: RequestBody,
        length: Option<u64>,
    ) -> Result<(ResponseStream, Connection), Error> {
        let call = self.with_defaults(call);
        let url = format!("{}{}", self.config.address.url_root(), call.target());
        let context = format!("{} \"{url}\"", title_case(call.method));
        let request = self.request_builder(&call, length).body(body);
        let request = request.map_err(|error| Error::Config(format!("{context}: {error}")))?;
        let mut connection = match connection {
            Some(connection) => connection,
            None => self.open_connection(&context).await?,
        };
        let response = send_and_await_headers(&mut connection, request, call.wait).await;
        let (mut head, body) = response.map_err(|error| Error::Transport(format!("{context}: {error}")))?.into_parts();
        let upgrade = head.extensions.remove::<OnUpgrade>();
        let head = RawResponse { status: head.status.as_u16(), headers: head.headers, body: Bytes::new() };
        Ok((ResponseStream { url, head, body, upgrade }, connection))
    }

    async fn open_connection(&self, context: &str) -> Result<Connection, Error> {
        let stream = timeout(CONNECT_TIMEOUT, self.connect(context)).await;
        let stream = stream.map_err(|_| Error::Connect(format!("{context}: dial tcp: i/o timeout")))??;
        let connected = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
        let (connection, task) = connected.map_err(|error| Error::Transport(format!("{context}: {error}")))?;
        // The task ends once the connection and its response are dropped. Its errors are reported through the response.
        spawn(task.with_upgrades());
        Ok(connection)
    }

    fn request_builder(&self, call: &Call, length: Option<u64>) -> hyper::http::request::Builder {
        let mut head = hyper::Request::builder()
            .method(call.method)
            .uri(format!("{}{}", self.config.address.path_prefix(), call.target()))
            .header(HOST, self.config.address.host_header())
            .header(USER_AGENT, concat!("lictor/", env!("CARGO_PKG_VERSION")));
        if !self.config.token.is_empty() {
            head = head.header("X-Consul-Token", &self.config.token);
        }
        if let Some(auth) = &self.config.basic_auth {
            head = head.header(AUTHORIZATION, format!("Basic {}", STANDARD.encode(auth)));
        }
        if let Some(length) = length {
            head = head.header(CONTENT_LENGTH, length);
        }
        if let Some(headers) = head.headers_mut() {
            headers.extend(self.headers.clone());
        }
        head
    }

    async fn connect(&self, context: &str) -> Result<Box<dyn Stream>, Error> {
        let failed = |cause: String| Error::Connect(format!("{context}: dial {cause}"));
        if let Target::Unix(path) = &self.config.address.target {
            return match UnixStream::connect(path).await {
                Ok(stream) => Ok(Box::new(stream)),
                Err(error) => Err(failed(format!("unix {path}: connect: {}", go::format_io_error(&error)))),
            };
        }
        let address = self.config.address.dial_target();
        let Some(tls) = &self.tls else { return dial_tcp(&address).await.map_err(failed) };
        let stream = match self.open_tunnel(&address).await {
            Ok(Some(stream)) => stream,
            Ok(None) => dial_tcp(&address).await.map_err(failed)?,
            Err(cause) => return Err(Error::Connect(format!("{context}: proxyconnect tcp: {cause}"))),
        };
        let host = host_of(&address);
        match handshake(Arc::clone(tls), stream, host, &self.config.tls.options()).await {
            Ok(session) => Ok(Box::new(session)),
            Err(HandshakeError::NotTls) => {
                Err(Error::Transport(format!("{context}: http: server gave HTTP response to HTTPS client")))
            }
            Err(error) => Err(Error::Transport(format!("{context}: {error}"))),
        }
    }

    /// Opens a tunnel to `address` through the proxy. Returns `None` if the connection must be direct.
    async fn open_tunnel(&self, address: &str) -> Result<Option<Box<dyn Stream>>, String> {
        let Some(target) = HostPort::parse(address, 443).filter(|target| !is_loopback(target)) else { return Ok(None) };
        let Some(proxy) = self.proxy.proxy_for(&target).map_err(|error| error.to_string())? else { return Ok(None) };
        let mut stream = dial_tcp(&proxy.address.to_string()).await.map_err(|cause| format!("dial {cause}"))?;
        proxy.request_tunnel(&mut stream, &target).await.map_err(|error| error.to_string())?;
        Ok(Some(stream))
    }
}

fn is_loopback(target: &HostPort) -> bool {
    target.ip().map_or_else(|| target.host.to_str() == "localhost", |ip| ip.to_canonical().is_loopback())
}

fn host_of(address: &str) -> &str {
    split_host_port(address).map_or(address, |(host, _)| host)
}

/// Connects to `HOST:PORT`. On failure, returns the same message as Go, without Go's leading word "dial".
async fn dial_tcp(address: &str) -> Result<Box<dyn Stream>, String> {
    let addresses = agent_runtime::resolver::resolve_address(address).await;
    let addresses = addresses.map_err(|_| format!("tcp: lookup {}: no such host", host_of(address)))?;
    let stream = TcpStream::connect(&addresses[..]).await;
    let stream = stream.map_err(|error| format!("tcp {address}: connect: {}", go::format_io_error(&error)))?;
    // Send small writes immediately, because an upgraded connection may carry keystrokes. Ignore a failure to set
    // `TCP_NODELAY`, because the only consequence is that keystrokes are delayed.
    let _ = stream.set_nodelay(true);
    Ok(Box::new(stream))
}

/// Sends a request and waits for the response headers. `wait` is the wait time of a blocking query.
async fn send_and_await_headers(
    connection: &mut Connection,
    request: hyper::Request<RequestBody>,
    wait: Option<Duration>,
) -> io::Result<hyper::Response<Incoming>> {
    let response = connection.send_request(request);
    let Some(wait) = wait else { return response.await.map_err(io::Error::other) };
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for the agent's response");
    timeout(wait.saturating_add(BLOCKING_QUERY_GRACE_PERIOD), response)
        .await
        .map_err(timed_out)?
        .map_err(io::Error::other)
}

fn title_case(method: &str) -> String {
    let (first, rest) = method.split_at_checked(1).unwrap_or_default();
    format!("{first}{}", rest.to_lowercase())
}

/// A response whose body has not been read yet.
#[derive(Debug)]
pub struct ResponseStream {
    url: String,
    head: RawResponse,
    body: Incoming,
    upgrade: Option<OnUpgrade>,
}

impl ResponseStream {
    /// Returns the index for the next blocking query. See [`RawResponse::index`].
    pub fn index(&self) -> u64 {
        self.head.index()
    }

    /// The number of unread bytes, if known.
    pub fn remaining(&self) -> Option<u64> {
        self.body.size_hint().exact()
    }

    /// The next chunk of the body; `None` at its end.
    ///
    /// # Errors
    /// [`Error::Transport`] if the connection fails.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, Error> {
        while let Some(frame) = self.body.frame().await {
            if let Ok(data) = frame.map_err(|error| response_read_error(&self.url, &error))?.into_data() {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }

    async fn read_whole_body(self) -> Result<RawResponse, Error> {
        let body = Limited::new(self.body, RESPONSE_BYTES_MAX).collect().await;
        Ok(RawResponse { body: body.map_err(|error| response_read_error(&self.url, &error))?.to_bytes(), ..self.head })
    }

    async fn require_status_200(self) -> Result<Self, Error> {
        match self.head.status {
            200 => Ok(self),
            status => Err(Error::from_status(status, &self.read_whole_body().await?.body)),
        }
    }
}

fn response_read_error(url: &str, cause: &dyn std::fmt::Display) -> Error {
    Error::Transport(format!("could not read the response from {url}: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_blocking_query_to_a_frozen_agent_times_out() {
        let (stream, _agent) = tokio::io::duplex(1024);
        let started = tokio::time::Instant::now();
        let wait = Duration::from_secs(15);
        let (mut connection, task) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
        spawn(task);
        let error = send_and_await_headers(&mut connection, hyper::Request::default(), Some(wait)).await.unwrap_err();
        assert_eq!((error.kind(), started.elapsed()), (io::ErrorKind::TimedOut, wait + BLOCKING_QUERY_GRACE_PERIOD));
    }

    #[tokio::test]
    async fn reads_share_a_connection_and_survive_its_end() {
        use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = crate::Address::parse(&listener.local_addr().unwrap().to_string(), false).unwrap();
        // Each connection gets two responses with its number, and is closed at its third request.
        spawn(async move {
            for number in 0..2 {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                for request in 0..3 {
                    while stream.read_line(&mut String::new()).await.unwrap() > 2 {}
                    if request < 2 {
                        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n{number}");
                        stream.write_all(response.as_bytes()).await.unwrap();
                    }
                }
            }
        });
        let transport =
            HttpTransport::new(Config { address, ..Config::default() }).await.unwrap().with_connection_reuse();
        for expected in ["0", "0", "1"] {
            assert_eq!(transport.send(Call::get("/")).await.unwrap().body, expected);
        }
    }
}
