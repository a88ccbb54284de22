//! Tunnels proxy connections to and from other datacenters and peers.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::rpc::frame::ProxyAddress;
use agent_compat::go::{encode_query, escape_path};
use agent_core::wan::target::RemoteTarget;
use agent_http::message::Request;
use agent_http::message::authorize::{Access, Authorizer, DENIED, Resource};
use agent_http::message::response::Content;
use agent_runtime::dial::{connect, joined};
use agent_runtime::env::Stream;
use bytes::Bytes;
use hyper::{HeaderMap, Method, StatusCode};
use serde_json::Value;

use crate::{ServerApi, respond_to_agent};

/// How long a proxy may take to accept one.
const CONNECT_TIME: Duration = Duration::from_secs(3);

/// Opens a connection to a proxy for another data centre or for a peer, if the catalog has it and whoever asks may see it.
///
/// # Errors
/// There is no such proxy; or it does not answer.
pub async fn open(
    api: Arc<ServerApi>,
    peer: Option<Arc<str>>,
    to: &ProxyAddress<'_>,
) -> Result<Box<dyn Stream>, String> {
    let ProxyAddress { service, host, port, token } = to;
    if host.contains(['"', '\\', '`']) {
        return Err(format!("{host:?} is not a valid host"));
    }
    let at_host = format!(r#"Service.Address == "{host}" or (Service.Address == "" and Node.Address == "{host}")"#);
    let query =
        [("stale".to_owned(), String::new()), ("filter".to_owned(), format!("Service.Port == {port} and ({at_host})"))];
    let uri = format!("/v1/health/connect/{}?{}", escape_path(service).replace('/', "%2F"), encode_query(&query));
    let uri = uri.parse().map_err(|_| format!("{service:?} is not a valid service name"))?;
    let request =
        Request::new(Method::GET, &uri, &HeaderMap::new(), Bytes::new(), None).map_err(|error| error.to_string())?;
    let authorizer = Authorizer::new(token.clone().into_owned());
    let request = Request { authorizer, is_remote_origin: true, of_peer: peer, ..request };
    let env = api.env.clone();
    let response = respond_to_agent(api, request).await;
    let Content::Whole(body) = response.body else { return Err("unexpected streaming response".to_owned()) };
    if response.status != StatusCode::OK {
        return Err(String::from_utf8_lossy(&body).into_owned());
    }
    let found: Value = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
    if found.as_array().is_none_or(Vec::is_empty) {
        return Err(format!("{service} has no proxy at {host}:{port}"));
    }
    connect(&env, &joined(host, port), CONNECT_TIME).await
}

/// Opens a connection to a proxy far away.
///
/// Another data centre decides by the token. A peer is sent none: whoever may not see services of that name here is refused here.
///
/// # Errors
/// The token is unknown or does not suffice; or there is no way to the proxy.
pub async fn open_far(
    api: &ServerApi,
    to: RemoteTarget<'_>,
    proxy: &ProxyAddress<'_>,
) -> Result<Box<dyn Stream>, String> {
    let mut proxy = proxy.clone();
    if matches!(to, RemoteTarget::Peer(_)) {
        let rights = api.access.resolve(&api.store, &proxy.token).await.map_err(|error| error.to_string())?;
        if !rights.is_none_or(|known| known.rights.allows(Access::Read, Resource::Service(&proxy.service))) {
            return Err(DENIED.to_owned());
        }
        proxy.token = Cow::Borrowed("");
    }
    api.wan.proxy(to, &proxy).await.map_err(|error| error.to_string())
}
