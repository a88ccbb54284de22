//! `provider=k8s`: lists pods through the Kubernetes API.

use std::time::Duration;

use agent_core::auto_join::{PodQuery, pods};
use agent_runtime::env::Stream;
use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::header::{ACCEPT, AUTHORIZATION, HOST, USER_AGENT};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use url::{Position, Url};

use super::kubeconfig::ApiServer;

/// The time limit for the whole listing.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Gossip spreads the other members, so the listing stops at this many addresses.
const ADDRESSES_MAX: usize = 32;

const PODS_PER_PAGE: &str = "32";
const PAGE_BYTES_MAX: usize = 4 << 20;

/// Reads the credentials on every call, because Kubernetes rotates service account tokens.
pub(super) async fn pod_addresses(query: &PodQuery) -> Result<Vec<String>, String> {
    let kubeconfig = query.kubeconfig.clone();
    let server = tokio::task::spawn_blocking(move || ApiServer::find(&kubeconfig)).await;
    let server = server.map_err(|error| error.to_string())??;
    let listed = tokio::time::timeout(TIMEOUT, list(&server, query)).await;
    let origin = server.url.origin().ascii_serialization();
    listed
        .unwrap_or_else(|_| Err("the request timed out".to_owned()))
        .map_err(|error| format!("could not list the pods in namespace {} at {origin}: {error}", query.namespace))
}

async fn list(server: &ApiServer, query: &PodQuery) -> Result<Vec<String>, String> {
    let (mut addresses, mut next_page) = (Vec::new(), String::new());
    loop {
        let mut url = server.url.clone();
        url.set_path(&format!(
            "{}/api/v1/namespaces/{}/pods",
            server.url.path().trim_end_matches('/'),
            query.namespace
        ));
        let parameters = [
            ("labelSelector", query.label_selector.as_str()),
            ("fieldSelector", query.field_selector.as_str()),
            ("limit", PODS_PER_PAGE),
            ("continue", next_page.as_str()),
        ];
        url.query_pairs_mut().extend_pairs(parameters.iter().filter(|(_, value)| !value.is_empty()));
        let page = get(server, &url).await?;
        addresses.extend(pods::addresses(&page, query.host_network).take(ADDRESSES_MAX - addresses.len()));
        next_page = page["metadata"]["continue"].as_str().unwrap_or_default().to_owned();
        if next_page.is_empty() || addresses.len() == ADDRESSES_MAX {
            return Ok(addresses);
        }
    }
}

/// Sends one request. Follows no redirects, and sends credentials only over TLS.
async fn get(server: &ApiServer, url: &Url) -> Result<Value, String> {
    let mut request = hyper::Request::get(&url[Position::BeforePath..Position::AfterQuery])
        .header(HOST, &url[Position::BeforeHost..Position::AfterPort])
        .header(ACCEPT, "application/json")
        .header(USER_AGENT, concat!("lictor/", env!("CARGO_PKG_VERSION")));
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let stream = TcpStream::connect((host, url.port_or_known_default().unwrap_or(443))).await;
    let stream = stream.map_err(|error| format!("could not connect: {error}"))?;
    let stream: Box<dyn Stream> = if url.scheme() == "https" {
        if let Some(authorization) = &server.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        Box::new(server.tls.connect(stream, host, &server.tls_options, &[]).await?)
    } else {
        Box::new(stream)
    };
    let request = request.body(Empty::<Bytes>::new()).map_err(|error| format!("invalid request: {error}"))?;
    let failed = |error: hyper::Error| format!("the request failed: {error}");
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(failed)?;
    // Dropping the set closes the connection, also after a timeout.
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let (head, body) = sender.send_request(request).await.map_err(failed)?.into_parts();
    let body = Limited::new(body, PAGE_BYTES_MAX).collect().await;
    let body = body.map_err(|error| format!("could not read the response: {error}"))?.to_bytes();
    let response: Value = serde_json::from_slice(&body).unwrap_or_default();
    if !head.status.is_success() {
        let message: String = response["message"].as_str().unwrap_or_default().chars().take(300).collect();
        return Err(format!("status {}: {message}", head.status));
    }
    if response["kind"] == "PodList" { Ok(response) } else { Err("the response is not a PodList".to_owned()) }
}
