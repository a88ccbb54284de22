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
use agent_core::encoding;

/// The maximum size of a head, in bytes. A head must have space for a request's HTTP headers, which are limited to 16
/// KiB.
pub const HEAD_BYTES_MAX: usize = 64 << 10;

/// The maximum size of a payload that is held in memory, in bytes.
pub const PAYLOAD_BYTES_MAX: usize = MESSAGE_BYTES_MAX;

/// The type and parameters of a request. Add new variants only at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestHead<'a> {
    /// The first request of every connection.
    Hello(Hello),
    /// A message for Raft; the payload is the message.
    Raft(Rpc),
    /// An HTTP request; the payload is its body.
    #[serde(borrow)]
    Http(HttpHead<'a>),
    /// A DNS question; the payload is the packet.
    Dns(DnsHead),
    /// A request for an agent's own catalog records.
    Catalog(CatalogRequestHead),
    /// A certificate request; the payload contains the credential. This request must be the first on its connection.
    #[serde(rename = "Enrol")]
    Enroll,
    /// A DNS question with a token.
    DnsAs(&'a str, DnsHead),
    /// Like `Catalog`, but authorized with the ACL token in the first field.
    CatalogAs(&'a str, CatalogRequestHead),
    /// A request for node tokens. The caller's certificate identifies the node.
    NodeTokens,
    /// Offers or fetches a new gossip key. See [`crate::gossip::key_transfer`].
    GossipKey,
}

/// The identity of the agent that opens a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The datacenter, which must match the server's.
    pub datacenter: String,
    /// The node name, for logs.
    pub node: String,
    /// The cluster ID of the connecting agent. If the server also has a cluster ID, the two IDs must match.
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
    /// The node name of the agent that received the request. Only an agent's own call may leave it empty.
    pub agent: &'a str,
    /// The HTTP client's address; `None` on a Unix socket, and for background work.
    pub peer: Option<SocketAddr>,
}

/// The mesh proxy that a tunnel connects to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyAddress<'a> {
    /// The proxy's destination service.
    #[serde(borrow)]
    pub service: Cow<'a, str>,
    /// The proxy's host, as registered in the catalog.
    #[serde(borrow)]
    pub host: Cow<'a, str>,
    /// The proxy's port.
    pub port: u16,
    /// The ACL token that authorizes the caller to open the tunnel; empty for none.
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

/// An anti-entropy request for an agent's own records. Add new variants only at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogRequestHead {
    /// Writes the registration or deregistration in the payload. The response is a `Result<Reply, WriteError>`.
    Write,
    /// Reads a node's records once their index exceeds `past`. The response is a
    /// `Result<(Index, CatalogNodeRecords), ReadError>`.
    Read {
        /// The node.
        node: String,
        /// The last known index; zero requests an immediate response.
        past: u64,
    },
    /// Sends a node's status to the leader, which uses it in the site's report. The leader delays the response until
    /// the node should send its status again.
    Status {
        /// The node.
        node: String,
        /// Whether a server has already forwarded the request. A request must not be forwarded twice.
        is_forwarded: bool,
    },
    /// Sends the leader the selected values of a node's checks. The values are destined for the site's hub.
    Values {
        /// The node.
        node: String,
        /// Whether a server has already forwarded the request. A request must not be forwarded twice.
        is_forwarded: bool,
    },
    /// Polls the leader for the node's next diagnostic query, which arrives in the response. The request also delivers
    /// the node's reply to the previous query, if there is one.
    Diagnostics {
        /// The node.
        node: String,
        /// Whether a server has already forwarded the request. A request must not be forwarded twice.
        is_forwarded: bool,
    },
    /// Asks a server to deliver the leader's message with one of its `notify` blocks.
    Notify {
        /// The name of the block.
        notifier: String,
    },
}

/// The parameters of a DNS question that a client agent forwards: the transport, and the agent's DNS settings. The
/// payload is the DNS packet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsHead {
    /// Whether the question arrived over TCP, which allows a longer answer.
    pub tcp: bool,
    /// The client agent's DNS settings that affect the answer, as encoded by `agent_dns::policy`.
    pub policy: Arc<[u8]>,
    /// The results of the external lookups, if the client agent is repeating its question after a
    /// [`DnsReply::Resolve`]. The server uses these results only for its answer to this one question.
    pub resolved: Option<RecursorResponses>,
}

/// The responses from a client agent's recursors. A server's DNS answer can refer to external names. The client agent
/// resolves those names, and sends these responses to the server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecursorResponses {
    /// The random seed that ordered the service instances in the server's partial answer. The server uses the seed to
    /// reproduce that order.
    pub seed: u64,
    /// Each name with the recursor's response packet. The packet is empty if no recursor responded.
    pub replies: Vec<(String, Vec<u8>)>,
}

/// The type of a server's response to a DNS question.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DnsReply {
    /// The response's payload is the complete DNS answer. If it is empty, the client agent sends no answer.
    Whole,
    /// The name is not in the catalog, so the client agent should query its recursors. There is no payload.
    Recurse,
    /// The answer is incomplete, because it refers to names outside the domain. The payload is the partial answer. The
    /// client agent should resolve the names with its recursors, and repeat the question with their responses.
    Resolve {
        /// The external names that the client agent should look up with its recursors to complete the answer.
        names: Vec<String>,
        /// The random seed with which the server shuffled the service instances in its answer. Send it back in
        /// [`RecursorResponses::seed`], so that the server can repeat that order.
        seed: u64,
    },
}

/// The type and parameters of a response. Add new variants only at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplyHead<'a> {
    /// Success; the payload is the response.
    Done,
    /// The request was not processed, for this reason.
    #[serde(borrow)]
    Refused(Cow<'a, str>),
    /// An HTTP response; the payload is its body.
    Http {
        /// The status.
        status: u16,
        /// The headers.
        headers: Vec<(&'a str, &'a [u8])>,
    },
    /// A response to a DNS question. The `DnsReply` variant says whether the payload is a complete answer, a partial
    /// answer or absent.
    Dns(DnsReply),
}

/// A DNS question for a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsQuestion {
    /// The question's transport, and the client agent's DNS settings that affect the answer.
    pub head: DnsHead,
    /// The DNS packet. The first 2 bytes are the ID, which may differ between equivalent packets.
    pub packet: Bytes,
}

/// A server's response to a [`DnsQuestion`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsAnswer {
    /// The type of the response.
    pub head: DnsReply,
    /// The packet, as described by [`DnsReply`]. The client agent sets the packet's ID to the ID of the question.
    pub packet: Bytes,
}

/// Why a frame or message could not be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The peer uses an unsupported protocol version.
    #[error(
        "the peer uses RPC protocol version {0}, but this agent uses version {PROTOCOL_VERSION}: upgrade the older agent"
    )]
    Version(u8),
    /// The peer uses a different protocol.
    #[error("the peer does not speak lictor's RPC protocol")]
    Foreign,
    /// The peer started a TLS handshake, but the server has no certificate.
    #[error("the remote agent requested TLS for an RPC connection, but this server has no certificate yet")]
    UnexpectedTls,
    /// The message exceeds the size limit.
    #[error("RPC message is larger than {0} bytes")]
    TooLarge(usize),
    /// The message is malformed.
    #[error("RPC message cannot be decoded: {0}")]
    Damaged(String),
    /// The connection broke.
    #[error("RPC connection failed: {0}")]
    Broken(String),
    /// The peer missed the keep-alive deadline.
    #[error("the remote agent stopped responding on the RPC connection")]
    Silent,
}

/// Splits a message into its head and payload.
///
/// # Errors
/// The head is malformed or too large.
pub fn split_head_and_payload<'a, T: Deserialize<'a>>(message: &'a [u8]) -> Result<(T, &'a [u8]), FrameError> {
    let (head, payload) = encoding::take_from_bytes(message).map_err(|why| FrameError::Damaged(why.to_string()))?;
    if message.len() - payload.len() > HEAD_BYTES_MAX {
        return Err(FrameError::TooLarge(HEAD_BYTES_MAX));
    }
    Ok((head, payload))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_with_an_oversized_or_damaged_head_is_rejected() {
        let refused = |size: usize| postcard::to_vec(&ReplyHead::Refused("a".repeat(size).into())).unwrap();
        let message = [refused(2), b"payload".to_vec()].concat();
        assert_eq!(split_head_and_payload(&message), Ok((ReplyHead::Refused("aa".into()), b"payload".as_slice())));
        assert_eq!(
            split_head_and_payload::<ReplyHead<'_>>(&refused(HEAD_BYTES_MAX)),
            Err(FrameError::TooLarge(HEAD_BYTES_MAX))
        );
        assert!(matches!(split_head_and_payload::<ReplyHead<'_>>(&[9]), Err(FrameError::Damaged(_))));
    }
}
