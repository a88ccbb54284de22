//! Certificate identities and their permissions on the RPC port.
//!
//! A [`Principal`] is derived from the names in a certificate that TLS has verified. [`is_rpc_authorized`] is the
//! complete permission table. ACL tokens restrict requests further and are checked separately.

use std::fmt;

use agent_compat::go::{escape_path, unescape_path};

/// The DNS labels that select a kind of lookup when they come directly before the domain, such as `service` in
/// `web.service.consul`.
const DNS_LOOKUP_LABELS: [&str; 8] = ["service", "node", "query", "connect", "virtual", "ingress", "addr", "peer"];

/// A name that a certificate is valid for (a "subject alternative name").
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubjectAltName<'a> {
    /// `server.dc1.consul` or `client.dc1.consul`, optionally prefixed with a node name: `n1.server.dc1.consul`.
    Dns(&'a str),
    /// `spiffe://consul/agent/client/dc/dc1/id/n1`, or the same with `server`.
    Uri(&'a str),
}

impl<'a> From<&'a str> for SubjectAltName<'a> {
    /// Treats a string with a colon as a URI, since a DNS name contains no colon.
    fn from(text: &'a str) -> SubjectAltName<'a> {
        if text.contains(':') { SubjectAltName::Uri(text) } else { SubjectAltName::Dns(text) }
    }
}

/// The identity in a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Principal {
    /// No certificate, or a certificate that names no agent.
    #[default]
    Anonymous,
    /// A client agent.
    Client {
        /// The datacenter, in lowercase.
        datacenter: String,
        /// The node name, if the certificate is for a single node.
        node: Option<String>,
    },
    /// A server.
    Server {
        /// The datacenter, in lowercase.
        datacenter: String,
        /// The node name, if the certificate is for a single node.
        node: Option<String>,
    },
}

/// An operation requested from a server. Certificate requests are not listed: they carry their own credential.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RpcOperation<'a> {
    /// An HTTP request or a DNS query.
    Query,
    /// An update of a node's catalog records.
    Records {
        /// The node's name.
        node: &'a str,
    },
    /// A Raft message.
    Raft,
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (role, datacenter, node) = match self {
            Principal::Anonymous => return f.write_str("no agent"),
            Principal::Client { datacenter, node } => ("a client agent", datacenter, node),
            Principal::Server { datacenter, node } => ("a server", datacenter, node),
        };
        write!(f, "{role} in datacenter {datacenter}")?;
        node.as_ref().map_or(Ok(()), |node| write!(f, " (node {node})"))
    }
}

impl Principal {
    /// Returns the identity of a certificate with these names under the DNS domain `domain`.
    ///
    /// If the certificate names several datacenters, or both a server and a client, the highest-ranking identity is
    /// used: members of `our_datacenter` rank first, and servers rank above clients. If the certificate names several
    /// nodes, the first node is used, so that extra names add no permissions.
    pub fn of<'a>(
        names: impl IntoIterator<Item = SubjectAltName<'a>>,
        domain: &str,
        our_datacenter: &str,
    ) -> Principal {
        let mut found = Principal::Anonymous;
        for name in names {
            let other = match name {
                SubjectAltName::Dns(name) => principal_from_dns_name(name, domain),
                SubjectAltName::Uri(uri) => principal_from_uri(uri, domain),
            };
            let Some(other) = other else { continue };
            if other.privilege_rank(our_datacenter) > found.privilege_rank(our_datacenter) {
                found = other;
            } else {
                found.fill_missing_node_name(other);
            }
        }
        found
    }

    /// Returns the identity of an RPC caller with a verified certificate. If the certificate names no agent (for
    /// example, it names only a hostname), the caller is treated as a client agent of this datacenter. However, a
    /// caller with the certificate of a mesh service is treated as anonymous.
    pub fn of_caller<'a>(
        names: impl Iterator<Item = SubjectAltName<'a>> + Clone,
        domain: &str,
        our_datacenter: &str,
    ) -> Principal {
        match (Principal::of(names.clone(), domain, our_datacenter), is_client_or_mesh_certificate(names)) {
            (Principal::Anonymous, false) => {
                Principal::Client { datacenter: our_datacenter.to_ascii_lowercase(), node: None }
            }
            (Principal::Server { .. }, true) => Principal::Anonymous,
            (found, _) => found,
        }
    }

    /// Returns the SPIFFE URI that names this node in its certificate. Returns `None` for [`Principal::Anonymous`] or
    /// if there is no node name.
    pub fn uri(&self, domain: &str) -> Option<String> {
        let (role, datacenter, node) = match self {
            Principal::Anonymous => return None,
            Principal::Client { datacenter, node } => ("client", datacenter, node.as_ref()?),
            Principal::Server { datacenter, node } => ("server", datacenter, node.as_ref()?),
        };
        Some(format!("spiffe://{domain}/agent/{role}/dc/{datacenter}/id/{}", escape_path(node)))
    }

    /// Returns a sort key for choosing the most privileged identity. Members of `our_datacenter` rank highest. Among
    /// members, and among non-members, servers rank above clients.
    fn privilege_rank(&self, our_datacenter: &str) -> (bool, u8) {
        match self {
            Principal::Anonymous => (false, 0),
            Principal::Client { datacenter, .. } => (eq_ignoring_case(datacenter, our_datacenter), 1),
            Principal::Server { datacenter, .. } => (eq_ignoring_case(datacenter, our_datacenter), 2),
        }
    }

    /// Fills in a missing node name from `other` if the role and datacenter match.
    fn fill_missing_node_name(&mut self, other: Principal) {
        if let (Principal::Client { datacenter, node }, Principal::Client { datacenter: at, node: known })
        | (Principal::Server { datacenter, node }, Principal::Server { datacenter: at, node: known }) = (self, other)
            && *datacenter == at
            && node.is_none()
        {
            *node = known;
        }
    }
}

/// Whether a caller is authorized for an RPC operation. `who` is the caller, `asks` is the operation, and
/// `our_datacenter` is the datacenter of the receiving server. Assumes that this server requires callers to have
/// certificates.
pub fn is_rpc_authorized(who: &Principal, asks: RpcOperation<'_>, our_datacenter: &str) -> bool {
    match (who, asks) {
        (Principal::Anonymous, RpcOperation::Query | RpcOperation::Records { .. } | RpcOperation::Raft) => false,
        (Principal::Client { datacenter, .. }, RpcOperation::Query) => eq_ignoring_case(datacenter, our_datacenter),
        (Principal::Client { datacenter, node }, RpcOperation::Records { node: written }) => {
            eq_ignoring_case(datacenter, our_datacenter)
                && node.as_ref().is_none_or(|own| eq_ignoring_case(own, written))
        }
        (Principal::Client { .. }, RpcOperation::Raft) => false,
        (
            Principal::Server { datacenter, .. },
            RpcOperation::Query | RpcOperation::Records { .. } | RpcOperation::Raft,
        ) => eq_ignoring_case(datacenter, our_datacenter),
    }
}

/// Whether a certificate was issued to a client agent or a mesh service. Few permissions are needed to obtain such a
/// certificate, so it is never accepted as a server certificate, even without `verify_server_hostname`.
pub fn is_client_or_mesh_certificate<'a>(names: impl IntoIterator<Item = SubjectAltName<'a>>) -> bool {
    names.into_iter().any(|name| {
        let SubjectAltName::Uri(uri) = name else { return false };
        let Some((_, path)) = uri.strip_prefix("spiffe://").and_then(|rest| rest.split_once('/')) else { return false };
        path.starts_with("agent/client/") || path.starts_with("ns/") && path.contains("/svc/")
    })
}

fn eq_ignoring_case(one: &str, other: &str) -> bool {
    one.eq_ignore_ascii_case(other)
}

fn principal_from_dns_name(name: &str, domain: &str) -> Option<Principal> {
    let below = strip_domain(name, domain)?;
    let (rest, datacenter) = below.rsplit_once('.')?;
    let (node, role) = rest.rsplit_once('.').map_or((None, rest), |(node, role)| (Some(node), role));
    match (node, role) {
        // A wildcard such as `*.dc1.consul` identifies a server, because it matches `server.dc1.consul`. A wildcard
        // such as `*.service.consul` does not, because `service` is a lookup label and not a datacenter.
        (None, "*") if !DNS_LOOKUP_LABELS.iter().any(|label| eq_ignoring_case(label, datacenter)) => {
            principal_for_role("server", datacenter, None)
        }
        _ => principal_for_role(role, datacenter, node.filter(|node| *node != "*")),
    }
}

fn principal_from_uri(uri: &str, domain: &str) -> Option<Principal> {
    let (trust_domain, path) = uri.strip_prefix("spiffe://")?.split_once('/')?;
    // Also accept a subdomain of `domain`, because Consul's built-in CA prefixes the domain with its cluster ID.
    if !eq_ignoring_case(trust_domain, domain.trim_end_matches('.')) && strip_domain(trust_domain, domain).is_none() {
        return None;
    }
    let (role, path) = path.strip_prefix("agent/")?.split_once("/dc/")?;
    let (datacenter, node) = path.split_once("/id/")?;
    principal_for_role(role, &unescape_path(datacenter)?, Some(&unescape_path(node)?))
}

/// Returns the part of `name` before `.domain`.
fn strip_domain<'a>(name: &'a str, domain: &str) -> Option<&'a str> {
    let name = name.trim_end_matches('.');
    let domain = domain.trim_matches('.');
    let (below, end) = name.split_at_checked(name.len().checked_sub(domain.len())?)?;
    below.strip_suffix('.').filter(|below| !below.is_empty() && eq_ignoring_case(end, domain))
}

fn principal_for_role(role: &str, datacenter: &str, node: Option<&str>) -> Option<Principal> {
    if datacenter.is_empty() || node.is_some_and(str::is_empty) {
        return None;
    }
    let datacenter = datacenter.to_ascii_lowercase();
    let node = node.map(str::to_owned);
    match role.to_ascii_lowercase().as_str() {
        "client" => Some(Principal::Client { datacenter, node }),
        "server" => Some(Principal::Server { datacenter, node }),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
