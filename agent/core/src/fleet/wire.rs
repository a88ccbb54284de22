//! The messages of a site connection, encoded with postcard. New enum variants must be appended at the end.
//!
//! The site sends [`Hello`] on the first stream, and the hub responds with a [`Verdict`]. Every later stream, in either
//! direction, starts with a [`SiteRequest`]. No message has a field for an ACL token.

use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::PinnedCa;
use super::admission::Rejection;
use super::delivery::{BundleVersion, ChunkId};
use super::forward::ForwardRequest;
use crate::acl::rules::Rule;
use crate::acl::{Access, Default as DefaultPolicy, Permissions, Resource};
use crate::digest::Digest;
use crate::state::tables::UnixMs;

/// The close reason that a site sends if it opened the connection only to test its uplink. Such a connection has no
/// [`Hello`].
pub const UPLINK_TEST_CLOSE_REASON: &str = "the site only tested its uplink";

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
        is_word(&self.version) && is_word(&self.cluster) && crate::ca::enrollment::check_node_name(&self.node).is_ok()
    }
}

/// The part of an invitation that a new site presents.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    /// The invitation ID.
    pub id: u64,
    /// The invitation secret.
    pub secret: [u8; 16],
}

impl fmt::Debug for Credential {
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
    /// A random ID of the connecting process. It distinguishes a reconnection from a cloned disk.
    pub instance: u64,
    /// The digest of the site's CA certificate, which is part of its TLS chain.
    pub ca: Digest,
    /// Whether the CA comes from `ca_file`, in which case other sites may share the CA.
    pub external_ca: bool,
    /// The invitation, until the site has been admitted.
    pub invitation: Option<Credential>,
    /// The last [`Welcome::ticket`], or empty.
    pub ticket: String,
    /// The site's clock.
    pub wall_ms: UnixMs,
}

/// The hub's half of the handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The connection now carries requests.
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
    /// The CA that the hub will use next (`wan.next_ca_file`).
    pub next_ca: Option<PinnedCa>,
    /// A ticket that the site presents if the hub is later restored from a backup that predates this admission. The
    /// ticket is useless without the site's key.
    pub ticket: String,
}

/// The parts of a [`Welcome`] that have changed during the connection. The hub sends this update as the
/// [trailer](super::trailer) of a ping.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HubUpdate {
    /// A new ticket.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ticket: Option<String>,
    /// The advertised addresses of the hub's servers; empty if the site already has them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub server_addresses: Vec<SocketAddr>,
    /// The CA that has replaced the hub's CA.
    #[serde(rename = "CA", skip_serializing_if = "Option::is_none")]
    pub ca: Option<PinnedCa>,
}

/// The trailer of the response to a [`HubUpdate`]. A site of version 0.7 responds without a trailer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HubUpdateReceipt {}

/// The first message of a stream. Its payload is the body of an HTTP request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteRequest {
    /// Tests whether the other end is alive. A hub may append a [`HubUpdate`]. A site may append a
    /// [`super::keep_alive::Probe`] or a [`super::values::wire::OpenValueStream`].
    Ping,
    /// A request of a client.
    Call(Call),
    /// Opens the site's stream of reports. [`super::report::ReportUpdate`] messages follow for as long as the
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
pub struct Call {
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
        /// The method.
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

/// The permissions that travel with a request in place of its token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    /// The accessor ID of the client's token; empty if its datacenter has no ACLs.
    pub accessor: String,
    /// The site at which the request started. Only the hub sets this field.
    pub site: Option<String>,
    /// The rule sets that limit the request. Every rule set must allow the request.
    pub limits: Vec<RuleSet>,
}

/// ACL rules with their default policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleSet {
    /// The rules.
    pub rules: Vec<Rule>,
    /// The policy that applies when no rule matches.
    pub default: DefaultPolicy,
}

impl RuleSet {
    /// Creates a rule set that denies everything that `rules` do not grant.
    pub fn deny_by_default(mut rules: Vec<Rule>) -> RuleSet {
        rules.retain(|rule| rule.kind.can_be_sent_over_site_connection());
        RuleSet { rules, default: DefaultPolicy::Deny }
    }

    /// Whether a site with these rules may connect to a service through the mesh.
    pub fn exports(&self, service: &str) -> bool {
        Permissions::new(self.rules.iter().cloned(), self.default).allows(Access::Read, Resource::Service(service))
    }
}

impl From<&Permissions> for RuleSet {
    fn from(permissions: &Permissions) -> RuleSet {
        RuleSet {
            rules: permissions.rules().filter(|rule| rule.kind.can_be_sent_over_site_connection()).collect(),
            default: permissions.default(),
        }
    }
}
