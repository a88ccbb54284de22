//! Runs the asynchronous API client from synchronous commands.

use std::fs::File;
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub use agent_api::Call;
use agent_api::{ChangeStreams, Config, Error, Events, HttpTransport, RawResponse, Transport};
use agent_compat::go;
use agent_runtime::env::{BoxFuture, Stream};
use agent_template::RemoteDataSource;
use bytes::Bytes;
use serde_json::Value;

use super::progress::Progress;

/// How much of an uploaded file is read at a time.
const UPLOAD_CHUNK_BYTES: usize = 256 << 10;

/// What a command's requests have shown besides their results, for the hints that follow its output. Clones share it.
#[derive(Clone, Default)]
pub struct Observations(Arc<Observed>);

#[derive(Default)]
struct Observed {
    is_unreachable: AtomicBool,
    is_denied: AtomicBool,
    is_filtered: AtomicBool,
    has_token: AtomicBool,
}

impl Observations {
    /// Whether the latest request failed to connect.
    pub fn is_unreachable(&self) -> bool {
        self.0.is_unreachable.load(Ordering::Relaxed)
    }

    /// Whether the latest request was denied.
    pub fn is_denied(&self) -> bool {
        self.0.is_denied.load(Ordering::Relaxed)
    }

    /// Whether the requests carry a token.
    pub fn has_token(&self) -> bool {
        self.0.has_token.load(Ordering::Relaxed)
    }

    /// Whether ACLs have filtered a response since the last call.
    pub fn take_filtered(&self) -> bool {
        self.0.is_filtered.swap(false, Ordering::Relaxed)
    }

    fn record_result<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        self.0.is_unreachable.store(matches!(result, Err(Error::Connect(_))), Ordering::Relaxed);
        self.0.is_denied.store(result.as_ref().is_err_and(|error| error.status() == Some(403)), Ordering::Relaxed);
        result
    }

    fn record_response(&self, result: Result<RawResponse, Error>) -> Result<RawResponse, Error> {
        let response = self.record_result(result)?;
        self.0.is_denied.store(response.status == 403, Ordering::Relaxed);
        let is_filtered = response.headers.contains_key("x-consul-results-filtered-by-acls");
        self.0.is_filtered.fetch_or(is_filtered, Ordering::Relaxed);
        Ok(response)
    }
}

struct ObservingTransport(HttpTransport, Observations);

impl Transport for ObservingTransport {
    fn send(&self, call: Call) -> BoxFuture<'_, Result<RawResponse, Error>> {
        Box::pin(async { self.1.record_response(self.0.send(call).await) })
    }
}

/// A synchronous API client with its own runtime. Methods return errors as strings, which are only for display. Use
/// [`Client::api`] for typed errors.
pub struct Client {
    api: agent_api::Client,
    http: HttpTransport,
    observations: Observations,
    runtime: tokio::runtime::Runtime,
}

impl Client {
    /// Creates a client. Opens no connection yet.
    ///
    /// # Errors
    /// A certificate file is unusable, or the runtime could not be started.
    pub fn new(config: Config, observations: &Observations) -> Result<Self, String> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| format!("could not start the HTTP client: {error}"))?;
        observations.0.has_token.store(!config.token.is_empty(), Ordering::Relaxed);
        let http = runtime.block_on(HttpTransport::new(config))?;
        let api = agent_api::Client::new(ObservingTransport(http.clone(), observations.clone()));
        Ok(Client { api, http, observations: observations.clone(), runtime })
    }

    /// What the requests have shown besides their results.
    pub fn observations(&self) -> &Observations {
        &self.observations
    }

    /// The typed client. Pass its requests to [`Client::block_on`].
    pub fn api(&self) -> &agent_api::Client {
        &self.api
    }

    /// Sends the requests that are not streamed through `api` from now on.
    pub fn replace_api(&mut self, api: agent_api::Client) {
        self.api = api;
    }

    /// Returns a data source through which templates read from the agent.
    pub fn template_source(&self) -> Arc<RemoteDataSource> {
        let transport = ObservingTransport(self.http.clone().with_connection_reuse(), self.observations.clone());
        Arc::new(RemoteDataSource {
            client: agent_api::Client::new(transport),
            streams: ChangeStreams::new(self.http.clone()),
        })
    }

    /// Blocks until a request or any other future completes.
    pub fn block_on<T>(&self, future: impl IntoFuture<Output = T>) -> T {
        self.runtime.block_on(future.into_future())
    }

    /// Sends a request and returns the response, whatever its status.
    ///
    /// # Errors
    /// No complete response arrived.
    pub fn send(&self, call: Call) -> Result<RawResponse, String> {
        Ok(self.block_on(self.api.send(call))?)
    }

    /// Sends a request that must succeed.
    ///
    /// # Errors
    /// Fails in the same cases as [`Client::send`], and also if the status is not 200.
    pub fn send_expecting_200(&self, call: Call) -> Result<RawResponse, String> {
        Ok(self.send(call)?.ok()?)
    }

    /// Sends a request and decodes the JSON response.
    ///
    /// # Errors
    /// Fails in the same cases as [`Client::send_expecting_200`], and also if the body is not valid JSON.
    pub fn fetch_json(&self, call: Call) -> Result<Value, String> {
        Ok(self.send(call)?.json()?)
    }

    /// Writes the body of the response to `file`. Returns the index of the response.
    ///
    /// # Errors
    /// Fails in the same cases as [`Client::send_expecting_200`], and also if writing to `file` fails.
    pub fn download(&self, call: Call, mut file: &File, progress: &Progress) -> Result<u64, String> {
        let mut response = self.observations.record_result(self.block_on(self.http.stream(call)))?;
        progress.start("Downloading", response.remaining().unwrap_or(0));
        while let Some(chunk) = self.block_on(response.chunk())? {
            file.write_all(&chunk).map_err(|error| format!("write: {}", go::format_io_error(&error)))?;
            progress.advance(chunk.len());
        }
        Ok(response.index())
    }

    /// Sends `call` with `file` as its body. The file may be a pipe.
    ///
    /// # Errors
    /// Fails in the same cases as [`Client::send_expecting_200`].
    pub fn upload(&self, call: Call, mut file: File, progress: Progress) -> Result<RawResponse, Error> {
        let length = file.metadata().ok().filter(std::fs::Metadata::is_file).map(|metadata| metadata.len());
        progress.start("Uploading", length.unwrap_or(0));
        let chunks = std::iter::from_fn(move || {
            let mut chunk = vec![0; UPLOAD_CHUNK_BYTES];
            let read = file.read(&mut chunk).map(|count| {
                if progress.advance(count) || count == 0 {
                    progress.start("Waiting for the servers", 0);
                }
                (count > 0).then(|| Bytes::from(chunk).slice(..count))
            });
            read.transpose()
        });
        let response = self.block_on(self.http.upload(call, futures_util::stream::iter(chunks), length));
        self.observations.record_response(response)?.ok()
    }

    /// Passes each chunk of the response to `each`, until the response ends or the connection closes.
    ///
    /// # Errors
    /// Fails in the same cases as [`Client::send_expecting_200`].
    pub async fn stream_response_chunks(&self, call: Call, mut each: impl FnMut(&[u8])) -> Result<(), String> {
        let mut response = self.observations.record_result(self.http.stream(call).await)?;
        while let Ok(Some(chunk)) = response.chunk().await {
            each(&chunk);
        }
        Ok(())
    }

    /// Switches a connection to another protocol. See [`HttpTransport::upgrade`].
    pub(crate) async fn upgrade(&self, call: Call, protocol: &'static str) -> Result<Box<dyn Stream>, Error> {
        self.observations.record_result(self.http.upgrade(call, protocol).await)
    }

    /// Subscribes to a read as server-sent events. See [`HttpTransport::events`].
    ///
    /// # Errors
    /// Fails in the same cases as [`Client::send_expecting_200`], except that status 404 returns `None`.
    pub async fn open_event_stream(&self, call: Call) -> Result<Option<Events>, Error> {
        self.observations.record_result(self.http.events(call).await)
    }
}
