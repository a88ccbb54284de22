//! Binds the listeners of the HTTP API.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use agent_runtime::env::{Env, ListenAddress, Listener};
use agent_tls::PortTls;

use super::{AgentError, Settings, certificates, unix_socket};

/// The bound listeners, which are not served yet.
pub(super) struct Listeners {
    pub http: Vec<Box<dyn Listener>>,
    pub https: Vec<Box<dyn Listener>>,
    /// The certificate for HTTPS and encrypted DNS.
    pub https_tls: Arc<PortTls>,
}

impl Listeners {
    pub async fn bind(settings: &Settings, env: &Env) -> Result<Listeners, AgentError> {
        let http = listen(settings, env).await?;
        let https_tls = certificates::load_https_tls(settings).await;
        let https = listen_with_tls(settings, env, &https_tls).await?;
        Ok(Listeners { http, https, https_tls })
    }
}

pub(super) fn listener_addresses(listeners: &[Box<dyn Listener>]) -> Vec<ListenAddress> {
    listeners.iter().map(|found| found.local_address()).collect()
}

async fn listen(settings: &Settings, env: &Env) -> Result<Vec<Box<dyn Listener>>, AgentError> {
    let mut listeners = listen_on("HTTP", &settings.config.network.http, settings, env).await?;
    if let Some(address) = settings.config.network.http_extra_loopback {
        match env.network.listen(&ListenAddress::Tcp(address)).await {
            Ok(listener) => listeners.push(listener),
            Err(error) => warn_loopback_unavailable("HTTP", address, &error),
        }
    }
    Ok(listeners)
}

async fn listen_on(
    what: &'static str,
    addresses: &[ListenAddress],
    settings: &Settings,
    env: &Env,
) -> Result<Vec<Box<dyn Listener>>, AgentError> {
    let mut listeners = Vec::new();
    for address in addresses {
        let refused = |error| AgentError::Listen { what, address: address.clone(), error };
        unix_socket::remove_stale_socket(address).await.map_err(refused)?;
        listeners.push(env.network.listen(address).await.map_err(refused)?);
        unix_socket::set_socket_permissions(address, &settings.config.unix_sockets).await.map_err(refused)?;
    }
    Ok(listeners)
}

/// The response that Go's HTTPS server sends to a plaintext client.
const RESPONSE_TO_PLAINTEXT_CLIENT: &str =
    "HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";

async fn listen_with_tls(
    settings: &Settings,
    env: &Env,
    tls: &Arc<PortTls>,
) -> Result<Vec<Box<dyn Listener>>, AgentError> {
    let listeners = listen_on("HTTPS", &settings.config.network.https, settings, env).await?;
    let timeout = settings.config.https_tls.handshake_timeout;
    Ok(listeners
        .into_iter()
        .map(|listener| tls.wrap_listener(listener, timeout, RESPONSE_TO_PLAINTEXT_CLIENT))
        .collect())
}

/// Logs that the optional IPv6 loopback listener could not be bound. The agent adds that listener if no listen address
/// is configured.
///
/// The failure is not fatal, because the port may simply belong to another process.
pub(super) fn warn_loopback_unavailable(what: &str, address: SocketAddr, error: &io::Error) {
    tracing::warn!(%address, %error, "could not listen for {what} on this loopback address; continuing on the agent's other addresses");
}
