//! Forwards values to a Prometheus remote write receiver, one request at a time.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use agent_fleet_rules::values::remote_write::{AttemptOutcome, WriteRequest};
use agent_node_rules::secret::{Redactor, Secret, url_origin};
use agent_runtime::env::Env;
use agent_runtime::task::spawn_blocking;
use agent_tls::fetch::{Client, InvalidCaError, REDIRECTS_MAX, RequestError, UrlError, parse_url};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_ENCODING, CONTENT_TYPE, HeaderName, HeaderValue, LOCATION, RETRY_AFTER};
use hyper::{HeaderMap, StatusCode};
use tokio::time::{sleep, timeout};

use super::ReceivedValues;

/// How long to wait after new values arrive, so that the values of several sites can be combined into one request.
const BATCH_DELAY: Duration = Duration::from_secs(1);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The minimum time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

const SETTING_FILE_BYTES_MAX: u64 = 1 << 20;
const LOGGED_RESPONSE_CHARS_MAX: usize = 200;

/// The `remote_write` block of the configuration. The files are read for each request, so they can be rotated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemoteWriteSettings {
    /// The receiver's URL, whose path or query may be secret.
    pub url: Secret,
    /// The user name for basic authentication; empty for a bearer token.
    pub username: String,
    /// The file with the password or the bearer token.
    pub credential_file: Option<PathBuf>,
    /// The file with the CAs to trust instead of the system's.
    pub ca_file: Option<PathBuf>,
    /// Further request headers, such as Mimir's tenant. Their values are marked as sensitive.
    pub headers: HeaderMap,
}

/// Why a request got no response. The error messages contain neither the URL nor a credential.
#[derive(Debug, thiserror::Error)]
enum AttemptError {
    #[error("could not read {}: {cause}", .path.display())]
    File { path: PathBuf, cause: io::Error },
    #[error("remote_write.credential_file must contain one line of text")]
    Credential,
    #[error("remote_write.ca_file {0}")]
    Ca(#[from] InvalidCaError),
    #[error("remote_write.url {0}")]
    Url(#[from] UrlError),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Compression(#[from] snap::Error),
    #[error("the receiver did not respond within {REQUEST_TIMEOUT:?}")]
    Timeout,
}

/// The receiver's response.
struct ReceiverResponse {
    status: StatusCode,
    retry_after: Option<Duration>,
    /// The start of the receiver's explanation, with credentials removed.
    explanation: String,
}

/// Reads a text file, or returns an empty string if there is no path.
async fn read_setting_file(path: Option<&Path>) -> Result<String, AttemptError> {
    let Some(path) = path else { return Ok(String::new()) };
    let owned = path.to_owned();
    let read = move || {
        let mut bytes = Vec::new();
        std::fs::File::open(owned)?.take(SETTING_FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(agent_compat::text::decode(&bytes).map_err(io::Error::other)?.into_owned())
    };
    let text = spawn_blocking(read).await.map_err(io::Error::other).flatten();
    text.map_err(|cause| AttemptError::File { path: path.to_owned(), cause })
}

impl RemoteWriteSettings {
    /// Whether the protocol or another setting determines the header `name`.
    pub fn is_reserved_header(&self, name: &HeaderName) -> bool {
        let has_credential = self.credential_file.is_some() || !self.username.is_empty();
        protocol_headers().contains_key(name)
            || ["host", "connection", "content-length", "transfer-encoding", "user-agent"].contains(&name.as_str())
            || has_credential && name == AUTHORIZATION
    }

    /// Returns the `Authorization` header, if any, and adds its secrets to `redactor`.
    async fn authorization_header(&self, redactor: &mut Redactor) -> Result<Option<HeaderValue>, AttemptError> {
        let text = read_setting_file(self.credential_file.as_deref()).await?;
        let credential = text.trim_end_matches(['\r', '\n']);
        let (scheme, encoded) = match (self.username.as_str(), &self.credential_file) {
            ("", None) => return Ok(None),
            (_, Some(_)) if credential.is_empty() => return Err(AttemptError::Credential),
            ("", Some(_)) => ("Bearer", credential.to_owned()),
            (username, _) => ("Basic", STANDARD.encode(format!("{username}:{credential}"))),
        };
        [credential, &encoded].into_iter().for_each(|secret| redactor.add_configured_secret(&Secret(secret.into())));
        let header = HeaderValue::from_str(&format!("{scheme} {encoded}"));
        header.map(Some).map_err(|_| AttemptError::Credential)
    }

    async fn post(&self, env: &Env, request: &WriteRequest) -> Result<ReceiverResponse, AttemptError> {
        let ca_pem = read_setting_file(self.ca_file.as_deref()).await?;
        if self.ca_file.is_some() && ca_pem.is_empty() {
            return Err(InvalidCaError.into());
        }
        let client = Client::new(&ca_pem)?;
        let mut url = parse_url(&self.url.0, false)?;
        let mut headers = protocol_headers();
        let mut redactor = Redactor::default();
        redactor.add_url_with_secret_path(&self.url.0);
        self.headers.iter().for_each(|(name, value)| {
            redactor.add_named_value(name.as_str(), &String::from_utf8_lossy(value.as_bytes()))
        });
        headers.extend(self.headers.clone());
        headers.extend(self.authorization_header(&mut redactor).await?.map(|value| (AUTHORIZATION, value)));
        let body = Bytes::from(snap::raw::Encoder::new().compress_vec(&request.body)?);
        for _ in 0..=REDIRECTS_MAX {
            let response = client.post(env, &url, headers.clone(), body.clone()).await.map_err(|error| error.cause)?;
            let status = response.status();
            let header = |name| response.headers().get(name)?.to_str().ok();
            let text = match header(LOCATION)
                .filter(|_| status.is_redirection())
                .and_then(|target| url.join(target).ok())
            {
                // Other redirects ask for a GET, and may lead to a login page whose status would look like a success.
                Some(target) if matches!(status.as_u16(), 307 | 308) => {
                    if target.host_str() != url.host_str() {
                        headers = protocol_headers();
                    }
                    url = parse_url(target.as_str(), url.scheme() == "https").map_err(RequestError::InvalidRedirect)?;
                    continue;
                }
                Some(target) => format!("check remote_write.url, which redirects to {}", url_origin(target.as_str())),
                None => redactor.apply(String::from_utf8_lossy(response.body()).into_owned()),
            };
            let retry_after = header(RETRY_AFTER).and_then(|text| text.parse().ok()).map(Duration::from_secs);
            let explanation = text.trim().chars().take(LOGGED_RESPONSE_CHARS_MAX).collect();
            return Ok(ReceiverResponse { status, retry_after, explanation });
        }
        Err(RequestError::TooManyRedirects.into())
    }
}

fn protocol_headers() -> HeaderMap {
    HeaderMap::from_iter([
        (CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf")),
        (CONTENT_ENCODING, HeaderValue::from_static("snappy")),
        (HeaderName::from_static("x-prometheus-remote-write-version"), HeaderValue::from_static("0.1.0")),
    ])
}

impl ReceivedValues {
    /// Forwards the values that this server receives from sites, if remote write is configured.
    pub(crate) async fn forward_values(&self) {
        let (env, Some(settings)) = (&self.context.env, &self.context.settings.remote_write) else { return };
        // Each kind of warning has its own limit, so that a retry cannot hide a loss.
        let [mut next_retry_warning, mut next_drop_warning] = [env.now(); 2];
        loop {
            let Some(request) = self.start_request() else {
                self.queued.notified().await;
                sleep(BATCH_DELAY).await;
                continue;
            };
            let reply = timeout(REQUEST_TIMEOUT, Box::pin(settings.post(env, &request))).await;
            let (outcome, cause) = match reply.unwrap_or(Err(AttemptError::Timeout)) {
                Ok(ReceiverResponse { status, retry_after, explanation }) => (
                    self.finish_request(Some(status.as_u16()), retry_after),
                    format!("the receiver responded with {status}: {explanation:?}"),
                ),
                Err(error) => (self.finish_request(None, None), error.to_string()),
            };
            let (next_warning, effect, delay) = match outcome {
                AttemptOutcome::Accepted | AttemptOutcome::Retry(Duration::ZERO) => continue,
                AttemptOutcome::Rejected => {
                    (&mut next_drop_warning, format!("dropped {} samples", request.samples), Duration::ZERO)
                }
                AttemptOutcome::Retry(delay) => {
                    (&mut next_retry_warning, "failed and will be retried".to_owned(), delay)
                }
            };
            if env.now() >= *next_warning {
                *next_warning = env.now() + WARNING_INTERVAL;
                tracing::warn!("remote write {effect}: {cause}");
            }
            sleep(delay).await;
        }
    }
}
