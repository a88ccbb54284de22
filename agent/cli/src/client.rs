//! The HTTP client of the commands: one HTTP/1.1 request per connection, over TCP, TLS or a Unix socket.
//!
//! Error messages match those of Consul's Go client. Responses are interpreted only as far as their status.

use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use agent_api::call::Caller;
use agent_compat::go;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::Request;
use hyper::body::{Body, Frame, Incoming};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use serde_json::Value;

use super::address::{Address, Target};
use super::events::Events;
use super::progress::Progress;
use super::tls::TlsSettings;
pub use agent_api::call::{Answer, Call};
use agent_runtime::env::{BoxFuture, Stream};
use agent_tls::{NOT_TLS, handshake};

/// The largest answer a command reads, in bytes. A whole tree of keys has to fit.
const ANSWER_BYTES_MAX: usize = 512 * 1024 * 1024;
/// How long connecting may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// How much of an uploaded file is read at a time, in bytes.
const UPLOAD_BATCH_BYTES: usize = 256 << 10;

type RequestBody = UnsyncBoxBody<Bytes, io::Error>;

/// How to reach the agent and as whom.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Where the agent listens.
    pub address: Address,
    /// The ACL token; empty for none.
    pub token: String,
    /// `user:password` for a proxy before the agent.
    pub basic_auth: Option<String>,
    /// The data centre to ask; empty for the agent's own.
    pub datacenter: String,
    /// Whether any server may answer.
    pub stale: bool,
    /// Certificates, for `https`.
    pub tls: TlsSettings,
}

/// Sends requests, one at a time.
#[derive(Debug)]
pub struct Client {
    settings: Settings,
    /// Only for `https`.
    tls: Option<Arc<ClientConfig>>,
    runtime: tokio::runtime::Runtime,
}

impl Caller for Client {
    fn call(&self, call: Call) -> BoxFuture<'_, Result<Answer, String>> {
        Box::pin(self.answer(call))
    }
}

impl Client {
    /// A client that has not connected yet.
    ///
    /// # Errors
    /// Certificates that can't be used, even where they are not needed; the runtime could not be made.
    pub fn new(settings: Settings) -> Result<Self, String> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| format!("could not start the client: {error}"))?;
        let connector = settings.tls.connector()?;
        let tls = match settings.address.https {
            true => Some(Arc::new(runtime.block_on(connector.config(&settings.tls.options()))?)),
            false => None,
        };
        Ok(Client { settings, tls, runtime })
    }

    /// Sends `call` and reads the whole answer, whatever its status.
    ///
    /// # Errors
    /// The agent was not reached or the connection broke.
    pub fn send(&self, call: Call) -> Result<Answer, String> {
        self.runtime.block_on(self.answer(call))
    }

    /// The same without blocking the thread, inside [`Client::wait_for`].
    ///
    /// # Errors
    /// As [`Client::send`].
    pub async fn answer(&self, call: Call) -> Result<Answer, String> {
        let (url, response) = self.open(call).await?;
        Self::read(&url, response).await
    }

    /// Writes the body of the response to `file`. Returns the index of the response.
    ///
    /// # Errors
    /// As [`Client::send`], a status other than 200, or a write error.
    pub fn download(&self, call: Call, mut file: &File, progress: &Progress) -> Result<u64, String> {
        self.runtime.block_on(async {
            let (url, response) = self.open(call).await?;
            let (head, mut body) = response.into_parts();
            if head.status != 200 {
                return refusal(head.status.as_u16(), body).await;
            }
            progress.start("Downloading", body.size_hint().lower());
            while let Some(frame) = body.frame().await {
                let frame = frame.map_err(|error| format!("could not read the response of {url}: {error}"))?;
                if let Some(bytes) = frame.data_ref() {
                    file.write_all(bytes).map_err(|error| format!("write: {}", go::io_error(&error)))?;
                    progress.advance(bytes.len());
                }
            }
            Ok(head.headers.get("x-consul-index").and_then(|index| index.to_str().ok()?.parse().ok()).unwrap_or(0))
        })
    }

    /// Sends `call` with `file` as its body. The file may be a pipe.
    ///
    /// # Errors
    /// As [`Client::send`].
    pub fn upload(&self, call: Call, mut file: File, progress: Progress) -> Result<Answer, String> {
        let length = file.metadata().ok().filter(std::fs::Metadata::is_file).map(|metadata| metadata.len());
        progress.start("Uploading", length.unwrap_or(0));
        let frames = std::iter::from_fn(move || {
            let mut batch = vec![0; UPLOAD_BATCH_BYTES];
            let read = file.read(&mut batch).map(|count| {
                if progress.advance(count) || count == 0 {
                    progress.start("Waiting for the servers", 0);
                }
                (count > 0).then(|| Frame::data(Bytes::from(batch).slice(..count)))
            });
            read.transpose()
        });
        let body = StreamBody::new(futures_util::stream::iter(frames)).boxed_unsync();
        self.runtime.block_on(async {
            let (url, response) = self.open_with(call, body, length).await?;
            Self::read(&url, response).await
        })
    }

    async fn read(url: &str, response: hyper::Response<Incoming>) -> Result<Answer, String> {
        let status = response.status().as_u16();
        let number = |name| response.headers().get(name).and_then(|value| value.to_str().ok()?.parse().ok());
        let index = number("x-consul-index");
        let last_contact = Duration::from_millis(number("x-consul-lastcontact").unwrap_or(0));
        let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX)
            .collect()
            .await
            .map_err(|error| format!("could not read the response of {url}: {error}"))?;
        Ok(Answer { status, index: index.unwrap_or(0), last_contact, body: body.to_bytes() })
    }

    /// Waits for something that is no request.
    pub fn wait_for<T>(&self, something: impl Future<Output = T>) -> T {
        self.runtime.block_on(something)
    }

    /// Reads a JSON answer.
    ///
    /// # Errors
    /// As [`Client::send`], or a status other than 200, or no JSON.
    pub fn json(&self, call: Call) -> Result<Value, String> {
        self.send(call)?.ok()?.json()
    }

    /// Sends `call` and hands each piece of the body to `each` until the agent ends it.
    ///
    /// # Errors
    /// As [`Client::send`], or a status other than 200.
    pub async fn stream(&self, call: Call, mut each: impl FnMut(&[u8])) -> Result<(), String> {
        let (_, response) = self.open(call).await?;
        let status = response.status().as_u16();
        let mut body = response.into_body();
        if status != 200 {
            return refusal(status, body).await;
        }
        // A connection that breaks ends it as well as the agent does.
        while let Some(Ok(frame)) = body.frame().await {
            if let Some(data) = frame.data_ref() {
                each(data);
            }
        }
        Ok(())
    }

    /// Has a read pushed: its answer now, and each new one. `None` where the server can't do that.
    ///
    /// # Errors
    /// As [`Client::send`], or a status other than 200.
    pub async fn events(&self, call: Call) -> Result<Option<Events>, String> {
        let (_, response) = self.open(call.with("stream", "")).await?;
        let is_events = |kind: &hyper::header::HeaderValue| kind.as_bytes().starts_with(b"text/event-stream");
        if response.headers().get(hyper::header::CONTENT_TYPE).is_some_and(is_events) {
            return Ok(Some(Events::new(response.into_body())));
        }
        match response.status().as_u16() {
            200 | 404 => Ok(None),
            status => refusal(status, response.into_body()).await,
        }
    }

    async fn open(&self, mut call: Call) -> Result<(String, hyper::Response<Incoming>), String> {
        let body = Full::new(Bytes::from(std::mem::take(&mut call.body))).map_err(io::Error::other).boxed_unsync();
        self.open_with(call, body, None).await
    }

    /// `length` is that of a streamed body, if known.
    async fn open_with(
        &self,
        mut call: Call,
        body: RequestBody,
        length: Option<u64>,
    ) -> Result<(String, hyper::Response<Incoming>), String> {
        if !self.settings.datacenter.is_empty() {
            call = call.with("dc", self.settings.datacenter.clone());
        }
        if self.settings.stale {
            call = call.with("stale", "");
        }
        let target = call.target();
        let url = format!("{}{target}", self.settings.address.url_root());
        let verb = title_case(call.method);
        let mut request = self.request(&call, &target, body).map_err(|error| format!("{verb} \"{url}\": {error}"))?;
        if let Some(length) = length {
            request.headers_mut().insert(hyper::header::CONTENT_LENGTH, length.into());
        }
        let response = self.exchange(request).await.map_err(|error| format!("{verb} \"{url}\": {error}"))?;
        Ok((url, response))
    }

    fn request(&self, call: &Call, target: &str, body: RequestBody) -> Result<Request<RequestBody>, String> {
        let mut builder = Request::builder()
            .method(call.method)
            .uri(target)
            .header("Host", self.settings.address.host_header())
            .header("User-Agent", concat!("lictor/", env!("CARGO_PKG_VERSION")));
        if !self.settings.token.is_empty() {
            builder = builder.header("X-Consul-Token", &self.settings.token);
        }
        if let Some(auth) = &self.settings.basic_auth {
            builder = builder.header("Authorization", format!("Basic {}", STANDARD.encode(auth)));
        }
        builder.body(body).map_err(|error| error.to_string())
    }

    async fn exchange(&self, request: Request<RequestBody>) -> Result<hyper::Response<Incoming>, String> {
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT, self.connect()).await;
        let stream = connecting.map_err(|_| "dial tcp: i/o timeout".to_owned())??;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())?;
        // The connection ends with the answer; its errors surface there.
        tokio::spawn(connection);
        sender.send_request(request).await.map_err(|error| error.to_string())
    }

    async fn connect(&self) -> Result<Box<dyn Stream>, String> {
        match &self.settings.address.target {
            Target::Unix(path) => match tokio::net::UnixStream::connect(path).await {
                Ok(stream) => Ok(Box::new(stream)),
                Err(error) => Err(format!("dial unix {path}: connect: {}", go::io_error(&error))),
            },
            Target::Tcp(_) => {
                let host = self.settings.address.dialled();
                let stream = tokio::net::TcpStream::connect(&host).await.map_err(|error| dial_error(&host, &error))?;
                let Some(config) = &self.tls else { return Ok(Box::new(stream)) };
                let name = host.rsplit_once(':').map_or(host.as_str(), |(name, _)| name).trim_matches(['[', ']']);
                match handshake(config.clone(), stream, name, &self.settings.tls.options()).await {
                    Ok(session) => Ok(Box::new(session)),
                    Err(error) if error == NOT_TLS => Err("http: server gave HTTP response to HTTPS client".to_owned()),
                    Err(error) => Err(error),
                }
            }
        }
    }
}

/// What a server says that does not stream.
async fn refusal<T>(status: u16, body: Incoming) -> Result<T, String> {
    let text = Limited::new(body, 1 << 16).collect().await.map_err(|error| error.to_string())?;
    let answer = Answer { status, body: text.to_bytes(), ..Answer::default() };
    Err(answer.ok().err().unwrap_or_default())
}

fn dial_error(host: &str, error: &std::io::Error) -> String {
    match error.raw_os_error() {
        Some(_) => format!("dial tcp {host}: connect: {}", go::io_error(error)),
        // Only looking up the name fails without a number from the operating system.
        None => format!("dial tcp: lookup {}: no such host", host.rsplit_once(':').map_or(host, |(name, _)| name)),
    }
}

fn title_case(method: &str) -> String {
    let (first, rest) = method.split_at(method.len().min(1));
    format!("{first}{}", rest.to_lowercase())
}
