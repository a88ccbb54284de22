//! The rules of `site forward`: which TCP ports of a site its hub may reach, and for how long.
//!
//! A site resolves node names only through gossip and not through its catalog, because the hub can write to that
//! catalog. A site responds with a [`Refusal`] instead of free text, so that the site cannot inject text into the hub's
//! log or an operator's terminal.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use agent_compat::host_port::split_host_port;
use agent_core::acl::rules::Rule;
use agent_core::acl::{Access, DefaultPolicy, Permissions, Resource};
use agent_core::sites::NON_DEFAULT_AGENT_PORTS_TAG;
use agent_gossip::{Member, Status};
use serde::{Deserialize, Serialize};

/// The protocol in the `Upgrade` header of the HTTP request.
pub const UPGRADE_PROTOCOL: &str = "lictor-forward";

/// The time limit for a request that does not specify one.
pub const CONNECTION_TIME_LIMIT_DEFAULT: Duration = Duration::from_secs(3600);

/// The longest time for which a connection stays open.
const CONNECTION_TIME_LIMIT_MAX: Duration = Duration::from_secs(12 * 3600);

/// The maximum number of open forwarded connections to one site.
pub const CONNECTIONS_PER_SITE_MAX: u32 = 32;

/// The default ports of an agent: RPC, gossip, HTTP, HTTPS, Consul's gRPC, and DNS.
const DEFAULT_AGENT_PORTS: [u16; 8] = [8300, 8301, 8302, 8500, 8501, 8502, 8503, 8600];

/// The gossip tags in which an agent advertises ports.
const PORT_TAGS: [&str; 3] = ["port", "wan_join_port", NON_DEFAULT_AGENT_PORTS_TAG];

const HOST_BYTES_MAX: usize = 255;

/// Why a connection was not forwarded. This enum is sent between agents, so new variants must be appended at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum Refusal {
    #[error("ACL not found: the token must be global, and stored on the hub's servers")]
    UnknownToken,
    #[error("Permission denied: the token needs forward = \"write\" in a policy that is valid at the site")]
    WeakToken,
    #[error("there is no site with this name: run `lictor site list`")]
    UnknownSite,
    #[error("the site is offline")]
    Offline,
    #[error("the server cannot forward connections now: see its log, or use another server")]
    Unavailable,
    #[error("the request got no response: see the logs of the hub's and the site's servers")]
    NoResponse,
    #[error("the site did not respond in time")]
    TimedOut,
    #[error("too many forwarded connections are open (at most {CONNECTIONS_PER_SITE_MAX} for each site)")]
    TooMany,
    #[error("Permission denied: another hub manages the site: see fleet.hub on the site's servers")]
    OtherHub,
    #[error("Permission denied: the site's wan.hub_policy does not grant forward = \"write\"")]
    HubPolicy,
    #[error("Permission denied: the hub has no ACLs: enable them, or grant forward in the site's wan.hub_policy")]
    Unauthenticated,
    #[error("Permission denied: the target is not listed in fleet.forward on the site's servers")]
    NotListed,
    #[error("Permission denied: the port may belong to an agent, and an agent's ports are never forwarded")]
    AgentPort,
    #[error("the site has no node with this name")]
    UnknownNode,
    #[error("the node is down, and another node now has its address")]
    AddressReused,
    #[error("the target refused the connection")]
    ConnectionRefused,
    #[error("the site's server cannot reach the target")]
    Unreachable,
}

/// The error for text that is not `NODE:PORT`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a node name or an IP address with a port, such as \"till-1:22\" or \"192.168.1.50:80\"")]
pub struct InvalidTarget(String);

/// The error for a time limit that is not a duration in the allowed range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the time limit must be a duration of more than 0s and at most 12h")]
pub struct InvalidTimeLimit;

/// Parses a time limit such as `30m`.
///
/// # Errors
/// [`InvalidTimeLimit`].
pub fn parse_time_limit(text: &str) -> Result<Duration, InvalidTimeLimit> {
    let limit = agent_compat::duration::parse_ms(text).ok().map(Duration::from_millis);
    limit.filter(|limit| !limit.is_zero() && *limit <= CONNECTION_TIME_LIMIT_MAX).ok_or(InvalidTimeLimit)
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum TargetHost {
    /// A node name in lowercase, because OpenSSH lowercases host names.
    Node(String),
    Address(IpAddr),
}

/// A port of a node or of an IP address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Target {
    host: TargetHost,
    port: u16,
}

impl Target {
    /// Whether the target is a port of the node `name`.
    pub fn is_on_node(&self, name: &str) -> bool {
        matches!(&self.host, TargetHost::Node(node) if node.eq_ignore_ascii_case(name))
    }

    /// Parses a target of the form `HOST:PORT`. `punctuation` lists the characters that a node name may contain in
    /// addition to letters and digits.
    fn parse(text: &str, punctuation: &[u8]) -> Option<Target> {
        let (host, port) = split_host_port(text)?;
        let port = port.parse::<u16>().ok().filter(|port| *port > 0)?;
        if let Ok(address) = host.parse::<IpAddr>() {
            return Some(Target { host: TargetHost::Address(address.to_canonical()), port });
        }
        let is_name = (1..=HOST_BYTES_MAX).contains(&host.len())
            && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || punctuation.contains(&byte));
        // Reject a name such as `192.168.1.*`, which looks like a network but would match no address.
        let is_network = host.contains('.') && host.bytes().all(|byte| byte.is_ascii_digit() || b".*".contains(&byte));
        (is_name && !is_network).then(|| Target { host: TargetHost::Node(host.to_ascii_lowercase()), port })
    }
}

impl FromStr for Target {
    type Err = InvalidTarget;

    fn from_str(text: &str) -> Result<Target, InvalidTarget> {
        Target::parse(text, b"-_.").ok_or_else(|| InvalidTarget(text.to_owned()))
    }
}

impl TryFrom<String> for Target {
    type Error = InvalidTarget;

    fn try_from(text: String) -> Result<Target, InvalidTarget> {
        text.parse()
    }
}

impl From<Target> for String {
    fn from(target: Target) -> String {
        target.to_string()
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            TargetHost::Node(name) => write!(f, "{name}:{}", self.port),
            TargetHost::Address(address) => write!(f, "{}", SocketAddr::new(*address, self.port)),
        }
    }
}

/// An entry of `fleet.forward`: a target whose node name may contain `*`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetPattern(Target);

impl FromStr for TargetPattern {
    type Err = InvalidTarget;

    fn from_str(text: &str) -> Result<TargetPattern, InvalidTarget> {
        Target::parse(text, b"-_.*").map(TargetPattern).ok_or_else(|| InvalidTarget(text.to_owned()))
    }
}

impl TargetPattern {
    fn matches(&self, target: &Target) -> bool {
        self.0.port == target.port
            && match (&self.0.host, &target.host) {
                (TargetHost::Node(pattern), TargetHost::Node(name)) => agent_compat::go::matches(pattern, name),
                (listed, host) => listed == host,
            }
    }
}

/// A hub's request to connect to a TCP port at a site. The hub has already authorized the operator's token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardRequest {
    /// The accessor ID of the operator's token; empty if the hub has no ACLs.
    pub accessor: String,
    /// The host and port to connect to.
    pub target: Target,
    /// The time limit that the operator asked for.
    pub requested_time_limit: Duration,
}

impl ForwardRequest {
    /// The time after which the connection is closed.
    pub fn time_limit(&self) -> Duration {
        self.requested_time_limit.min(CONNECTION_TIME_LIMIT_MAX)
    }

    /// Authorizes the request at the site. `hub_policy` is the site's `wan.hub_policy` setting.
    ///
    /// # Errors
    /// The policy does not grant `forward`, or there is no policy and the hub has not authenticated the operator.
    pub fn authorize(&self, hub_policy: Option<&[Rule]>) -> Result<(), Refusal> {
        let Some(rules) = hub_policy else {
            return if self.accessor.is_empty() { Err(Refusal::Unauthenticated) } else { Ok(()) };
        };
        let granted = Permissions::new(rules.iter().cloned(), DefaultPolicy::Deny);
        if granted.allows(Access::Write, Resource::Forward) { Ok(()) } else { Err(Refusal::HubPolicy) }
    }
}

/// The settings that determine which targets a site's server may connect to. The default allows no target.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForwardPolicy {
    /// The allowed targets, from the `fleet.forward` setting.
    pub listed: Vec<TargetPattern>,
    /// The ports on which this agent listens.
    pub agent_ports: Vec<u16>,
}

impl ForwardPolicy {
    /// Whether `target` matches an entry of the `fleet.forward` setting.
    pub fn lists_target(&self, target: &Target) -> bool {
        self.listed.iter().any(|pattern| pattern.matches(target))
    }

    /// Returns the addresses of a target, in the order in which to try them. `is_local` tells whether an address
    /// belongs to this host. `members` is empty while the agent cannot start.
    ///
    /// # Errors
    /// The target is not listed, is unknown, or may be a port of an agent.
    pub fn resolve_target(
        &self,
        target: &Target,
        (own_name, own_address): (&str, IpAddr),
        members: &[Member],
        is_local: fn(IpAddr) -> bool,
    ) -> Result<Vec<SocketAddr>, Refusal> {
        if !self.lists_target(target) {
            return Err(Refusal::NotListed);
        }
        let (address, is_own_name) = match &target.host {
            TargetHost::Node(name) if name.eq_ignore_ascii_case(own_name) => {
                (address_of_node(name, members).unwrap_or(own_address), true)
            }
            TargetHost::Node(name) => (address_of_node(name, members)?, false),
            TargetHost::Address(address) => (*address, false),
        };
        let port = target.port;
        let is_node = members.iter().any(|member| address_of(member) == address);
        // Whether `agent` may be listening at the target address. An agent on this host may listen on any of the host's
        // addresses.
        let is_at_target =
            |agent: &Member| address_of(agent) == address || is_local(address) && is_local(address_of(agent));
        // The hub must not reach an agent through a forwarded port. Refuse the default agent ports, and the ports that
        // an agent at the target advertises.
        //
        // As a precaution, also refuse this agent's own ports on every node, whose agent may well use the same ones.
        if DEFAULT_AGENT_PORTS.contains(&port)
            || members.iter().any(|agent| advertises_port(agent, port) && is_at_target(agent))
            || self.agent_ports.contains(&port) && (is_node || is_local(address))
        {
            return Err(Refusal::AgentPort);
        }
        let loopback = [IpAddr::from(Ipv4Addr::LOCALHOST), IpAddr::from(Ipv6Addr::LOCALHOST)];
        let fallbacks = loopback.into_iter().filter(|other| is_own_name && *other != address);
        Ok([address].into_iter().chain(fallbacks).map(|address| SocketAddr::new(address, port)).collect())
    }
}

fn address_of(member: &Member) -> IpAddr {
    member.profile.address.ip().to_canonical()
}

/// Returns the address of a node. A node whose agent is down resolves to its last address, because an operator may need
/// to connect to the node to repair it.
fn address_of_node(name: &str, members: &[Member]) -> Result<IpAddr, Refusal> {
    let named = members.iter().filter(|member| member.profile.name.eq_ignore_ascii_case(name));
    let node = named.min_by_key(|member| member.status != Status::Alive).ok_or(Refusal::UnknownNode)?;
    let has_same_address = |other: &Member| other.status == Status::Alive && address_of(other) == address_of(node);
    if node.status != Status::Alive && members.iter().any(has_same_address) {
        return Err(Refusal::AddressReused);
    }
    Ok(address_of(node))
}

fn advertises_port(member: &Member, port: u16) -> bool {
    let text = port.to_string();
    let mut lists = PORT_TAGS.into_iter().filter_map(|tag| member.profile.tags.get(tag));
    member.profile.address.port() == port || lists.any(|list| list.split(',').any(|listed| listed == text))
}

/// Returns the non-default ports in `ports`. An agent must advertise these ports through gossip, so that the site's
/// servers recognize them as agent ports and refuse to forward connections to them.
pub fn non_default_agent_ports(ports: impl IntoIterator<Item = u16>) -> BTreeSet<u16> {
    ports.into_iter().filter(|port| *port != 0 && !DEFAULT_AGENT_PORTS.contains(port)).collect()
}

#[cfg(test)]
mod tests;
