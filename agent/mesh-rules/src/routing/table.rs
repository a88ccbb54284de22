//! A discovery chain, flattened for routing requests and connections.

use std::time::Duration;

use serde_json::Value;

use super::balancer::to_unit_fraction;
use super::rewrite::Rewrite;
use super::{HeaderChanges, LoadBalancer, Protocol, RequestHead, RequestMatch, RoutePolicy, parse_duration};
use crate::chain::{Chain, Destination, Node, Split};
use crate::kinds::{ServiceRoute, ServiceSplit};
use crate::typed_views::Field;
use crate::validation::{ErrorPathExt, ValidationError};

/// The routes of one upstream.
#[derive(Clone, Debug, Default)]
pub struct RouteTable {
    /// The protocol of the chain.
    pub protocol: Protocol,
    /// Every destination of the chain. A [`ResolvedDestinations`] refers to them by index.
    pub destinations: Vec<Destination>,
    routes: Vec<Route>,
}

/// One route of the table.
///
/// An invalid route is kept with its error, because skipping it would send requests to the wrong service. Invalid
/// `conditions` fail every request that no earlier route matched. An invalid `policy` fails only the requests that
/// match this route.
#[derive(Clone, Debug)]
struct Route {
    conditions: Result<RequestMatch, ValidationError>,
    policy: Result<RoutePolicy, ValidationError>,
    shares: Vec<WeightedSplit>,
}

/// One weighted alternative of a route, from a splitter.
#[derive(Clone, Debug)]
pub struct WeightedSplit {
    weight: f64,
    /// The split's changes to the request headers and to the response headers. If they are invalid, requests that
    /// select this split fail with the error.
    headers: Result<[HeaderChanges; 2], ValidationError>,
    /// The destinations that receive this share of the traffic.
    pub resolution: ResolvedDestinations,
}

/// The destinations of a resolver, with its timeouts and load balancer.
#[derive(Clone, Debug, Default)]
pub struct ResolvedDestinations {
    /// The primary destination and then its failover destinations, as indexes into [`RouteTable::destinations`].
    pub destinations: Vec<usize>,
    /// How long an instance may take to accept a connection.
    pub connect_timeout: Option<Duration>,
    /// The request timeout for routes that do not set their own.
    pub request_timeout: Option<Duration>,
    /// The load balancer, which selects the instance.
    pub balancer: LoadBalancer,
}

/// The routing decision for one request.
#[derive(Debug)]
pub struct RoutingDecision<'a> {
    /// The policy of the matching route.
    pub policy: &'a RoutePolicy,
    /// The new path, if the route rewrites it.
    pub rewrite: Option<Rewrite>,
    /// The changes to the request headers, in the order in which to apply them.
    pub request_headers: [&'a HeaderChanges; 2],
    /// The changes to the response headers, in the order in which to apply them.
    pub response_headers: [&'a HeaderChanges; 2],
    /// The destinations to send the request to.
    pub resolution: &'a ResolvedDestinations,
}

/// Why a request cannot be routed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum RouteError {
    /// The request reaches an invalid route.
    #[error("Routes[{index}] of the service-router is invalid: {cause}")]
    InvalidRoute { index: usize, cause: ValidationError },
    /// The request reaches an invalid split.
    #[error("the service-splitter is invalid: {0}")]
    InvalidSplit(ValidationError),
    /// No split has a destination and a positive weight.
    #[error("the discovery chain has no destination")]
    NoDestination,
}

impl RouteTable {
    /// Flattens a chain.
    #[must_use]
    pub fn compile(chain: &Chain) -> RouteTable {
        let route = |definition: &Value, next: &str| {
            let ServiceRoute { conditions, destination } = ServiceRoute::decode(definition);
            Route {
                conditions: RequestMatch::read(conditions.http.json),
                policy: RoutePolicy::new(&destination),
                shares: weighted_splits_of_node(chain, next),
            }
        };
        let routes = match chain.nodes.get(&chain.start_node) {
            Some(Node::Router { routes, .. }) => {
                routes.iter().map(|one| route(&one.definition, &one.next_node)).collect()
            }
            _ => vec![route(&Value::Null, &chain.start_node)],
        };
        let destinations = chain.targets.values().map(Destination::from).collect();
        RouteTable { protocol: Protocol::parse(&chain.protocol).unwrap_or_default(), destinations, routes }
    }

    /// Returns a route table with one destination. It is used for a peer's service or a prepared query, because config
    /// entries do not apply to those upstreams.
    #[must_use]
    pub fn for_single_destination(destination: Destination) -> RouteTable {
        let resolution = ResolvedDestinations { destinations: vec![0], ..ResolvedDestinations::default() };
        let shares = vec![WeightedSplit { weight: 100.0, headers: Ok(Default::default()), resolution }];
        let route = Route { conditions: Ok(RequestMatch::default()), policy: Ok(RoutePolicy::default()), shares };
        RouteTable { protocol: Protocol::Tcp, destinations: vec![destination], routes: vec![route] }
    }

    /// Routes a TCP connection. Uses the last route, because a connection has no request to match against.
    #[must_use]
    pub fn route_connection(&self, random: u64) -> Option<&ResolvedDestinations> {
        Some(&pick_split_by_weight(&self.routes.last()?.shares, random)?.resolution)
    }

    /// Routes a request. `random` selects the split.
    ///
    /// # Errors
    /// The request reaches an invalid route. An earlier version of lictor may have stored such a route.
    pub fn route_request(&self, request: &dyn RequestHead, random: u64) -> Result<RoutingDecision<'_>, RouteError> {
        for (index, route) in self.routes.iter().enumerate() {
            let invalid = |cause: &ValidationError| RouteError::InvalidRoute { index, cause: cause.clone() };
            let conditions = route.conditions.as_ref().map_err(invalid)?;
            // The last route is the catch-all. Skip its conditions, so that it also accepts `OPTIONS *`, which has no
            // path.
            if index + 1 < self.routes.len() && !conditions.matches(request) {
                continue;
            }
            let policy = route.policy.as_ref().map_err(invalid)?;
            let Some(share) = pick_split_by_weight(&route.shares, random) else { break };
            let [request_headers, response_headers] =
                share.headers.as_ref().map_err(|cause| RouteError::InvalidSplit(cause.clone()))?;
            return Ok(RoutingDecision {
                policy,
                rewrite: policy.prefix_rewrite.as_ref().and_then(|prefix| conditions.rewrite(request.path(), prefix)),
                request_headers: [request_headers, &policy.request_headers],
                response_headers: [response_headers, &policy.response_headers],
                resolution: &share.resolution,
            });
        }
        Err(RouteError::NoDestination)
    }
}

/// Returns the weighted alternatives of the splitter or resolver node `id`. A compiled chain has no nested splitters.
fn weighted_splits_of_node(chain: &Chain, id: &str) -> Vec<WeightedSplit> {
    let share = |weight, definition: &Value, id: &str| {
        let split = ServiceSplit::decode(definition);
        let read = |field: &str, block| HeaderChanges::read(block).within(format_args!("{field}: "));
        let headers = read("RequestHeaders", split.request_headers)
            .and_then(|request| Ok([request, read("ResponseHeaders", split.response_headers)?]));
        Some(WeightedSplit { weight, headers, resolution: destinations_of_resolver(chain, id)? })
    };
    let of_split = |split: &Split| share(split.weight, &split.definition, &split.next_node);
    match chain.nodes.get(id) {
        Some(Node::Splitter { splits, .. }) => splits.iter().filter_map(of_split).collect(),
        _ => share(100.0, &Value::Null, id).into_iter().collect(),
    }
}

fn destinations_of_resolver(chain: &Chain, id: &str) -> Option<ResolvedDestinations> {
    let Node::Resolver { resolver, load_balancer, .. } = chain.nodes.get(id)? else { return None };
    let failover = resolver.failover.iter().flat_map(|failover| &failover.targets);
    let targets = std::iter::once(&resolver.target).chain(failover);
    Some(ResolvedDestinations {
        destinations: targets.filter_map(|id| chain.targets.keys().position(|known| known == id)).collect(),
        connect_timeout: parse_duration(&resolver.connect_timeout),
        request_timeout: parse_duration(&resolver.request_timeout),
        balancer: LoadBalancer::read(load_balancer),
    })
}

/// Selects a split at random, by weight. A split with weight 0 is never selected.
fn pick_split_by_weight(shares: &[WeightedSplit], random: u64) -> Option<&WeightedSplit> {
    let mut remaining = to_unit_fraction(random) * shares.iter().map(|share| share.weight).sum::<f64>();
    let selected = shares.iter().find(|share| {
        remaining -= share.weight;
        remaining < 0.0
    });
    selected.or_else(|| shares.iter().rfind(|share| share.weight > 0.0))
}
