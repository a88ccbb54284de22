//! ACLs: rules, tokens and authorization.
//!
//! Operators write [`rules`] and link them to tokens, which are stored as [`record`]s. [`resolve`] merges a token's
//! rules and [`templated`] policies into its [`Permissions`]. [`effect`] authorizes writes. [`login`] grants a token
//! for a credential that [`jwt`] or [`kubernetes`] has verified. An issuer's [`key_set`] is stored in a [`key_cache`].
//! A node's certificate entitles it to a [`node_token`].

pub mod effect;
pub mod enforcement;
pub mod jwt;
pub mod key_cache;
pub mod key_set;
pub mod kubernetes;
pub mod login;
pub mod method;
pub mod node_token;
pub mod record;
pub mod resolve;
pub mod rights;
mod rule_runs;
mod rule_table;
pub mod rules;
pub mod secondary_tokens;
pub mod server_credential;
pub mod templated;
pub mod token;
pub mod token_cache;

pub use resolve::ResolvedToken;
pub use rights::{DefaultPolicy, Permissions};
pub use rule_runs::RulePool;
use rules::ResourceKind;

/// The permissions of a request. Code that filters results by permission uses this trait.
pub trait Authorize: Sync {
    /// Whether the request is authorized. The implementation may record denials.
    fn allows(&self, access: Access, resource: Resource<'_>) -> bool;
}

/// The requested access level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Read access.
    Read,
    /// Permission to list the keys under a prefix.
    List,
    /// Write access.
    Write,
}

/// The resource that a request accesses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource<'a> {
    /// Tokens, policies and roles.
    Acl,
    /// The agent of a node.
    Agent(&'a str),
    /// The user events with this name.
    Event(&'a str),
    /// A hub's revisions. Without a `fleet` rule, both the `operator` rule and the `acl` rule must allow the access.
    Fleet,
    /// Connections to the ports of a hub's sites. No other kind of rule grants this access, and neither does the
    /// default policy.
    Forward,
    /// A key.
    Key(&'a str),
    /// Every key under a prefix.
    KeyPrefix(&'a str),
    /// The intentions of a destination service; `*` means all services.
    Intention(&'a str),
    /// The gossip keys.
    Keyring,
    /// Mesh-wide configuration. Without a `mesh` rule, the `operator` rule applies.
    Mesh,
    /// A node.
    Node(&'a str),
    /// Cluster operations.
    Operator,
    /// Cluster peerings. Without a `peering` rule, the `operator` rule applies.
    Peering,
    /// A prepared query.
    Query(&'a str),
    /// A hub's latest rollout. Without a `rollout` rule, the `operator` rule applies.
    Rollout,
    /// A service.
    Service(&'a str),
    /// The sessions of a node.
    Session(&'a str),
}

impl<'a> Resource<'a> {
    /// Returns the applicable rule kind and the resource name, which is empty for a kind without names.
    fn rule_kind_and_name(self) -> (ResourceKind, &'a str) {
        match self {
            Resource::Acl => (ResourceKind::Acl, ""),
            Resource::Fleet => (ResourceKind::Fleet, ""),
            Resource::Forward => (ResourceKind::Forward, ""),
            Resource::Rollout => (ResourceKind::Rollout, ""),
            Resource::Keyring => (ResourceKind::Keyring, ""),
            Resource::Mesh => (ResourceKind::Mesh, ""),
            Resource::Operator => (ResourceKind::Operator, ""),
            Resource::Peering => (ResourceKind::Peering, ""),
            Resource::Key(name) | Resource::KeyPrefix(name) => (ResourceKind::Key, name),
            Resource::Agent(name) => (ResourceKind::Agent, name),
            Resource::Event(name) => (ResourceKind::Event, name),
            Resource::Intention(name) => (ResourceKind::Intention, name),
            Resource::Node(name) => (ResourceKind::Node, name),
            Resource::Query(name) => (ResourceKind::Query, name),
            Resource::Service(name) => (ResourceKind::Service, name),
            Resource::Session(name) => (ResourceKind::Session, name),
        }
    }
}
