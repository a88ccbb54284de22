//! A client for the Docker or Podman API on a Unix socket. Each request uses a new connection.

use std::path::PathBuf;

use agent_compat::go::encode_query;
use agent_node_rules::container::Container;
use agent_runtime::env::Stream;
use agent_runtime::task::spawn;
use bytes::{Buf, Bytes};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::UnixStream;

/// Docker's default socket.
const DOCKER_SOCKET: &str = "/var/run/docker.sock";

/// The maximum response size, in bytes. Enough for a list of thousands of containers.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The maximum event size, in bytes. Each event includes its container's labels.
const EVENT_BYTES_MAX: usize = 1 << 20;

/// The maximum number of a container's exec instances that are inspected.
const INSPECTED_EXECS_MAX: usize = 1024;

/// The event actions that start, stop, pause or rename a container, or change its health.
const CONTAINER_CHANGE_ACTIONS: [&str; 9] =
    ["start", "die", "died", "rename", "destroy", "remove", "pause", "unpause", "health_status"];

/// Why a request to the container engine failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum EngineError {
    /// The request could not be sent, or the engine did not respond.
    #[error("{}: {cause}", .socket.display())]
    Unreachable { socket: PathBuf, cause: BoxedTransportError },
    /// The engine responded with an error status. `message` is the engine's explanation, if it sent one.
    #[error("{}", .message.clone().unwrap_or_else(|| format!("the container engine returned {status}")))]
    Rejected { status: StatusCode, message: Option<String> },
    /// The response body was interrupted or is too large.
    #[error(transparent)]
    UnreadableBody(BoxedTransportError),
    /// The response is not the expected JSON.
    #[error("invalid response from the container engine: {0}")]
    InvalidResponse(serde_json::Error),
    /// An event is not JSON or is too large.
    #[error("invalid event from the container engine: {0}")]
    InvalidEvent(serde_json::Error),
    /// The engine did not report how a command ended.
    #[error("the container engine reported no exit code for the command")]
    MissingExitCode,
    /// The event stream ended.
    #[error("the container engine closed the event stream")]
    EventStreamClosed,
}

/// An I/O or HTTP error.
type BoxedTransportError = Box<dyn std::error::Error + Send + Sync>;

/// A container engine client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Engine {
    socket: PathBuf,
}

/// The result of a command run in a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExecResult {
    /// Standard output and standard error, interleaved.
    pub output: Vec<u8>,
    /// The exit code.
    pub code: i64,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ExecStatus {
    running: bool,
    exit_code: Option<i64>,
    process_config: Option<ExecProcess>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ExecProcess {
    entrypoint: String,
    arguments: Option<Vec<String>>,
}

impl ExecProcess {
    fn runs_command(&self, command: &[String]) -> bool {
        std::iter::once(&self.entrypoint).chain(self.arguments.iter().flatten()).eq(command)
    }
}

/// A stream of container change events.
pub struct ContainerEvents {
    body: Incoming,
    read: Vec<u8>,
}

impl Default for Engine {
    /// Uses the socket in `DOCKER_HOST`, or Docker's default.
    fn default() -> Self {
        let named = std::env::var("DOCKER_HOST").ok().and_then(|host| Some(host.strip_prefix("unix://")?.into()));
        Engine { socket: named.unwrap_or_else(|| DOCKER_SOCKET.into()) }
    }
}

impl Engine {
    /// Creates a client for the engine at `socket`.
    pub fn with_socket(socket: PathBuf) -> Self {
        Engine { socket }
    }

    /// Returns the IDs of all running containers.
    ///
    /// # Errors
    /// The engine is unreachable or rejects the request.
    pub(crate) async fn running_container_ids(&self) -> Result<Vec<String>, EngineError> {
        #[derive(Deserialize)]
        struct ListedContainer {
            #[serde(rename = "Id")]
            id: String,
        }
        let listed: Vec<ListedContainer> = self.request_json(Method::GET, "/containers/json", None).await?;
        Ok(listed.into_iter().map(|listed| listed.id).collect())
    }

    /// Inspects a container. Returns `None` if the container no longer exists.
    ///
    /// # Errors
    /// The engine is unreachable or rejects the request.
    pub async fn container(&self, id: &str) -> Result<Option<Container>, EngineError> {
        let response = self.send_api_request(Method::GET, &format!("/containers/{id}/json"), None).await?;
        match response.status() {
            StatusCode::NOT_FOUND => Ok(None),
            _ => decode_response(response).await.map(Some),
        }
    }

    /// Subscribes to container events.
    ///
    /// # Errors
    /// The engine is unreachable or rejects the request.
    pub async fn subscribe_to_events(&self) -> Result<ContainerEvents, EngineError> {
        let filters = json!({"type": ["container"]}).to_string();
        let path = format!("/events?{}", encode_query(&[("filters".to_owned(), filters)]));
        let response = self.send_api_request(Method::GET, &path, None).await?;
        match response.status().is_success() {
            true => Ok(ContainerEvents { body: response.into_body(), read: Vec::new() }),
            false => Err(read_error_response(response).await),
        }
    }

    /// Prepares a command in a container, and returns the ID of that exec instance.
    ///
    /// # Errors
    /// The engine is unreachable or rejects the request.
    pub async fn create_exec(&self, container: &str, command: &[String]) -> Result<String, EngineError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct CreatedExec {
            id: String,
        }
        let wanted = json!({"AttachStdout": true, "AttachStderr": true, "Cmd": command});
        let CreatedExec { id } =
            self.request_json(Method::POST, &format!("/containers/{container}/exec"), Some(wanted)).await?;
        Ok(id)
    }

    /// Starts a prepared command and waits for its end. Dropping the future does not stop the command.
    ///
    /// # Errors
    /// The engine is unreachable or rejects the request.
    pub async fn run_exec(&self, id: &str, output_bytes_max: usize) -> Result<ExecResult, EngineError> {
        let how = json!({"Detach": false, "Tty": false});
        let started = self.send_api_request(Method::POST, &format!("/exec/{id}/start"), Some(how)).await?;
        if !started.status().is_success() {
            return Err(read_error_response(started).await);
        }
        let output = read_exec_output(started.into_body(), output_bytes_max).await?;
        let ExecStatus { exit_code, .. } = self.request_json(Method::GET, &format!("/exec/{id}/json"), None).await?;
        Ok(ExecResult { output, code: exit_code.ok_or(EngineError::MissingExitCode)? })
    }

    /// Whether a command is still running.
    ///
    /// # Errors
    /// The engine is unreachable or rejects the request.
    pub async fn is_exec_running(&self, id: &str) -> Result<bool, EngineError> {
        match self.request_json(Method::GET, &format!("/exec/{id}/json"), None).await {
            Ok(ExecStatus { running, .. }) => Ok(running),
            Err(EngineError::Rejected { status: StatusCode::NOT_FOUND, .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns the IDs of the Docker execs that are running `command` in a container.
    ///
    /// A rejected inspection request is not an error: that container or exec is skipped. Rejections can come from a
    /// proxy in front of the engine's socket, which may allow only the requests that run commands.
    ///
    /// # Errors
    /// The engine is unreachable or its response is invalid.
    pub(crate) async fn running_execs(&self, container: &str, command: &[String]) -> Result<Vec<String>, EngineError> {
        #[derive(Deserialize)]
        struct ContainerExecIds {
            #[serde(rename = "ExecIDs")]
            ids: Option<Vec<String>>,
        }
        let ids = match self.request_json(Method::GET, &format!("/containers/{container}/json"), None).await {
            Ok(ContainerExecIds { ids }) => ids.unwrap_or_default(),
            Err(EngineError::Rejected { .. }) => Vec::new(),
            Err(error) => return Err(error),
        };
        let mut found = Vec::new();
        for id in ids.into_iter().take(INSPECTED_EXECS_MAX) {
            match self.request_json(Method::GET, &format!("/exec/{id}/json"), None).await {
                Ok(ExecStatus { running: true, process_config: Some(process), .. })
                    if process.runs_command(command) =>
                {
                    found.push(id);
                }
                Ok(_) | Err(EngineError::Rejected { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    async fn request_json<T: for<'a> Deserialize<'a>>(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<T, EngineError> {
        decode_response(self.send_api_request(method, path, body).await?).await
    }

    async fn send_api_request(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Response<Incoming>, EngineError> {
        let explain = |cause: BoxedTransportError| EngineError::Unreachable { socket: self.socket.clone(), cause };
        let stream = UnixStream::connect(&self.socket).await.map_err(|error| explain(error.into()))?;
        // Use the same stream type as the other clients, so that hyper's connection code is compiled only once.
        let stream: Box<dyn Stream> = Box::new(stream);
        let connected = http1::handshake(TokioIo::new(stream)).await;
        let (mut sender, connection) = connected.map_err(|error| explain(error.into()))?;
        // The task ends when the response is complete or dropped.
        spawn(async move { drop(connection.await) });
        let body = body.map(|body| body.to_string()).unwrap_or_default();
        let request = hyper::Request::builder().method(method).uri(path).header(HOST, "localhost");
        let request = request.header(CONTENT_TYPE, "application/json").body(Full::new(Bytes::from(body)));
        sender
            .send_request(request.map_err(|error| explain(error.into()))?)
            .await
            .map_err(|error| explain(error.into()))
    }
}

async fn read_whole_body(response: Response<Incoming>) -> Result<Bytes, EngineError> {
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
    Ok(body.map_err(EngineError::UnreadableBody)?.to_bytes())
}

async fn decode_response<T: for<'a> Deserialize<'a>>(response: Response<Incoming>) -> Result<T, EngineError> {
    if !response.status().is_success() {
        return Err(read_error_response(response).await);
    }
    serde_json::from_slice(&read_whole_body(response).await?).map_err(EngineError::InvalidResponse)
}

/// Reads an error response, whose body is usually `{"message": "..."}`.
async fn read_error_response(response: Response<Incoming>) -> EngineError {
    let status = response.status();
    let body = read_whole_body(response).await.unwrap_or_default();
    let message =
        serde_json::from_slice::<Value>(&body).ok().and_then(|body| Some(body["message"].as_str()?.to_owned()));
    EngineError::Rejected { status, message }
}

/// Reads the tail of a command's output. Each chunk has an 8-byte header whose last 4 bytes are its length.
async fn read_exec_output(mut body: Incoming, bytes_max: usize) -> Result<Vec<u8>, EngineError> {
    let mut output = Vec::new();
    let mut read = Vec::new();
    let mut left = 0;
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(|error| EngineError::UnreadableBody(error.into()))?.into_data() else { continue };
        read.extend(data);
        loop {
            if left == 0 {
                let Some(head) = read.first_chunk::<8>() else { break };
                left = (&head[4..]).get_u32() as usize;
                read.drain(..8);
            }
            let here = left.min(read.len());
            output.extend(read.drain(..here));
            left -= here;
            output.drain(..output.len().saturating_sub(bytes_max));
            if here == 0 && left > 0 {
                break;
            }
        }
    }
    Ok(output)
}

impl ContainerEvents {
    /// Returns the ID of the next container whose services may have changed.
    ///
    /// # Errors
    /// The event stream ended or contains an invalid event.
    pub async fn next(&mut self) -> Result<String, EngineError> {
        loop {
            if let Some(event) = self.take_buffered_event()? {
                // Docker appends details, as in `health_status: unhealthy`.
                let action = event["Action"].as_str().and_then(|action| action.split(':').next());
                match (action, event["Actor"]["ID"].as_str()) {
                    (Some(action), Some(id)) if CONTAINER_CHANGE_ACTIONS.contains(&action) => return Ok(id.to_owned()),
                    _ => continue,
                }
            }
            let frame = self.body.frame().await.ok_or(EngineError::EventStreamClosed)?;
            if let Ok(data) = frame.map_err(|error| EngineError::UnreadableBody(error.into()))?.into_data() {
                self.read.extend(data);
            }
        }
    }

    /// Returns the next complete event in the buffer.
    fn take_buffered_event(&mut self) -> Result<Option<Value>, EngineError> {
        let mut events = serde_json::Deserializer::from_slice(&self.read).into_iter();
        match events.next() {
            Some(Ok(event)) => {
                let end = events.byte_offset();
                self.read.drain(..end);
                Ok(Some(event))
            }
            Some(Err(error)) if error.is_eof() && self.read.len() <= EVENT_BYTES_MAX => Ok(None),
            Some(Err(error)) => Err(EngineError::InvalidEvent(error)),
            None => Ok(None),
        }
    }
}
