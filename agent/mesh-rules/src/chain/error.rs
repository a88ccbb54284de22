//! The ways in which config entries can contradict each other.

/// Why a discovery chain does not compile. The messages match Consul's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum ChainError {
    /// A service has a router or a splitter, but its protocol is not based on HTTP.
    #[error(
        "discovery chain {chain:?} uses a protocol {protocol:?} that does not permit advanced routing or splitting \
         behavior"
    )]
    RoutingWithoutHttp { chain: String, protocol: String },
    /// A target's protocol differs from the chain's protocol.
    #[error(
        "discovery chain {chain:?} uses inconsistent protocols; service {service:?} has {found:?} which is not \
         {expected:?}"
    )]
    InconsistentProtocols { chain: String, service: String, found: String, expected: String },
    /// The splitters of these services form a cycle.
    #[error("detected circular reference: [{}]", .0.join(" -> "))]
    CircularSplit(Vec<String>),
    /// The redirects of these targets form a cycle.
    #[error("detected circular resolver redirect: [{}]", .0.join(" -> "))]
    CircularRedirect(Vec<String>),
    /// An entry refers to a subset that the service's resolver does not define.
    #[error("service {service:?} does not have a subset named {subset:?}")]
    UnknownSubset { service: String, subset: String },
}
