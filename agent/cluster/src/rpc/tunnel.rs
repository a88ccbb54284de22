//! Mesh tunnels: after one request and response, a connection on port 8300 becomes a raw byte stream.
//!
//! Only servers have WAN connections, so proxies on client agents use tunnels to reach remote datacenters and peers.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use agent_core::encoding;
use agent_fleet_records::forward::Target;
use agent_runtime::accept::ConnectionSlot;
use agent_runtime::env::Stream;
use agent_runtime::silence;
use agent_tls::{PrefixedStream, VerifiedNames};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::frame::{Hello, ProxyAddress};
use super::pool::{CallError, Pool};
use super::server::{DRAIN_TIMEOUT, RequestHandler};
use super::wire::PREAMBLE;

/// The preamble of a tunnel, sent instead of the RPC preamble. To an agent without tunnel support, it looks like a
/// newer protocol version.
const TUNNEL_PREAMBLE: [u8; 8] = *b"lictor\nt";

/// The maximum size of the tunnel request and response, in bytes.
const MESSAGE_BYTES_MAX: u32 = 16 << 10;

/// The timeout for opening a tunnel, including the server's connection to the tunnel's target.
const OPEN_TIMEOUT: Duration = Duration::from_secs(12);

/// The size of the copy buffer in each direction.
const BUFFER_BYTES: usize = 16 << 10;

/// The destination of a tunnel. New variants must be appended at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TunnelTarget {
    /// The datacenter with this name.
    Datacenter(String),
    /// The peer cluster with this name.
    Peer(String),
    /// A port at a fleet site. The tunnel request still contains a [`ProxyAddress`], but the server ignores all of its
    /// fields except the token. The tunnel's data starts with a reply; read it with
    /// `agent_fleet::forward::read_reply`.
    Forward(PortForwardRequest),
}

/// An HTTP client's request for a connection to a port at a site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortForwardRequest {
    /// The name of the site.
    pub site: String,
    /// The host and port to connect to at the site.
    pub target: Target,
    /// The time after which the connection is closed.
    pub time_limit: Duration,
    /// The HTTP client's address; `None` on a Unix socket.
    pub client: Option<SocketAddr>,
}

/// A client agent's tunnel request.
#[derive(Serialize, Deserialize)]
struct TunnelRequest<'a> {
    hello: Hello,
    place: TunnelTarget,
    #[serde(borrow)]
    proxy: ProxyAddress<'a>,
}

/// The tunnel response: success, or the reason for the failure.
type TunnelResponse = Result<(), String>;

async fn write_message(stream: &mut (dyn Stream + '_), message: &impl Serialize) -> io::Result<()> {
    let encoded = postcard::to_vec(message).map_err(io::Error::other)?;
    let length = u32::try_from(encoded.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes()[..], &encoded].concat()).await?;
    stream.flush().await
}

async fn read_message(stream: &mut (dyn Stream + '_)) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await?;
    if length > MESSAGE_BYTES_MAX {
        return Err(io::Error::other("the mesh tunnel's handshake message is too large"));
    }
    let mut message = vec![0; length as usize];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

impl Pool {
    /// Opens a tunnel through a server to a proxy outside this datacenter.
    ///
    /// # Errors
    /// Returns a [`CallError`] if the server is unreachable, rejects the request or sends no valid response.
    pub async fn tunnel(
        &self,
        to: SocketAddr,
        place: &TunnelTarget,
        proxy: &ProxyAddress<'_>,
    ) -> Result<Box<dyn Stream>, CallError> {
        let lost = |error: io::Error| CallError::Lost(error.to_string());
        let opening = async {
            let mut stream = self.dial(to).await.map_err(CallError::NotSent)?;
            let question = TunnelRequest { hello: self.hello(), place: place.clone(), proxy: proxy.clone() };
            stream.write_all(&TUNNEL_PREAMBLE).await.map_err(lost)?;
            write_message(&mut *stream, &question).await.map_err(lost)?;
            // Only the server sees the progress on its WAN link, and limits that part itself.
            silence::report(Instant::now() + silence::UNMEASURED_PAUSE);
            let answer = read_message(&mut *stream).await.map_err(lost)?;
            match encoding::from_bytes::<TunnelResponse>(&answer) {
                Ok(Ok(())) => Ok(stream),
                Ok(Err(why)) => Err(CallError::Refused(why)),
                Err(error) => Err(CallError::Lost(error.to_string())),
            }
        };
        let late = |_| Err(CallError::Lost("timed out waiting for the server".to_owned()));
        silence::timeout(OPEN_TIMEOUT, opening).await.unwrap_or_else(late)
    }
}

/// Reads a connection's preamble. If the connection is a tunnel, serves the tunnel until it closes and returns `None`.
/// Otherwise returns the connection, for RPC.
pub(super) async fn serve_if_tunnel(
    handler: &Arc<RequestHandler>,
    (mut stream, slot): (Box<dyn Stream>, ConnectionSlot),
    proof: &VerifiedNames,
    untrusted_address: Option<IpAddr>,
    peer: Option<SocketAddr>,
    deadline: Instant,
    mut closing: watch::Receiver<bool>,
) -> Option<(Box<dyn Stream>, ConnectionSlot)> {
    let mut first = [0; PREAMBLE.len()];
    let stopped = async {
        // Ignore the error: it means that the server has stopped, so this connection must end too.
        let _ = closing.wait_for(|closing| *closing).await;
        sleep(DRAIN_TIMEOUT).await;
    };
    let read = tokio::select! {
        biased;
        read = timeout_at(deadline, stream.read_exact(&mut first)) => read,
        () = stopped => return None,
    };
    match read {
        Ok(Ok(_)) if first == TUNNEL_PREAMBLE => {
            if let Err(error) = serve_tunnel(handler, (stream, slot), proof, untrusted_address, deadline).await {
                tracing::debug!(%error, "could not open a mesh tunnel for a client agent's proxy");
            }
            None
        }
        Ok(Ok(_)) => Some((Box::new(PrefixedStream { first: Bytes::copy_from_slice(&first), stream }), slot)),
        // A peer that disconnects immediately was only probing the port.
        Ok(Err(_)) => None,
        Err(_) => {
            handler.record_rejection(peer, "the remote agent did not identify itself after connecting");
            None
        }
    }
}

async fn serve_tunnel(
    handler: &Arc<RequestHandler>,
    (mut stream, slot): (Box<dyn Stream>, ConnectionSlot),
    proof: &VerifiedNames,
    untrusted_address: Option<IpAddr>,
    deadline: Instant,
) -> io::Result<()> {
    let question = timeout_at(deadline, read_message(&mut *stream)).await??;
    let TunnelRequest { hello, place, proxy } = encoding::from_bytes(&question).map_err(io::Error::other)?;
    let opened = match handler.check_handshake(&hello, proof, untrusted_address) {
        Ok(_) => handler.serve.tunnel(place, proxy).await,
        Err(why) => Err(why),
    };
    let answer: TunnelResponse = opened.as_ref().map(drop).map_err(Clone::clone);
    write_message(&mut *stream, &answer).await?;
    if let Ok(mut far) = opened {
        // Release the connection slot, because an open tunnel carries service traffic, which `rpc_max_conns_per_client`
        // does not limit.
        drop(slot);
        tokio::select! {
            biased;
            copied = copy_bidirectional_with_sizes(&mut stream, &mut far, BUFFER_BYTES, BUFFER_BYTES) => return copied.map(drop),
            rejection = handler.identity.tls.wait_until_peer_is_rejected(proof.chain()) => return Err(io::Error::other(rejection)),
        }
    }
    Ok(())
}
