//! Where a request comes from.

/// The sender of a request. Only one kind of sender has an address, so a missing address identifies none of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestOrigin {
    /// This agent, for itself, for a template, watch or plugin, or as a part of serving another request.
    InProcess,
    /// An HTTP or HTTPS client of this agent.
    Tcp,
    /// A client on this agent's Unix socket.
    UnixSocket,
    /// Another agent, hub or site has forwarded the request. The sender may be background work or any client.
    Forwarded,
    /// Another agent of this datacenter has made the call for itself. No HTTP client can cause this origin.
    Agent,
}
