//! HTTP requests to registries, their token services and their blob storage, with redirects and size limits.

use std::sync::Arc;
use std::time::Duration;

use agent_runtime::env::Stream;
use agent_runtime::task::spawn;
use agent_tls::{TlsConnector, TrustedRoots, handshake};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, HOST, HeaderMap, HeaderName, HeaderValue, LOCATION, USER_AGENT};
use hyper::{Method, StatusCode};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tokio::time::timeout;
use url::{Position, Url};

const REDIRECTS_MAX: usize = 5;

/// The time limit for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// The time limit for one request, which may transfer a whole plugin.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(900);

/// The size limit of a response that is not a blob, in bytes.
pub(super) const METADATA_BYTES_MAX: u64 = 1 << 20;

pub(super) struct Request {
    pub(super) method: Method,
    pub(super) url: Url,
    pub(super) header: Option<(HeaderName, &'static str)>,
    pub(super) body: Bytes,
    pub(super) response_bytes_max: u64,
}

impl Request {
    pub(super) fn new(method: Method, url: Url) -> Request {
        Request { method, url, header: None, body: Bytes::new(), response_bytes_max: METADATA_BYTES_MAX }
    }
}

pub(super) struct Response {
    /// The URL that responded, after redirects.
    pub(super) url: Url,
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

impl Response {
    /// The absolute URL of the `Location` header.
    pub(super) fn location(&self) -> Result<Url, String> {
        let location = self.headers.get(LOCATION).and_then(|value| self.url.join(value.to_str().ok()?).ok());
        location.ok_or_else(|| format!("the response from {} has no valid Location header", origin(&self.url)))
    }
}

/// Returns the scheme, host and port of a URL. Error messages omit the rest of the URL, which may contain a signed
/// token.
pub(super) fn origin(url: &Url) -> String {
    url.origin().ascii_serialization()
}

pub(super) struct RegistryHttpClient {
    tls: Arc<ClientConfig>,
    allows_plain_http: bool,
}

impl RegistryHttpClient {
    /// Creates a client that trusts the CAs in `ca_file`, or the system's CAs if `ca_file` is empty.
    pub(super) async fn new(ca_file: &str, allows_plain_http: bool) -> Result<RegistryHttpClient, String> {
        let connector = TrustedRoots::read(ca_file, "")
            .map_err(|error| error.to_string())?
            .map_or_else(TlsConnector::default, TlsConnector::trusting);
        Ok(RegistryHttpClient {
            tls: connector.client_config().await.map_err(|error| error.to_string())?,
            allows_plain_http,
        })
    }

    /// Sends a request and follows redirects. `authorization` is dropped at the first redirect to another origin.
    pub(super) async fn send(
        &self,
        request: &Request,
        mut authorization: Option<&HeaderValue>,
    ) -> Result<Response, String> {
        let mut url = request.url.clone();
        for _ in 0..=REDIRECTS_MAX {
            let response = timeout(REQUEST_TIMEOUT, self.exchange(request, &url, authorization)).await;
            let response = response.unwrap_or_else(|_| Err("the request timed out".to_owned()));
            let response = response.map_err(|error| format!("{}: {error}", origin(&url)))?;
            let is_read = matches!(request.method, Method::GET | Method::HEAD);
            match response.status.as_u16() {
                307 | 308 => {}
                301..=303 if is_read => {}
                _ => return Ok(response),
            }
            let next = response.location()?;
            authorization = authorization.filter(|_| next.origin() == url.origin());
            url = next;
        }
        Err(format!("{} redirected the request more than {REDIRECTS_MAX} times", origin(&request.url)))
    }

    async fn connect(&self, url: &Url) -> Result<Box<dyn Stream>, String> {
        let is_https = match url.scheme() {
            "https" => true,
            "http" if self.allows_plain_http => false,
            _ => {
                return Err("the registry sent a URL that is not HTTPS: use -plain-http to allow HTTP".to_owned());
            }
        };
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let stream = TcpStream::connect((host, url.port_or_known_default().unwrap_or(443))).await;
        let stream = stream.map_err(|error| format!("could not connect: {error}"))?;
        if !is_https {
            return Ok(Box::new(stream));
        }
        let session = handshake(Arc::clone(&self.tls), stream, host, &Default::default()).await.map_err(|error| {
            format!("{error}. Use -ca-file for a private CA, or -plain-http for a registry without HTTPS")
        })?;
        Ok(Box::new(session))
    }

    async fn exchange(
        &self,
        request: &Request,
        url: &Url,
        authorization: Option<&HeaderValue>,
    ) -> Result<Response, String> {
        let stream = timeout(CONNECT_TIMEOUT, self.connect(url)).await.map_err(|_| "timed out connecting")??;
        let failed = |error: hyper::Error| format!("the request failed: {error}");
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(failed)?;
        // The task ends when the response is complete and `sender` is dropped.
        spawn(connection);
        let mut head = hyper::Request::builder()
            .method(request.method.clone())
            .uri(&url[Position::BeforePath..Position::AfterQuery])
            .header(HOST, &url[Position::BeforeHost..Position::AfterPort])
            .header(USER_AGENT, concat!("lictor/", env!("CARGO_PKG_VERSION")));
        if matches!(request.method, Method::POST | Method::PUT) {
            head = head.header(CONTENT_LENGTH, request.body.len());
        }
        if let Some((name, value)) = &request.header {
            head = head.header(name, *value);
        }
        if let Some(authorization) = authorization {
            head = head.header(AUTHORIZATION, authorization);
        }
        let message = head.body(Full::new(request.body.clone())).map_err(|error| format!("invalid URL: {error}"))?;
        let (head, mut incoming) = sender.send_request(message).await.map_err(failed)?.into_parts();
        let limit = if head.status.is_success() { request.response_bytes_max } else { METADATA_BYTES_MAX };
        let mut body = Vec::new();
        while let Some(frame) = incoming.frame().await {
            body.extend_from_slice(&frame.map_err(failed)?.into_data().unwrap_or_default());
            if body.len() as u64 > limit {
                return Err(format!("the response is larger than the expected {limit} bytes"));
            }
        }
        Ok(Response { url: url.clone(), status: head.status, headers: head.headers, body: body.into() })
    }
}
