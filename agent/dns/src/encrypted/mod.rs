//! DNS over TLS, HTTPS and QUIC.
//!
//! ```text
//! connection_relay.rs  accepts TCP ── over loopback ──▶ hickory-server: TLS, HTTPS ── handler.rs ──┐
//! quic.rs              accepts QUIC ───────────────────────────────────────────────────────────────┴──▶ StreamHandler
//! ```
//!
//! Both listeners limit their connections with `slots.rs`. At the limit, a new connection evicts the oldest.
//!
//! hickory-server does not limit connections, so a proxy with a connection limit sits in front of it. hickory-server's
//! QUIC listener performs handshakes sequentially, so one stalled client would block all others. The agent therefore
//! has its own QUIC listener.

mod connection_relay;
mod handler;
mod quic;
mod slots;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use agent_runtime::task::SpawnBoxed;
use agent_tls::{PortTls, Protocols};
use hickory_server::Server;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::stream::{STREAM_IDLE_TIMEOUT, StreamHandler};
use handler::HickoryHandler;

/// The URL path of DNS over HTTPS. RFC 8484 does not prescribe a path, but clients assume this path.
const HTTPS_PATH: &str = "/dns-query";

/// The listen addresses of encrypted DNS. An empty list disables that protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncryptedDnsAddresses {
    /// DNS over TLS.
    pub tls: Vec<SocketAddr>,
    /// DNS over HTTPS.
    pub https: Vec<SocketAddr>,
    /// DNS over QUIC.
    pub quic: Vec<SocketAddr>,
}

impl EncryptedDnsAddresses {
    /// Whether all lists are empty.
    pub fn is_empty(&self) -> bool {
        let EncryptedDnsAddresses { tls, https, quic } = self;
        [tls, https, quic].into_iter().all(Vec::is_empty)
    }
}

/// The configuration of encrypted DNS.
#[derive(Clone, Debug, Default)]
pub struct EncryptedDns {
    /// The listen addresses.
    pub addresses: EncryptedDnsAddresses,
    /// The TLS state of the agent's HTTPS port. The encrypted DNS listeners present that port's certificate.
    pub certificate: Arc<PortTls>,
    /// The allowed TLS versions and cipher suites.
    pub protocols: Protocols,
}

/// Binds every address, and spawns the server tasks in `loops`. Returns each bound address with its protocol.
///
/// # Errors
/// An address cannot be bound. The error names the address.
pub(super) async fn start(
    settings: &EncryptedDns,
    answers: &StreamHandler,
    loops: &mut JoinSet<()>,
) -> io::Result<Vec<(&'static str, SocketAddr)>> {
    let EncryptedDns { addresses, certificate, protocols } = settings;
    let mut bound = Vec::new();
    if addresses.is_empty() {
        return Ok(bound);
    }
    let mut server = Server::new(HickoryHandler(answers.clone()));
    for (protocol, alpn, address) in addresses
        .tls
        .iter()
        .map(|address| ("tls", &b"dot"[..], address))
        .chain(addresses.https.iter().map(|address| ("https", &b"h2"[..], address)))
    {
        let context = |error| listen_error(protocol, *address, error);
        let listener = TcpListener::bind(address).await.map_err(context)?;
        let behind = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(context)?;
        bound.push((protocol, listener.local_addr().map_err(context)?));
        loops.spawn_boxed(connection_relay::relay(listener, behind.local_addr().map_err(context)?));
        let tls = certificate.build_config_with_same_certificate(alpn, protocols).map_err(io::Error::other)?;
        match protocol {
            "tls" => server.register_tls_listener_with_tls_config(behind, STREAM_IDLE_TIMEOUT, tls)?,
            _ => {
                server.register_https_listener_with_tls_config(
                    behind,
                    STREAM_IDLE_TIMEOUT,
                    tls,
                    None,
                    HTTPS_PATH.to_owned(),
                )?;
            }
        }
    }
    for address in &addresses.quic {
        let context = |error| listen_error("quic", *address, error);
        let tls = certificate
            .build_config_with_same_certificate(b"doq", &Protocols { tls13_only: true, ..Protocols::default() })
            .map_err(io::Error::other)?;
        let endpoint = quic::listen(*address, tls).map_err(context)?;
        bound.push(("quic", endpoint.local_addr().map_err(context)?));
        loops.spawn_boxed(quic::serve(endpoint, answers.clone()));
    }
    if !addresses.tls.is_empty() || !addresses.https.is_empty() {
        loops.spawn_boxed(async move {
            if let Err(error) = server.block_until_done().await {
                tracing::error!(%error, "the DNS over TLS and HTTPS server has stopped");
            }
        });
    }
    Ok(bound)
}

fn listen_error(protocol: &str, address: SocketAddr, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("could not listen for DNS over {protocol} on {address}: {error}"))
}
