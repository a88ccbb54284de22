//! Size-limited HTTP and HTTPS requests to an identity provider, the Kubernetes API or a receiver of metrics. The
//! caller sets the timeout.

use std::sync::Arc;

use agent_node_rules::health::spec::TlsOptions;
use agent_runtime::dial::connect_to_host;
use agent_runtime::env::{Env, Stream};
use agent_runtime::task::SpawnBoxed;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, LOCATION, USER_AGENT};
use hyper::http::request::Builder;
use hyper::{HeaderMap, Method, Request, Response};
use hyper_util::rt::TokioIo;
use url::{Position, Url};

use crate::{ConnectError, TlsConnector, TrustedRoots, handshake};

/// The size limit of a response, in bytes.
const BODY_BYTES_MAX: usize = 1 << 20;

/// The most redirects that one request follows.
pub const REDIRECTS_MAX: usize = 3;

/// Why a URL is rejected. The message is worded to follow the name of a setting, as in "must be an https:// URL". The
/// message omits the URL, which may contain a password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// The string is not an absolute URL.
    #[error("must be an http:// or https:// URL: {0}")]
    Malformed(url::ParseError),
    /// The string is neither an absolute nor a relative URL.
    #[error("must be a URL: {0}")]
    MalformedReference(url::ParseError),
    /// The URL has a user name or a password.
    #[error("must not contain credentials")]
    Credentials,
    /// HTTPS is required, and the URL has another scheme.
    #[error("must be an https:// URL")]
    NotHttps,
    /// The scheme is neither HTTP nor HTTPS.
    #[error("must be an http:// or https:// URL")]
    UnsupportedScheme,
}

/// The CA certificates of a [`Client`] are missing or malformed.
///
/// The error message starts with "must contain", so the caller should put the name of a setting in front of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must contain CA certificates in PEM format")]
pub struct InvalidCaError;

/// A failed request, with its URL.
#[derive(Debug, thiserror::Error)]
#[error("{url}: {cause}")]
pub struct FetchError {
    /// The URL without its query string, which may contain a secret.
    pub url: String,
    /// Why the request failed.
    pub cause: RequestError,
}

impl FetchError {
    fn new(url: &Url, cause: impl Into<RequestError>) -> FetchError {
        FetchError { url: url[..Position::AfterPath].to_owned(), cause: cause.into() }
    }
}

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The URL or the token cannot be sent in an HTTP request.
    #[error(transparent)]
    InvalidRequest(#[from] hyper::http::Error),
    /// The server is unreachable, or the TLS handshake failed.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// No valid response header arrived.
    #[error(transparent)]
    Http(#[from] hyper::Error),
    /// The response body is incomplete or too large.
    #[error("could not read a response of up to {BODY_BYTES_MAX} bytes: {0}")]
    Body(Box<dyn std::error::Error + Send + Sync>),
    /// The status is neither 200 nor a redirect.
    #[error("unexpected response code {0}")]
    Status(u16),
    /// The target of a redirect is not acceptable.
    #[error("the redirect target {0}")]
    InvalidRedirect(UrlError),
    /// The redirect limit was exceeded.
    #[error("more than {REDIRECTS_MAX} redirects")]
    TooManyRedirects,
}

/// Parses the URL of an identity provider.
///
/// # Errors
/// The URL is not acceptable.
pub fn parse_url(text: &str, requires_https: bool) -> Result<Url, UrlError> {
    let url = Url::parse(text).map_err(UrlError::Malformed)?;
    match url.scheme() {
        _ if !url.username().is_empty() || url.password().is_some() => Err(UrlError::Credentials),
        "https" => Ok(url),
        _ if requires_https => Err(UrlError::NotHttps),
        "http" => Ok(url),
        _ => Err(UrlError::UnsupportedScheme),
    }
}

/// Resolves `reference` relative to `base`. If `base` is an HTTPS URL, the result must also be an HTTPS URL.
///
/// # Errors
/// Fails for the same reasons as [`parse_url`].
pub fn resolve_reference(base: &Url, reference: &str) -> Result<Url, UrlError> {
    let url = base.join(reference).map_err(UrlError::MalformedReference)?;
    parse_url(url.as_str(), base.scheme() == "https")
}

/// Returns `base` with `path` appended to its path.
#[must_use]
pub fn append_path(base: &Url, path: &str) -> Url {
    let mut url = base.clone();
    url.set_path(&format!("{}{path}", base.path().trim_end_matches('/')));
    url
}

/// An HTTP/1.1 client that opens a connection for each request.
pub struct Client {
    tls: TlsConnector,
    options: TlsOptions,
}

impl Client {
    /// Creates a client that trusts only the CAs in `ca_pem`, or the system's CAs if `ca_pem` is empty.
    ///
    /// # Errors
    /// `ca_pem` is invalid.
    pub fn new(ca_pem: &str) -> Result<Client, InvalidCaError> {
        if ca_pem.is_empty() {
            return Ok(Client::with_tls(TlsConnector::default(), TlsOptions::default()));
        }
        let mut roots = TrustedRoots::none();
        if !ca_pem.contains("-----BEGIN CERTIFICATE-----") || roots.add_pem(ca_pem).is_err() {
            return Err(InvalidCaError);
        }
        Ok(Client::with_tls(TlsConnector::trusting(roots), TlsOptions::default()))
    }

    /// Creates a client with these TLS settings.
    #[must_use]
    pub fn with_tls(tls: TlsConnector, options: TlsOptions) -> Client {
        Client { tls, options }
    }

    /// Fetches a public document, and follows redirects.
    ///
    /// # Errors
    /// The request fails, or its status is not 200.
    pub async fn get(&self, env: &Env, url: &Url) -> Result<Bytes, FetchError> {
        let mut url = url.clone();
        for _ in 0..=REDIRECTS_MAX {
            let response = self.send(env, &url, None, None).await?;
            let location = response.headers().get(LOCATION).and_then(|location| location.to_str().ok());
            url = match (response.status().as_u16(), location) {
                (200, _) => return Ok(response.body().clone()),
                (301..=303 | 307 | 308, Some(location)) => resolve_reference(&url, location)
                    .map_err(|error| FetchError::new(&url, RequestError::InvalidRedirect(error)))?,
                (status, _) => return Err(FetchError::new(&url, RequestError::Status(status))),
            };
        }
        Err(FetchError::new(&url, RequestError::TooManyRedirects))
    }

    /// Sends a GET request, or a POST request with a JSON `body`. Redirects are not followed.
    ///
    /// # Errors
    /// No complete response arrives.
    pub async fn send(
        &self,
        env: &Env,
        url: &Url,
        bearer_token: Option<&str>,
        body: Option<String>,
    ) -> Result<Response<Bytes>, FetchError> {
        let mut request = request_builder_for_url(url).header(ACCEPT, "application/json, */*");
        if let Some(token) = bearer_token {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        if body.is_some() {
            request = request.method(Method::POST).header(CONTENT_TYPE, "application/json");
        }
        self.send_request(env, url, request, body.unwrap_or_default().into()).await
    }

    /// Sends a POST request with these headers. Redirects are not followed.
    ///
    /// # Errors
    /// No complete response arrives.
    pub async fn post(
        &self,
        env: &Env,
        url: &Url,
        headers: HeaderMap,
        body: Bytes,
    ) -> Result<Response<Bytes>, FetchError> {
        let request = request_builder_for_url(url).method(Method::POST);
        let request = headers.iter().fold(request, |request, (name, value)| request.header(name, value));
        self.send_request(env, url, request, body).await
    }

    async fn send_request(
        &self,
        env: &Env,
        url: &Url,
        request: Builder,
        body: Bytes,
    ) -> Result<Response<Bytes>, FetchError> {
        let request = request.body(Full::new(body)).map_err(|error| FetchError::new(url, error))?;
        let stream = self.connect(env, url).await.map_err(|error| FetchError::new(url, error))?;
        exchange(stream, request).await.map_err(|error| FetchError::new(url, error))
    }

    async fn connect(&self, env: &Env, url: &Url) -> Result<Box<dyn Stream>, ConnectError> {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let port = url.port_or_known_default().unwrap_or_default();
        let stream = connect_to_host(env, host, port).await.map_err(ConnectError::Unreachable)?;
        if url.scheme() != "https" {
            return Ok(stream);
        }
        Ok(Box::new(handshake(Arc::new(self.tls.config(&self.options).await?), stream, host, &self.options).await?))
    }
}

fn request_builder_for_url(url: &Url) -> Builder {
    Request::builder()
        .uri(&url[Position::BeforePath..Position::AfterQuery])
        .header(HOST, &url[Position::BeforeHost..Position::AfterPort])
        .header(USER_AGENT, concat!("lictor/", env!("CARGO_PKG_VERSION")))
}

async fn exchange(stream: Box<dyn Stream>, request: Request<Full<Bytes>>) -> Result<Response<Bytes>, RequestError> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    // Dropping the `JoinSet` closes the connection, even after a timeout.
    let mut driver = tokio::task::JoinSet::new();
    driver.spawn_boxed(connection);
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = Limited::new(body, BODY_BYTES_MAX).collect().await.map_err(RequestError::Body)?;
    Ok(Response::from_parts(head, body.to_bytes()))
}
