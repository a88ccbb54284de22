//! The heads of RPC requests and responses.
//!
//! A head is small and describes the payload that follows. `wire.rs` defines the framing, bounds all input, and rejects
//! other protocol versions.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::sync::Arc;

use agent_raft::Rpc;
use agent_raft::wire::MESSAGE_BYTES_MAX;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::wire::PROTOCOL_VERSION;

/// The largest head, in bytes: HTTP headers are at most 16 KiB.
pub const HEAD_BYTES_MAX: usize = 64 << 10;

/// The largest payload that is held in memory, in bytes.
pub const PAYLOAD_BYTES_MAX: usize = MESSAGE_BYTES_MAX;

/// The type and parameters of a request. Variants are only appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Head<'a> {
    /// The first request of every connection.
    Hello(Hello),
    /// A message for Raft; the payload is the message.
    Raft(Rpc),
    /// An HTTP request; the payload is its body.
    #[serde(borrow)]
    Http(HttpHead<'a>),
    /// A DNS question; the payload is the packet.
    Dns(DnsHead),
    /// An agent's own records in the catalog.
    Catalog(CatalogHead),
    /// Who asks wants a certificate; the payload says why it may have one. The first request of its connection.
    #[serde(rename = "Enrol")]
    Enroll,
    /// A DNS question, by a token.
    DnsAs(&'a str, DnsHead),
    /// An agent's own records in the catalog, by a token.
    CatalogAs(&'a str, CatalogHead),
}

/// The identity of the agent that opens a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The data centre, which must be ours.
    pub datacenter: String,
    /// The node name, for logs.
    pub node: String,
    /// The cluster, which must be ours if both know one.
    pub cluster: Option<u128>,
}

/// An HTTP request without its body.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpHead<'a> {
    /// The method.
    pub method: &'a str,
    /// Path and query, percent-encoded.
    #[serde(borrow)]
    pub uri: Cow<'a, str>,
    /// The token; empty for none.
    pub token: &'a str,
    /// The node of the agent that was asked.
    pub agent: &'a str,
    /// Who asked it; `None` on a Unix socket.
    pub peer: Option<SocketAddr>,
}

/// The mesh proxy that a tunnel connects to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyAddress<'a> {
    /// The service that it stands for.
    #[serde(borrow)]
    pub service: Cow<'a, str>,
    /// Its host as the catalog has it.
    #[serde(borrow)]
    pub host: Cow<'a, str>,
    /// Its port.
    pub port: u16,
    /// The token of whoever asks; empty for none.
    #[serde(borrow)]
    pub token: Cow<'a, str>,
}

impl ProxyAddress<'_> {
    /// Copies the borrowed fields.
    pub fn into_owned(self) -> ProxyAddress<'static> {
        let owned = |text: Cow<'_, str>| Cow::Owned(text.into_owned());
        ProxyAddress { service: owned(self.service), host: owned(self.host), port: self.port, token: owned(self.token) }
    }
}

/// An anti-entropy request for an agent's own records. Variants are only appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogHead {
    /// Write the command in the payload, a registration or its end. The answer is a `Result<Reply, WriteError>`.
    Write,
    /// The records of a node, once their index is past `past`. The answer is a `Result<(Index, Remote), ReadError>`.
    Read {
        /// The node.
        node: String,
        /// The index that is known; zero answers at once.
        past: u64,
    },
    /// Gives the leader a node's status, for the report of a site. The response comes when the node should send it again.
    Status {
        /// The node.
        node: String,
        /// Whether a server has forwarded the request, so that it must not be forwarded again.
        is_forwarded: bool,
    },
}

/// How a DNS question came to a client agent, and how that agent wants it answered. The payload is the packet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsHead {
    /// Whether it came over TCP: then the answer may be long.
    pub tcp: bool,
    /// The client's policy, as `agent_dns::policy` writes it.
    pub policy: Arc<[u8]>,
    /// What the client found out after a [`DnsReply::Resolve`]. It is used for this answer and nothing else.
    pub resolved: Option<RecursorResponses>,
}

/// The responses of a client agent's recursors for external names in an answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecursorResponses {
    /// Repeats the order of instances.
    pub seed: u64,
    /// Names and the recursors' packets about them, which are empty if there was none.
    pub replies: Vec<(String, Vec<u8>)>,
}

/// The type of a server's response to a DNS question.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DnsReply {
    /// The payload is the answer; without one the question deserves none.
    Whole,
    /// Not in the catalog, and perhaps elsewhere: ask your recursors. There is no payload.
    Recurse,
    /// The answer points to names outside of the domain, and is the payload as far as it goes without them: ask your
    /// recursors, and then again with what they said.
    Resolve {
        /// The names.
        names: Vec<String>,
        /// For [`RecursorResponses::seed`].
        seed: u64,
    },
}

/// The type and parameters of a response. Variants are only appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplyHead<'a> {
    /// Done; the payload is the answer.
    Done,
    /// Not acted upon, and why.
    #[serde(borrow)]
    Refused(Cow<'a, str>),
    /// An HTTP response; the payload is its body.
    Http {
        /// The status.
        status: u16,
        /// The headers.
        headers: Vec<(&'a str, &'a [u8])>,
    },
    /// A DNS answer; the payload is as it says.
    Dns(DnsReply),
}

/// A DNS question for a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsQuestion {
    /// How it came, and how it is to be answered.
    pub head: DnsHead,
    /// The packet. Its first two bytes, the id, say nothing: two packets may be the same but for them.
    pub packet: Bytes,
}

/// A server's response to a [`DnsQuestion`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsAnswer {
    /// What the packet is.
    pub head: DnsReply,
    /// The packet, as [`DnsReply`] says. The client puts the id of its question into it.
    pub packet: Bytes,
}

/// Why a frame or message could not be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// It is of a version that this build does not speak.
    #[error(
        "the peer uses RPC protocol version {0}, but this agent uses version {PROTOCOL_VERSION}: upgrade the older agent"
    )]
    Version(u8),
    /// It is something else altogether.
    #[error("the peer does not speak lictor's RPC protocol")]
    Foreign,
    /// A TLS handshake reached a server without a certificate.
    #[error("the remote agent requested TLS for an RPC connection, but this server has no certificate yet")]
    UnexpectedTls,
    /// It is larger than allowed.
    #[error("RPC message is larger than {0} bytes")]
    TooLarge(usize),
    /// It makes no sense.
    #[error("RPC message cannot be decoded: {0}")]
    Damaged(String),
    /// The connection broke.
    #[error("RPC connection failed: {0}")]
    Broken(String),
    /// Nothing came for so long that nobody can be there.
    #[error("the remote agent stopped responding on the RPC connection")]
    Silent,
}

/// The head of a message, and the payload behind it.
///
/// # Errors
/// It makes no sense, or is too long.
pub fn open<'a, T: Deserialize<'a>>(message: &'a [u8]) -> Result<(T, &'a [u8]), FrameError> {
    let (head, payload) = postcard::take_from_bytes(message).map_err(|why| FrameError::Damaged(why.to_string()))?;
    if message.len() - payload.len() > HEAD_BYTES_MAX {
        return Err(FrameError::TooLarge(HEAD_BYTES_MAX));
    }
    Ok((head, payload))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_head_is_read_with_what_follows_unless_it_is_too_long() {
        let refused = |size: usize| postcard::to_allocvec(&ReplyHead::Refused("a".repeat(size).into())).unwrap();
        let message = [refused(2), b"payload".to_vec()].concat();
        assert_eq!(open(&message), Ok((ReplyHead::Refused("aa".into()), b"payload".as_slice())));
        assert_eq!(open::<ReplyHead<'_>>(&refused(HEAD_BYTES_MAX)), Err(FrameError::TooLarge(HEAD_BYTES_MAX)));
        assert!(matches!(open::<ReplyHead<'_>>(&[9]), Err(FrameError::Damaged(_))));
    }
}
