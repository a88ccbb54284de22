//! Forwards values to a Prometheus remote write receiver, one request at a time.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use agent_core::secret::{Redactor, Secret};
use agent_fleet_rules::values::remote_write::{AttemptOutcome, RetryState, SampleCounts, WriteRequest};
use agent_runtime::task::spawn_blocking;
use agent_tls::fetch::{Client, InvalidCaError, RequestError, UrlError, parse_url};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_ENCODING, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER};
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
    #[error("the receiver did not respond within {REQUEST_TIMEOUT:?}")]
    Timeout,
}

/// The receiver's response.
struct ReceiverResponse {
    status: StatusCode,
    retry_after: Option<Duration>,
    /// The start of the receiver's explanation for rejecting a sample, with credentials removed.
    explanation: String,
}

/// Reads a text file, or returns an empty string if there is no path.
async fn read_setting_file(path: Option<&Path>) -> Result<String, AttemptError> {
    let Some(path) = path else { return Ok(String::new()) };
    let owned = path.to_owned();
    let read = move || io::read_to_string(std::fs::File::open(owned)?.take(SETTING_FILE_BYTES_MAX));
    let text = spawn_blocking(read).await.map_err(io::Error::other).flatten();
    text.map_err(|cause| AttemptError::File { path: path.to_owned(), cause })
}

impl RemoteWriteSettings {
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
}

fn protocol_headers() -> HeaderMap {
    HeaderMap::from_iter([
        (CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf")),
        (CONTENT_ENCODING, HeaderValue::from_static("snappy")),
        (HeaderName::from_static("x-prometheus-remote-write-version"), HeaderValue::from_static("0.1.0")),
    ])
}

impl ReceivedValues {
    /// Statistics about the samples for Prometheus remote write; `None` if remote write is not configured.
    pub fn remote_write_counts(&self) -> Option<SampleCounts> {
        self.context.settings.remote_write.as_ref().map(|_| self.unwritten.lock().counts())
    }

    /// Forwards the values that this server receives from sites, if remote write is configured.
    pub(crate) async fn forward_values(&self) {
        let Some(settings) = &self.context.settings.remote_write else { return };
        let mut next_warning = self.context.env.now();
        let mut warn = |problem: String| {
            if self.context.env.now() >= next_warning {
                next_warning = self.context.env.now() + WARNING_INTERVAL;
                tracing::warn!("{problem}");
            }
        };
        loop {
            let request = self.unwritten.lock().take_request();
            let Some(request) = request else {
                self.queued.notified().await;
                sleep(BATCH_DELAY).await;
                continue;
            };
            let is_accepted = Box::pin(self.send_remote_write_with_retries(settings, &request, &mut warn)).await;
            let sites = self.unwritten.lock().finish_request(&request, is_accepted);
            sites.into_iter().for_each(|site| self.notify_siblings_of_values(&site.into()));
        }
    }

    /// Sends a request until the receiver accepts or rejects it. Returns whether it was accepted.
    async fn send_remote_write_with_retries(
        &self,
        settings: &RemoteWriteSettings,
        request: &WriteRequest,
        mut warn: impl FnMut(String),
    ) -> bool {
        // Compression fails only for an input of 4 GiB.
        let Ok(body) = snap::raw::Encoder::new().compress_vec(&request.body).map(Bytes::from) else { return false };
        let mut attempts = RetryState::default();
        loop {
            let reply = timeout(REQUEST_TIMEOUT, self.post(settings, body.clone())).await;
            let (verdict, cause) = match reply.unwrap_or(Err(AttemptError::Timeout)) {
                Ok(ReceiverResponse { status, retry_after, explanation }) => (
                    attempts.record_attempt(Some(status.as_u16()), retry_after),
                    format!("the receiver responded with {status}{explanation}"),
                ),
                Err(error) => (attempts.record_attempt(None, None), error.to_string()),
            };
            match verdict {
                AttemptOutcome::Accepted => return true,
                AttemptOutcome::Rejected => {
                    warn(format!("remote write dropped {} samples: {cause}", request.samples));
                    return false;
                }
                AttemptOutcome::Retry(delay) => {
                    warn(format!("remote write failed and will be retried: {cause}"));
                    sleep(delay).await;
                }
            }
        }
    }

    async fn post(&self, settings: &RemoteWriteSettings, body: Bytes) -> Result<ReceiverResponse, AttemptError> {
        let ca_pem = read_setting_file(settings.ca_file.as_deref()).await?;
        if settings.ca_file.is_some() && ca_pem.is_empty() {
            return Err(InvalidCaError.into());
        }
        let (client, url) = (Client::new(&ca_pem)?, parse_url(&settings.url.0, false)?);
        let (mut headers, mut redactor) = (protocol_headers(), Redactor::default());
        redactor.add_url_with_secret_path(&settings.url.0);
        headers.extend(settings.authorization_header(&mut redactor).await?.map(|value| (AUTHORIZATION, value)));
        let response = client.post(&self.context.env, &url, headers, body).await.map_err(|error| error.cause)?;
        let retry_after = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
        let mut explanation = String::new();
        if response.status() == StatusCode::BAD_REQUEST {
            let text = redactor.apply(String::from_utf8_lossy(response.body()).into_owned());
            explanation = format!(": {:?}", text.trim().chars().take(LOGGED_RESPONSE_CHARS_MAX).collect::<String>());
        }
        Ok(ReceiverResponse {
            status: response.status(),
            retry_after: retry_after.map(Duration::from_secs),
            explanation,
        })
    }
}
