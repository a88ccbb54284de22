//! The WAN wire format. Each request and its response use one QUIC stream.
//!
//! A message is a length, a postcard header and a payload. An HTTP response body follows its message until the stream
//! ends. The requester keeps its half of the stream open while it waits.

use std::borrow::Cow;
use std::io;
use std::sync::Arc;

use agent_core::peering::PeerHandshake;
use agent_core::wan::Server;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::fleet::SiblingRequest;
use crate::rpc::frame::{HEAD_BYTES_MAX, PAYLOAD_BYTES_MAX, ProxyAddress, open};
use crate::rpc::{DnsHead, HttpHead};

/// Servers that an envelope may name: one for each link of a way.
pub const THROUGH_MAX: usize = agent_core::wan::directory::LINKS_MAX;

/// What a stream begins with.
#[derive(Debug, Serialize, Deserialize)]
pub struct Envelope<'a> {
    /// The servers that it has to pass from here, the one that answers last. None: whoever reads it answers.
    pub through: Vec<Arc<str>>,
    /// The question.
    #[serde(borrow)]
    pub asks: WanRequest<'a>,
}

/// A question. Variants are only appended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum WanRequest<'a> {
    /// The first of a link: who opened it.
    #[serde(rename = "Greeting")]
    Handshake(Box<Handshake>),
    /// Everything that is known of the pool; the answer is the same from the other side.
    Exchange,
    /// A message of the pool, which has no answer.
    Pool,
    /// An HTTP request to the data centre that is asked; the payload is its body.
    #[serde(borrow)]
    Http(HttpHead<'a>),
    /// A DNS question about it; the payload is the packet.
    Dns {
        /// How it came, and how it is to be answered.
        head: DnsHead,
        /// Whether the addresses that are tagged `wan` are wanted (`translate_wan_addrs`).
        wan_addresses: bool,
    },
    /// A connection to a proxy of its service mesh. After the answer, the stream carries what the connection does.
    #[serde(borrow)]
    Proxy(ProxyAddress<'a>),
    /// The first of a link with a peer: who opened it.
    Peer(Box<PeerHandshake>),
    /// A request about site connections, from a server of the same datacenter. It is never relayed.
    Sibling(SiblingRequest),
}

impl WanRequest<'_> {
    /// Whether somebody waits for the answer who is no server.
    pub fn is_of_users(&self) -> bool {
        matches!(self, WanRequest::Http(_) | WanRequest::Dns { .. } | WanRequest::Proxy(_))
    }
}

/// Who has opened a link.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Handshake {
    /// The server.
    pub server: Server,
    /// Its cluster.
    pub cluster: Option<u128>,
    /// What lets its data centre in, if that was invited.
    pub invitation: Option<WanInvitation>,
}

/// An invitation, and what will prove the servers of the data centre that comes with it.
#[derive(Clone, Serialize, Deserialize)]
pub struct WanInvitation {
    /// The invitation ID.
    pub id: u64,
    /// The invitation secret.
    pub secret: [u8; 16],
    /// A certificate as DER.
    pub authority: Vec<u8>,
}

impl std::fmt::Debug for WanInvitation {
    /// Without the secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:x}", self.id)
    }
}

/// Writes a head and its payload.
pub async fn write<T: Serialize>(
    stream: &mut (impl AsyncWrite + Unpin + ?Sized),
    head: &T,
    payload: &[u8],
) -> io::Result<()> {
    write_together(stream, framed(head, payload.len())?, payload).await
}

/// Writes a head without payload, and behind it what follows on the stream.
pub async fn write_stream_head<T: Serialize>(
    stream: &mut (impl AsyncWrite + Unpin + ?Sized),
    head: &T,
    follows: &[u8],
) -> io::Result<()> {
    write_together(stream, framed(head, 0)?, follows).await
}

/// A message with its length, to which `payload_bytes` must be appended.
pub(super) fn framed<T: Serialize>(head: &T, payload_bytes: usize) -> io::Result<Vec<u8>> {
    let mut message = postcard::to_extend(head, vec![0; 4]).map_err(io::Error::other)?;
    let length = u32::try_from(message.len() - 4 + payload_bytes).map_err(io::Error::other)?;
    message[..4].copy_from_slice(&length.to_be_bytes());
    Ok(message)
}

/// What is short goes in one piece: each takes a packet of its own, and each packet may be lost.
async fn write_together(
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

/// Reads what [`write()`] has written, from a server that has proven who it is.
pub async fn read(stream: &mut (impl AsyncRead + Unpin + ?Sized)) -> io::Result<Bytes> {
    read_up_to(stream, HEAD_BYTES_MAX + PAYLOAD_BYTES_MAX).await
}

/// The same, up to so many bytes.
pub async fn read_up_to(stream: &mut (impl AsyncRead + Unpin + ?Sized), bytes_max: usize) -> io::Result<Bytes> {
    let length = stream.read_u32().await? as usize;
    if length > bytes_max {
        return Err(io::Error::other("the WAN message is too large"));
    }
    read_exactly(stream, length).await
}

/// Reads `length` bytes.
pub(super) async fn read_exactly(stream: &mut (impl AsyncRead + Unpin + ?Sized), length: usize) -> io::Result<Bytes> {
    let mut message = Vec::new();
    // Grows with what really comes.
    stream.take(length as u64).read_to_end(&mut message).await?;
    if message.len() < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(message.into())
}

/// Takes apart what was read.
pub fn taken<'a, T: Deserialize<'a>>(message: &'a Bytes) -> Result<(T, Bytes), String> {
    let (head, payload) = open(message).map_err(|error| error.to_string())?;
    Ok((head, message.slice_ref(payload)))
}

/// A refusal in the form of an answer.
pub fn refusal(why: String) -> crate::rpc::frame::ReplyHead<'static> {
    crate::rpc::frame::ReplyHead::Refused(Cow::Owned(why))
}
