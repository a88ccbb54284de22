//! The route table.
//!
//! As in Go's router, a pattern that ends in `/` matches every path below it, and the remainder is
//! [`Request::path_after_route`]. The pattern `/` matches only itself. The longest pattern wins. An unsupported
//! method returns 405 with `Allow`, and `OPTIONS` lists the methods.

pub(crate) mod criteria;
mod dispatch;
pub(crate) mod failures;
mod outdated_server;
mod place;
mod staleness;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use agent_compat::sort::CompactSort;
use agent_core::forwarding::{RouteNeeds, Urgency};
use agent_core::state::tables::Collection;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use agent_runtime::env::BoxFuture;
use hyper::Method;

use super::{
    AgentApi, Api, ServerApi, acl, agent, autopilot, catalog, coordinate, event, health, invitation, keyring, kv,
    migration, notify, operator, plugin, query, session, snapshot, status, subscription, txn, ui, wan,
};
pub use dispatch::dispatch;
pub(crate) use dispatch::{check_route_permission, dispatch_forwarded_request};
pub(crate) use place::{named_peer, no_path_to_datacenter, remote_datacenter};

/// The future that a handler returns.
pub type HandlerFuture<'a> = BoxFuture<'a, Result<Response, ApiError>>;

/// A route's handler function. The variant determines the context that the function receives.
#[derive(Clone, Copy)]
pub enum Handler {
    /// Runs on the agent that receives the request.
    Here(LocalHandler),
    /// Runs on any member of the datacenter's gossip pool.
    Member(AnyAgentHandler),
    /// Runs on a server, because it needs the replicated state. Client agents forward the request.
    Server(ServerHandler),
}

/// Handles a request about the agent itself.
pub type LocalHandler = for<'a> fn(&'a Api, &'a Request) -> HandlerFuture<'a>;

/// Handles a request that any member of the gossip pool can answer, whether it is a server or a client agent.
pub type AnyAgentHandler = for<'a> fn(&'a AgentApi, &'a Request) -> HandlerFuture<'a>;

/// Handles a request that needs the replicated state.
pub type ServerHandler = for<'a> fn(&'a ServerApi, &'a Request) -> HandlerFuture<'a>;

/// The body size limit of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyLimit {
    /// The limit is `limits.kv_max_value_size`.
    KvValue,
    /// The limit is `limits.txn_max_req_len`.
    Txn,
    /// The limit for a snapshot archive. A large archive is streamed.
    Snapshot,
    /// The limit is [`DEFAULT_BODY_BYTES_MAX`].
    Other,
}

/// The size limit for a snapshot archive that one agent forwards to another in a single request, in bytes.
pub const SNAPSHOT_BYTES_MAX: usize = 63 << 20;

/// The body size limit for routes without a limit of their own, in bytes.
pub const DEFAULT_BODY_BYTES_MAX: usize = 1024 * 1024;

/// The ACL permission that is checked before the handler runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoutePermission {
    /// No permission. Even an unknown token is accepted.
    Nothing,
    /// The handler checks permissions, which depend on names in the request or the response.
    CheckedByHandler,
    /// A permission that is the same for every request.
    Fixed(Access, Resource<'static>),
    /// The ACL `agent` permission, for the node name of the agent that handles the request.
    OwnAgent(Access),
}

/// Where a request is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServingLocation {
    /// On the receiving agent. `?dc=` is ignored.
    Here,
    /// Only in the local datacenter. Requests from other datacenters are rejected.
    Ours,
    /// In the datacenter that `?dc=` names.
    Datacenter,
    /// On the leader of the datacenter that `?dc=` names.
    Leader,
    /// In the primary datacenter, if the affected record is replicated from there. Otherwise in the datacenter that
    /// `?dc=` names.
    Primary,
    /// In the datacenter that `?dc=` names, or else at this datacenter's hub, which can be the primary datacenter.
    Hub,
    /// At the cluster peer that `?peer=` names. Without `?peer=`, the request is served in the datacenter that `?dc=`
    /// names. Peers may also call the route to query the services that are exported to them.
    Peers,
}

/// Marks the few routes that dispatching and forwarding treat specially.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteKind {
    /// Any other route.
    Ordinary,
    /// Reports Raft's view at the answering server. It waits neither for a leader nor for a token.
    Status,
    /// Writes the key that follows the pattern. The leader can check its token along with the write.
    KvWrite,
    /// A transaction. It is a read if it has `?stale`, and its handler checks the token again.
    Transaction,
    /// Is about ACL records, in this collection if the primary datacenter may own them. In a response, "ACL not found"
    /// may therefore mean a record, and not the request's token.
    AclRecord(Option<Collection>),
    /// Is about the request's own token.
    OwnToken,
    /// Returns a snapshot archive, which an agent verifies while it relays it.
    Archive,
    /// Returns a part of a file, which is never requested again and so is not cached.
    FileChunk,
    /// Is only for agents. After forwarding, a server would take a client's request for the agent's own.
    AgentsOnly,
    /// Explains an overload, so it is served even to a client that has reached its limit on connections.
    Diagnosis,
}

/// What the path after a route's pattern names, for `lictor top`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteSubject {
    /// A key or a key prefix.
    Key,
    /// A service.
    Service,
    /// Nothing that is shown. It can be a secret.
    Other,
}

/// One method of one endpoint.
pub struct Route {
    /// The method.
    pub method: Method,
    /// The path. A pattern that ends in `/`, other than `/` itself, is a prefix.
    pub pattern: &'static str,
    /// The body size limit.
    pub body: BodyLimit,
    /// The required ACL permission.
    pub right: RoutePermission,
    /// Where the request is served.
    pub reach: ServingLocation,
    /// Whether the route changes nothing.
    pub is_read: bool,
    /// What forwarding needs.
    pub needs: RouteNeeds,
    /// Any special treatment.
    pub kind: RouteKind,
    /// What the rest of the path names.
    pub subject: RouteSubject,
    /// The handler.
    pub handler: Handler,
}

impl Route {
    /// Makes the route require `access` to `resource`.
    pub const fn with_permission(mut self, access: Access, resource: Resource<'static>) -> Route {
        self.right = RoutePermission::Fixed(access, resource);
        self
    }

    /// Requires the `agent` permission for the responding agent.
    pub(crate) const fn with_agent_permission(mut self, access: Access) -> Route {
        self.right = RoutePermission::OwnAgent(access);
        self
    }

    /// Makes the route accept requests without a valid token.
    pub const fn allow_without_token(mut self) -> Route {
        self.right = RoutePermission::Nothing;
        self
    }

    /// Sets where the request is served.
    pub(crate) const fn with_serving_location(mut self, reach: ServingLocation) -> Route {
        self.reach = reach;
        self
    }

    pub(crate) const fn of_kind(mut self, kind: RouteKind) -> Route {
        self.kind = kind;
        self
    }

    pub(crate) const fn about(mut self, subject: RouteSubject) -> Route {
        self.subject = subject;
        self
    }

    /// Declares that the route only reads, although its method is not `GET`.
    pub(crate) const fn read_only(mut self) -> Route {
        (self.is_read, self.needs) = (true, RouteNeeds::READ);
        self
    }

    /// Declares that the holders of locks use the route. Its requests go to the leader, and avoid a slow server.
    pub(crate) const fn urgent(mut self) -> Route {
        (self.needs.needs_leader, self.needs.urgency) = (true, Urgency::Urgent);
        self
    }

    /// Declares that the route keeps a session alive. Its handler must check the token again at the leader.
    pub(crate) const fn renewal(mut self) -> Route {
        self.needs = RouteNeeds { is_repeatable: true, needs_leader: true, urgency: Urgency::Renewal };
        self
    }
}

/// Whether the routes of a method only read, unless they declare otherwise.
pub(crate) const fn is_read_method(method: &str) -> bool {
    matches!(method.as_bytes(), b"GET" | b"HEAD")
}

/// Builds a [`Route`] from a method, a pattern and an async handler function.
///
/// There are three forms:
///
/// ```text
/// route!(GET "/path" => handler)         runs on a server; the handler takes &ServerApi
/// route!(here GET "/path" => handler)    runs on the receiving agent; the handler takes &Api
/// route!(member GET "/path" => handler)  runs on any gossip member; the handler takes &AgentApi
/// ```
///
/// The first form accepts a `BodyLimit` variant after the handler. Every handler also takes `&Request`, and returns
/// `Result<Response, ApiError>`.
macro_rules! route {
    (here $method:ident $pattern:literal => $handler:path) => {
        route!(@ Here Here $method $pattern => $handler, Other)
    };
    (member $method:ident $pattern:literal => $handler:path) => {
        route!(@ Member Datacenter $method $pattern => $handler, Other)
    };
    ($method:ident $pattern:literal => $handler:path) => {
        route!(@ Server Datacenter $method $pattern => $handler, Other)
    };
    ($method:ident $pattern:literal => $handler:path, $body:ident) => {
        route!(@ Server Datacenter $method $pattern => $handler, $body)
    };
    (@ $by:ident $reach:ident $method:ident $pattern:literal => $handler:path, $body:ident) => {
        $crate::routes::Route {
            method: hyper::Method::$method,
            pattern: $pattern,
            body: $crate::routes::BodyLimit::$body,
            right: $crate::routes::RoutePermission::CheckedByHandler,
            reach: $crate::routes::ServingLocation::$reach,
            is_read: $crate::routes::is_read_method(stringify!($method)),
            needs: match $crate::routes::is_read_method(stringify!($method)) {
                true => agent_core::forwarding::RouteNeeds::READ,
                false => agent_core::forwarding::RouteNeeds::WRITE,
            },
            kind: $crate::routes::RouteKind::Ordinary,
            subject: $crate::routes::RouteSubject::Other,
            handler: $crate::routes::Handler::$by(|api, request| Box::pin($handler(api, request))),
        }
    };
}
pub(crate) use route;

/// The route tables of all endpoint families.
const ROUTE_TABLES: &[&[Route]] = &[
    acl::ROUTES,
    acl::MANAGEMENT_ROUTES,
    agent::check::ROUTES,
    agent::discovery::ROUTES,
    agent::doctor::ROUTES,
    agent::health::ROUTES,
    agent::measurements::ROUTES,
    agent::gossip_pool::ROUTES,
    agent::plugin::ROUTES,
    agent::template::ROUTES,
    agent::top::ROUTES,
    agent::process::ROUTES,
    agent::host::ROUTES,
    agent::identity::ROUTES,
    agent::service::ROUTES,
    crate::agent_ca::ROUTES,
    autopilot::ROUTES,
    catalog::ROUTES,
    catalog::summary::ROUTES,
    catalog::write::ROUTES,
    coordinate::ROUTES,
    event::ROUTES,
    super::fleet::blob::ROUTES,
    super::fleet::datacenters::ROUTES,
    super::fleet::hold::ROUTES,
    super::fleet::history::ROUTES,
    super::fleet::release::ROUTES,
    super::fleet::revision::ROUTES,
    super::fleet::rollout::ROUTES,
    health::ROUTES,
    crate::fleet::definitions::ROUTES,
    invitation::ROUTES,
    wan::ROUTES,
    keyring::ROUTES,
    kv::ROUTES,
    migration::ROUTES,
    notify::ROUTES,
    operator::ROUTES,
    plugin::ROUTES,
    query::ROUTES,
    session::ROUTES,
    crate::fleet::site::ROUTES,
    crate::fleet::site::forward::ROUTES,
    crate::fleet::window::ROUTES,
    snapshot::ROUTES,
    status::ROUTES,
    subscription::ROUTES,
    txn::ROUTES,
    ui::ROUTES,
    super::usage::ROUTES,
];

/// The route tables of the service mesh.
const MESH_ROUTE_TABLES: &[&[Route]] = super::mesh::ROUTES;

/// The routes that share one path pattern, one per method.
#[derive(Default)]
struct Endpoint {
    /// The index of the endpoint's metric name in [`route_metric_names`].
    place: usize,
    routes: Vec<&'static Route>,
}

/// The metric names for requests that match no endpoint. The list that `route_metric_names` returns starts with these
/// names, followed by the route patterns.
const UNROUTED_REQUEST_METRIC_NAMES: [&str; 4] = ["blocked", "redirect", "unknown", "ui"];
const BLOCKED_REQUEST_METRIC_INDEX: usize = 0;
const REDIRECT_METRIC_INDEX: usize = 1;
const NOT_FOUND_METRIC_INDEX: usize = 2;
const UI_METRIC_INDEX: usize = 3;

struct RouteTable {
    names: Vec<&'static str>,
    exact: BTreeMap<&'static str, Endpoint>,
    /// The endpoints whose pattern is a path prefix, in the order in which they are tried. The list starts with
    /// [`PREFIXES_MATCHED_FIRST`]. The rest is sorted from longest to shortest.
    prefixes: Vec<(&'static str, Endpoint)>,
    /// The number of entries at the start of `prefixes` that come from [`PREFIXES_MATCHED_FIRST`].
    busy: usize,
}

/// The prefixes with the most traffic, which are matched first. No other pattern starts with one of them.
const PREFIXES_MATCHED_FIRST: [&str; 3] = ["/v1/kv/", "/v1/health/service/", "/v1/catalog/service/"];

static TABLE: LazyLock<RouteTable> = LazyLock::new(|| {
    let mut by_pattern: BTreeMap<&'static str, Endpoint> = BTreeMap::new();
    for route in ROUTE_TABLES.iter().chain(MESH_ROUTE_TABLES).copied().flatten() {
        by_pattern.entry(route.pattern).or_default().routes.push(route);
    }
    let mut names = UNROUTED_REQUEST_METRIC_NAMES.to_vec();
    for (pattern, endpoint) in &mut by_pattern {
        endpoint.place = names.len();
        names.push(pattern);
    }
    let is_prefix = |pattern: &str| pattern.len() > 1 && pattern.ends_with('/');
    let (prefixes, exact): (Vec<_>, Vec<_>) = by_pattern.into_iter().partition(|(pattern, _)| is_prefix(pattern));
    let mut prefixes = prefixes;
    prefixes.compact_sort_by_key(|(pattern, _)| {
        (
            PREFIXES_MATCHED_FIRST.iter().position(|busy| busy == pattern).unwrap_or(PREFIXES_MATCHED_FIRST.len()),
            std::cmp::Reverse(pattern.len()),
        )
    });
    RouteTable { names, exact: exact.into_iter().collect(), prefixes, busy: PREFIXES_MATCHED_FIRST.len() }
});

/// Returns the metric names of the routes. [`dispatch()`] returns an index into this list.
pub fn route_metric_names() -> &'static [&'static str] {
    &TABLE.names
}

/// Returns all routes.
pub fn all_routes() -> impl Iterator<Item = &'static Route> {
    ROUTE_TABLES.iter().chain(MESH_ROUTE_TABLES).copied().flatten()
}

fn find_endpoint(path: &str) -> Option<(&'static str, &'static Endpoint)> {
    let table = &*TABLE;
    let (busy, others) = table.prefixes.split_at(table.busy);
    let below = |prefixes: &'static [(&'static str, Endpoint)]| {
        let found = prefixes.iter().find(|(prefix, _)| path.starts_with(prefix));
        found.map(|(pattern, endpoint)| (*pattern, endpoint))
    };
    let exact = || table.exact.get_key_value(path).map(|(pattern, endpoint)| (*pattern, endpoint));
    below(busy).or_else(exact).or_else(|| below(others))
}

/// Returns the route for a method and decoded path.
pub(crate) fn route_of(method: &Method, path: &str) -> Option<&'static Route> {
    find_endpoint(path)?.1.routes.iter().copied().find(|route| route.method == *method)
}

#[cfg(test)]
mod tests;
