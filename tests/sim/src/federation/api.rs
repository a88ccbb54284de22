//! The HTTP API of all agents, as an operator or an application uses it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_api::{Call, Error, RawResponse, Transport};
use agent_runtime::env::BoxFuture;
use bytes::Bytes;
use hyper::header::HeaderName;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::host::HostId;
use crate::agents::clients::request_with_timeout;
use crate::agents::hosts::SharedEnvironment;
use crate::agents::shared_client_state::CLIENT_IP;
use crate::agents::sockets::HostNetwork;
use crate::client::{Client, Response};
use crate::trace::Trace;

/// The management token of the hub and of the peer.
pub(crate) const ROOT_TOKEN: &str = "00000000-0000-4000-8000-100000000001";
/// The management token of replacement servers in a secondary datacenter.
///
/// Restoring a backup on these servers requires a token. They cannot resolve the hub's tokens, because they reach the
/// hub only after the restore. They therefore start with a token of their own.
pub(crate) const REPLACEMENT_SERVER_TOKEN: &str = "00000000-0000-4000-8000-100000000002";
pub(crate) const AGENT_TOKEN: &str = "00000000-0000-4000-8000-100000000003";
pub(crate) const REPLICATION_TOKEN: &str = "00000000-0000-4000-8000-100000000004";

/// How long the federation may take to recover after a fault has ended.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Formats a number of up to 48 bits as a UUID.
pub(crate) fn uuid(number: u64) -> String {
    format!("00000000-0000-4000-8000-{number:012x}")
}

/// An API client that sends requests with one token. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Api {
    network: Arc<HostNetwork>,
    /// The trace of this client's requests. This trace is separate from the run's trace, because HTTP bodies contain
    /// cryptographic keys, which do not depend on the seed.
    trace: Trace,
    token: String,
    timeout: Duration,
}

/// Connects the Rust client to an agent.
pub(crate) struct AgentTransport<H>(pub Api, pub H);

impl<H: HostId> Transport for AgentTransport<H> {
    fn send(&self, call: Call) -> BoxFuture<'_, Result<RawResponse, Error>> {
        Box::pin(async move {
            let request = format!("{} {}", call.method, call.target().trim_start_matches("/v1/"));
            let Response { status, index, body } =
                self.0.send(self.1, &request, call.body).await.map_err(Error::Transport)?;
            let index = index.map(|index| (HeaderName::from_static("x-consul-index"), index.into()));
            Ok(RawResponse { status, headers: index.into_iter().collect(), body })
        })
    }
}

impl Api {
    pub fn new(ground: &SharedEnvironment) -> Api {
        let network = Arc::new(HostNetwork { net: ground.net.clone(), host: CLIENT_IP.into() });
        Api { network, trace: Trace::with_clock(&ground.clock), token: ROOT_TOKEN.to_owned(), timeout: REQUEST_TIMEOUT }
    }

    pub fn with_timeout(&self, timeout: Duration) -> Api {
        Api { timeout, ..self.clone() }
    }

    pub fn with_token(&self, token: &str) -> Api {
        Api { token: token.to_owned(), ..self.clone() }
    }

    /// Sends a request such as `GET kv/a`. Fails if there is no response.
    pub async fn send(&self, node: impl HostId, request: &str, body: impl Into<Bytes>) -> Result<Response, String> {
        let (method, path) = request.split_once(' ').expect("a method and a path");
        let client = Client::new("user", SocketAddr::new(node.ip(), 8500), self.network.clone(), &self.trace);
        let response = request_with_timeout(
            &mut client.with_token(&self.token),
            method,
            &format!("/v1/{path}"),
            body,
            self.timeout,
        )
        .await;
        response.ok_or_else(|| format!("{}: {request}: no response", node.name()))
    }

    /// Sends a request like [`Api::send`], but also fails unless the status is 200.
    pub async fn send_ok(&self, node: impl HostId, request: &str, body: impl Into<Bytes>) -> Result<Response, String> {
        let response = self.send(node, request, body).await?;
        match response.status {
            200 => Ok(response),
            status => Err(format!("{}: {request}: {status} {}", node.name(), String::from_utf8_lossy(&response.body))),
        }
    }

    /// Reads a JSON array. `pointer` locates the array in the response.
    pub async fn list(&self, node: impl HostId, path: &str, pointer: &str) -> Result<Vec<Value>, String> {
        let body = self.send_ok(node, &format!("GET {path}"), "").await?.json();
        let list = body.pointer(pointer).and_then(Value::as_array).cloned();
        list.ok_or_else(|| format!("{}: GET {path}: unexpected response {body}", node.name()))
    }
}

/// Retries `attempt` until it succeeds. If the deadline passes, returns the last error, prefixed with the check's
/// `name`.
pub(crate) async fn retry<T, F>(name: &str, deadline: Instant, attempt: impl Fn() -> F) -> Result<T, String>
where
    F: Future<Output = Result<T, String>>,
{
    loop {
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) if Instant::now() >= deadline => return Err(format!("{name}: {error}")),
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
    }
}
