//! The messages of a site connection, encoded with postcard. New enum variants must be appended at the end.
//!
//! The site sends [`Hello`] on the first stream, and the hub responds with a [`HandshakeResponse`]. Every later stream,
//! in either direction, starts with a [`SiteRequest`]. No message has a field for an ACL token.

use std::fmt;
use std::net::SocketAddr;

use agent_core::ca::pinned::PinnedCa;
use agent_core::digest::Digest;
use agent_core::sites::INVALID_SITE_NAME;
use agent_core::sites::caller::Caller;
use agent_core::state::tables::UnixMs;
use serde::{Deserialize, Serialize};

use super::delivery::{BundleVersion, ChunkId};
use super::forward::ForwardRequest;

/// A server's description of itself, sent to the other end of the connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServerInfo {
    /// The node name.
    pub node: String,
    /// The lictor version.
    pub version: String,
    /// The ID of the server's Raft cluster in hexadecimal. Indexes of different clusters cannot be compared.
    pub cluster: String,
}

impl ServerInfo {
    /// Whether the fields are safe to store and to print.
    pub fn is_valid(&self) -> bool {
        let is_word = |text: &str| text.len() <= 64 && text.bytes().all(|byte| byte.is_ascii_graphic());
        is_word(&self.version)
            && is_word(&self.cluster)
            && agent_core::ca::enrollment::check_node_name(&self.node).is_ok()
    }
}

/// The ID and secret of an invitation, which a new site presents to the hub.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteInvitationCredential {
    /// The invitation ID.
    pub id: u64,
    /// The invitation secret.
    pub secret: [u8; 16],
}

impl fmt::Debug for SiteInvitationCredential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invitation {:016x}", self.id)
    }
}

/// The site's half of the handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The name of the site.
    pub site: String,
    /// The connecting server.
    pub server: ServerInfo,
    /// A random ID of the connecting process. It stays the same when the process reconnects. A second device that runs
    /// a clone of the site's disk has another ID, so the hub can detect the clone.
    pub instance: u64,
    /// The digest of the site's CA certificate, which is part of its TLS chain.
    pub ca: Digest,
    /// Whether the CA comes from `ca_file`, in which case other sites may share the CA.
    pub external_ca: bool,
    /// The invitation, until the site has been admitted.
    pub invitation: Option<SiteInvitationCredential>,
    /// The last [`Welcome::ticket`], or empty.
    pub ticket: String,
    /// The site's clock.
    pub wall_ms: UnixMs,
}

/// The hub's response to a site's `Hello`, which says whether the site is admitted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HandshakeResponse {
    /// The site is admitted, and the connection can now be used for requests.
    Accepted(Box<Welcome>),
    /// An operator must approve the site. The hub closes the connection once the operator has decided.
    Pending,
    /// This hub server has no leader. Another hub server may have a leader.
    Unavailable,
    /// The site is not authorized to connect.
    Rejected(Rejection),
}

/// The hub's details, sent to an accepted site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// The accepting server.
    pub server: ServerInfo,
    /// The hub's clock.
    pub wall_ms: UnixMs,
    /// The hub's `wan.addresses`.
    pub configured_addresses: Vec<String>,
    /// The advertised addresses of the hub's servers.
    pub server_addresses: Vec<String>,
    /// The digest of the hub's CA certificate, which is part of its TLS chain.
    pub ca: Digest,
    /// A CA that the site must trust in addition to `ca`, from this server's `wan.next_ca_file` setting. It is normally
    /// the CA that the hub will use next.
    pub next_ca: Option<PinnedCa>,
    /// The admission ticket: the hub's signed record that it has admitted the site. A hub can forget the site when it
    /// is restored from an old backup. The site then presents this ticket. The ticket is useless without the site's
    /// key.
    pub ticket: String,
}

/// New values for those fields of the hub's [`Welcome`] that have changed since the handshake. The hub sends this
/// update as a JSON [trailer](agent_core::trailer) after a ping.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateFromHub {
    /// A new version of the hub's signed record that it has admitted the site. It replaces `Welcome::ticket`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ticket: Option<String>,
    /// The advertised addresses of the hub's servers; empty if the site already has them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub server_addresses: Vec<SocketAddr>,
    /// The CA that has replaced the hub's CA.
    #[serde(rename = "CA", skip_serializing_if = "Option::is_none")]
    pub ca: Option<PinnedCa>,
}

/// A site's acknowledgment of an [`UpdateFromHub`]. The hub appends the update to a ping message, and the site appends
/// this to its response, as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HubUpdateAck {}

/// The first message of a stream. For an HTTP request, the request body follows as the message's payload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteRequest {
    /// Tests whether the other end is alive. A JSON trailer may follow the ping: an [`UpdateFromHub`] from a hub, or a
    /// `agent_wan_rules::keep_alive::NatProbe` or a `ValueStreamRequest` from a site.
    Ping,
    /// A client's request, forwarded to another datacenter.
    Call(RemoteCall),
    /// Opens the site's stream of reports. `ReportUpdate` messages follow for as long as the
    /// connection lasts.
    Reports,
    /// A site subscribes to its desired state. See [`super::delivery`].
    Follow(BundleVersion),
    /// A site requests chunks of the blobs in its desired state.
    Fetch(Vec<ChunkId>),
    /// A hub asks for a connection to a port at the site. See [`super::forward`].
    Forward(ForwardRequest),
}

/// A client's request for another datacenter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteCall {
    /// The datacenter that serves the request.
    pub to: String,
    /// The client's permissions.
    pub caller: Caller,
    /// The request.
    pub operation: Operation,
}

/// The kinds of requests. DNS queries travel as HTTP requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// An HTTP request.
    Http {
        /// The HTTP method.
        method: String,
        /// The path and query.
        uri: String,
    },
    /// A tunnel to a mesh proxy.
    Tunnel {
        /// The destination service.
        service: String,
        /// The registered host of the service's proxy.
        host: String,
        /// The registered port of the service's proxy.
        port: u16,
    },
}

/// Why the hub rejects a site. The value is serialized and sent to the site, so new variants must be appended at the
/// end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    /// The site's name or description is invalid.
    #[error("{INVALID_SITE_NAME}")]
    Malformed,
    /// The TLS certificate chain is not valid for the site name.
    #[error("the hub rejected the site's certificate: it has expired or was not issued to a server of this site")]
    Certificate,
    /// The site has no record at the hub, no invitation and no ticket.
    #[error("the site is not registered: create an invitation with `lictor invite -site`")]
    NotInvited,
    /// The invitation's ID or secret is wrong.
    #[error("the invitation is unknown or was canceled: create another with `lictor invite -site`")]
    UnknownInvitation,
    /// The invitation has expired.
    #[error("the invitation has expired: create another with `lictor invite -site`")]
    Expired,
    /// The invitation has no uses left.
    #[error("the invitation has no uses left: create another with `lictor invite -site`")]
    Exhausted,
    /// The invitation does not allow the name.
    #[error("the site's name does not match the invitation's -names pattern: change -datacenter")]
    NameNotAllowed,
    /// The site name is already used by the hub or by a WAN-federated datacenter.
    #[error("the site's name is already used by the hub or a federated datacenter: choose another with -datacenter")]
    NameReserved,
    /// The device's key is registered under another site name. The device was renamed, or was cloned after its first
    /// start.
    #[error(
        "this device's key is already registered at the hub under another site name: start the device with an \
         empty data directory"
    )]
    KeyInUse,
    /// The device was removed or replaced.
    #[error(
        "the device was removed or replaced at the hub: join again with a new invitation, then approve the device at \
     the hub"
    )]
    Revoked,
    /// Too many devices are waiting for approval under this site name.
    #[error(
        "too many devices with this site name are waiting for approval: give each device a unique -datacenter \
         name"
    )]
    TooManyPending,
    /// A device with the same key is connected.
    #[error(
        "another device with the same site name and key is already connected to the hub: one device's data \
         directory was probably copied from the other"
    )]
    Duplicate,
    /// A repair or another device has replaced the server's Raft cluster.
    #[error("another device or a repair has replaced this server's cluster: run `lictor site repair` at the hub")]
    Retired,
}
