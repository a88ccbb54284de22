//! The WAN wire format. Each request and its response use one QUIC stream.
//!
//! A message is a length, a postcard header and a payload. An HTTP response body follows its message until the stream
//! ends. The requester keeps its half of the stream open while it waits.

use std::borrow::Cow;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use agent_fleet_records::release::transfer::{ChunkLookupScope, ChunkRequest};
use agent_fleet_records::report::ConnectionDetails;
use agent_mesh_rules::peering::PeerHandshake;
use agent_wan_rules::Server;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::rpc::frame::{FrameError, HEAD_BYTES_MAX, PAYLOAD_BYTES_MAX, ProxyAddress, split_head_and_payload};
use crate::rpc::{DnsHead, HttpHead};

/// The maximum number of servers in `RequestEnvelope::through`: one for each hop of a route.
pub(crate) const ROUTE_HOPS_MAX: usize = agent_wan_rules::directory::ROUTE_HOPS_MAX;

/// The first message of a stream.
#[derive(Debug, Serialize, Deserialize)]
pub struct RequestEnvelope<'a> {
    /// The remaining servers on the route, ending with the server that responds. If the list is empty, the receiver
    /// responds.
    pub through: Vec<Arc<str>>,
    /// What the sender asks the responding server to do.
    #[serde(borrow)]
    pub asks: WanRequest<'a>,
}

/// A WAN request. New variants must be appended at the end.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum WanRequest<'a> {
    /// The first request of a connection, which identifies the dialing server.
    #[serde(rename = "Greeting")]
    Handshake(Box<Handshake>),
    /// The sender's full pool state. The response is the receiver's full pool state.
    Exchange,
    /// A gossip message of the WAN pool. It has no response.
    Pool,
    /// An HTTP request to the target datacenter; the payload is its body.
    #[serde(borrow)]
    Http(HttpHead<'a>),
    /// A DNS question about the target datacenter; the payload is the packet.
    Dns {
        /// Whether the question arrived over TCP, and the DNS settings that affect the answer.
        head: DnsHead,
        /// Whether to return the addresses tagged `wan` (`translate_wan_addrs`).
        wan_addresses: bool,
    },
    /// A connection to a mesh proxy in the target datacenter. After the response, the stream carries the connection's
    /// data.
    #[serde(borrow)]
    Proxy(ProxyAddress<'a>),
    /// The first request of a peering connection, which identifies the dialing peer.
    Peer(Box<PeerHandshake>),
    /// A request about site connections, from a server of the same datacenter. It is never relayed.
    Sibling(SiblingRequest),
    /// A ping, whose payload may be a NAT probe or a request to knock back.
    Ping,
    /// Subscribes to the receiver's records of other datacenters. After the response, each message has a name, and
    /// its record as JSON. The payload, and each later message of the subscriber, has the fingerprints of its own.
    Datacenters,
    /// Asks whether a new datacenter may have this name. A hub refuses if one of its sites has it.
    CheckName(String),
    /// The only request of a connection on which a secondary datacenter fetches its tokens.
    Enroll(Box<WanInvitation>),
    /// A stream between a hub and a datacenter that it manages. The payload says what for, and both sides then send.
    Fleet,
}

impl WanRequest<'_> {
    /// Whether the request is made on behalf of a client rather than a server. Replication, which reads the changes
    /// `since` an index, continues while a datacenter is idle.
    pub(crate) fn is_on_behalf_of_client(&self) -> bool {
        match self {
            WanRequest::Http(head) => !head.uri.contains("since="),
            other => matches!(other, WanRequest::Dns { .. } | WanRequest::Proxy(_)),
        }
    }
}

/// A request from another server of this datacenter. New variants must be appended at the end.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum SiblingRequest {
    /// Subscribes to the list of site connections that the responding server holds. That server sends the current list,
    /// and then each change.
    Subscribe,
    /// Asks the receiver to open a new stream to the named site or hub, and to relay the rest of this stream over it.
    Relay(String),
    /// Asks the receiver to check its connection to a site, and to close it if it is dead.
    Challenge(DuplicateConnectionCheck),
    /// Subscribes to site reports. The responding server sends all reports that it has, and then each new report.
    Reports,
    /// Asks the receiver to fetch and return a new report from a site that is connected to the receiver.
    RefreshReport(String),
    /// Subscribes to site values. The responding server sends all values that it has, and then each new batch.
    Values,
    /// Requests a chunk of a release file.
    ReleaseChunk(ChunkRequest, ChunkLookupScope),
    /// Lists the devices that the receiver has rejected for one site, or for all sites if the name is empty.
    RejectedDevices(String),
}

/// A request to check whether a site's new connection to the hub is a duplicate.
///
/// It is sent to the hub server that holds the site's older connection. The new connection is a duplicate if the older
/// one belongs to another process and still works.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DuplicateConnectionCheck {
    /// The name of the site.
    pub site: String,
    /// The random ID of the process that opened the site's new connection.
    pub instance: u64,
    /// The source address of the site's new connection.
    pub address: SocketAddr,
}

impl DuplicateConnectionCheck {
    /// Describes a new connection of `site`.
    pub fn new(site: &str, presence: &ConnectionDetails) -> DuplicateConnectionCheck {
        DuplicateConnectionCheck { site: site.to_owned(), instance: presence.instance, address: presence.address }
    }
}

/// The identity of the server that opened a WAN connection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Handshake {
    /// The server that opened the connection.
    pub server: Server,
    /// The server's cluster ID.
    pub cluster: Option<u128>,
    /// The invitation that admits the server's datacenter, if it was invited.
    pub invitation: Option<WanInvitation>,
}

/// An invitation, and the CA that will authenticate the invited datacenter's servers.
#[derive(Clone, Serialize, Deserialize)]
pub struct WanInvitation {
    /// The invitation ID.
    pub id: u64,
    /// The invitation secret.
    pub secret: [u8; 16],
    /// The CA certificate, in DER.
    pub authority: Vec<u8>,
}

impl std::fmt::Debug for WanInvitation {
    /// Omits the secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:x}", self.id)
    }
}

/// Writes a message that consists of the header `head` and `payload`.
pub async fn write_message<T: Serialize>(
    stream: &mut (impl AsyncWrite + Unpin + ?Sized),
    head: &T,
    payload: &[u8],
) -> io::Result<()> {
    write_message_with_data(stream, encode_message_head(head, payload.len())?, payload).await
}

/// Writes `head` as a message without a payload, and then the first bytes of the stream's raw data. Those bytes are
/// passed in `follows`.
pub async fn write_stream_head<T: Serialize>(
    stream: &mut (impl AsyncWrite + Unpin + ?Sized),
    head: &T,
    follows: &[u8],
) -> io::Result<()> {
    write_message_with_data(stream, encode_message_head(head, 0)?, follows).await
}

/// Encodes the length prefix and the head of a message. The caller must append a payload of `payload_bytes` bytes.
pub fn encode_message_head<T: Serialize>(head: &T, payload_bytes: usize) -> io::Result<Vec<u8>> {
    let mut message = postcard::serialize_with_flavor(head, vec![0; 4]).map_err(io::Error::other)?;
    let length = u32::try_from(message.len() - 4 + payload_bytes).map_err(io::Error::other)?;
    message[..4].copy_from_slice(&length.to_be_bytes());
    Ok(message)
}

/// Writes a message and the data that follows it. Small data is sent in the same write as the message, because a second
/// write would need a second packet, which could also be lost.
async fn write_message_with_data(
    stream: &mut (impl AsyncWrite + Unpin + ?Sized),
    mut message: Vec<u8>,
    more: &[u8],
) -> io::Result<()> {
    if more.len() < 16 << 10 {
        message.extend_from_slice(more);
        return stream.write_all(&message).await;
    }
    stream.write_all(&message).await?;
    stream.write_all(more).await
}

/// Reads a message written by [`write_message()`], from an authenticated server.
pub async fn read_message(stream: &mut (impl AsyncRead + Unpin + ?Sized)) -> io::Result<Bytes> {
    read_message_up_to(stream, HEAD_BYTES_MAX + PAYLOAD_BYTES_MAX).await
}

/// Reads a message of at most `bytes_max` bytes.
pub async fn read_message_up_to(stream: &mut (impl AsyncRead + Unpin + ?Sized), bytes_max: usize) -> io::Result<Bytes> {
    let length = stream.read_u32().await? as usize;
    if length > bytes_max {
        return Err(io::Error::other("the WAN message is too large"));
    }
    read_exactly(stream, length).await
}

/// Reads `length` bytes.
pub async fn read_exactly(stream: &mut (impl AsyncRead + Unpin + ?Sized), length: usize) -> io::Result<Bytes> {
    let mut message = Vec::new();
    // Let the buffer grow as bytes arrive, instead of allocating `length` bytes in advance.
    stream.take(length as u64).read_to_end(&mut message).await?;
    if message.len() < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(message.into())
}

/// Splits a message into its head and payload.
pub fn split_message<'a, T: Deserialize<'a>>(message: &'a Bytes) -> Result<(T, Bytes), FrameError> {
    let (head, payload) = split_head_and_payload(message)?;
    Ok((head, message.slice_ref(payload)))
}

/// Builds a rejection response.
pub(crate) fn refusal_head(why: String) -> crate::rpc::frame::ReplyHead<'static> {
    crate::rpc::frame::ReplyHead::Refused(Cow::Owned(why))
}
