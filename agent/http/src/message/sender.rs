//! Who has sent a request.

use std::net::SocketAddr;
use std::sync::Arc;

/// The sender of a request. In each variant, `client` is the address of the HTTP client that has caused the request. It
/// is `None` for background work and for a Unix socket, so a missing address identifies no kind of sender.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Sender {
    /// This agent, for itself, for a template, watch or plugin, or as a part of serving another request.
    InProcess { client: Option<SocketAddr> },
    /// A client of this agent. A signed-in page of the web UI has a `session`.
    Client { client: Option<SocketAddr>, session: Option<Box<str>> },
    /// Another agent of this datacenter, for itself. No HTTP client can cause this sender.
    Agent,
    /// Another agent of this datacenter, for a request that the node `agent` has received.
    Forwarded { client: Option<SocketAddr>, agent: Box<str> },
    /// Another datacenter, a hub or a site. The latter two leave `agent` empty.
    Datacenter { client: Option<SocketAddr>, agent: Box<str> },
    /// The cluster peer `name`, which sees only the services that are exported to it.
    Peer { client: Option<SocketAddr>, agent: Box<str>, name: Arc<str> },
}

impl Sender {
    /// The address of the HTTP client, if there is one and it has an address.
    pub fn client_address(&self) -> Option<SocketAddr> {
        match self {
            Sender::Agent => None,
            Sender::InProcess { client }
            | Sender::Client { client, .. }
            | Sender::Forwarded { client, .. }
            | Sender::Datacenter { client, .. }
            | Sender::Peer { client, .. } => *client,
        }
    }

    /// The name of the node that has first received the request, which can be empty. `None` if that is this agent.
    pub fn forwarding_agent(&self) -> Option<&str> {
        match self {
            Sender::InProcess { .. } | Sender::Client { .. } => None,
            Sender::Agent => Some(""),
            Sender::Forwarded { agent, .. } | Sender::Datacenter { agent, .. } | Sender::Peer { agent, .. } => {
                Some(agent)
            }
        }
    }

    /// Whether the sender is outside this datacenter.
    pub fn is_remote(&self) -> bool {
        matches!(self, Sender::Datacenter { .. } | Sender::Peer { .. })
    }

    /// The name of the web UI session, if the sender has one.
    pub fn session(&self) -> Option<&str> {
        match self {
            Sender::Client { session, .. } => session.as_deref(),
            _ => None,
        }
    }
}
