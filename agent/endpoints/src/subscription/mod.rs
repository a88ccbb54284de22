//! Answers reads of remote data without forwarding every request. Client agents use this module, and servers use it for
//! `?dc=` requests.
//!
//! | Request | Answered by |
//! |---|---|
//! | a blocking or `?cached` query for the health of a service | a view that receives deltas ([`render`]) |
//! | another `?cached` query that can block | a view that holds the whole response |
//! | a `?cached` query that cannot block | a cache that follows `Cache-Control` ([`max_age_cache`]) |
//! | another blocking query | one forwarded request for all identical queries ([`shared`]) |
//!
//! A request that this module does not handle is forwarded. So is a request that a view cannot answer at the moment.
//! [`publish`] is the server's side of a subscription.

mod forward_target;
mod max_age_cache;
mod publish;
mod render;
mod shared;

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::client::set_staleness_headers;
use agent_cluster::views::{ViewContents, ViewData, ViewKey, ViewSnapshot, ViewSource, Views};
use agent_compat::go::{encode_query, escape_path};
use agent_core::state::tables::Index;
use agent_http::message::response::names;
use agent_http::message::{ApiError, Request, Response};
use agent_query_rules::subscription::Subject;
use agent_runtime::env::Env;
use agent_runtime::telemetry::exposition::Gauge;
use hyper::header::{AGE, HeaderName, HeaderValue};
use hyper::{Method, StatusCode};
use tokio::time::Instant;

use crate::ListCache;
use crate::gauges::unlabeled_gauge;
use crate::read::{Consistency, ReadOptions, check_namespace};
use crate::routes::{named_peer, remote_datacenter};
pub(crate) use forward_target::ForwardTarget;
pub(crate) use publish::ROUTES;

static X_CACHE: HeaderName = HeaderName::from_static("x-cache");

/// The routes whose `?cached` responses are refreshed in the background.
const BACKGROUND_REFRESH_ROUTES: [&str; 10] = [
    "/v1/agent/connect/ca/roots",
    "/v1/catalog/connect/",
    "/v1/catalog/service/",
    "/v1/catalog/services",
    "/v1/connect/ca/roots",
    "/v1/connect/intentions/match",
    "/v1/discovery-chain/",
    "/v1/health/connect/",
    "/v1/health/ingress/",
    "/v1/health/service/",
];

/// An agent's subscription state: the views that it subscribes to, and the data that it publishes.
pub struct Subscriptions {
    /// The views that this agent holds.
    pub views: Arc<Views>,
    publications: publish::PublisherState,
    lists: ListCache,
    flights: shared::InFlightRequests,
    simple: max_age_cache::MaxAgeResponseCache,
}

impl Subscriptions {
    /// Creates the subscription state. The size limits of the response caches are fractions of the size limit of
    /// `views`.
    pub fn new(env: &Env, views: Arc<Views>) -> Subscriptions {
        Subscriptions {
            publications: publish::PublisherState::new(env),
            lists: ListCache::new(views.bytes_max() / 4),
            flights: shared::InFlightRequests::default(),
            simple: max_age_cache::MaxAgeResponseCache::new(env.clone(), views.bytes_max() / 64),
            views,
        }
    }

    /// Periodically evicts the old versions of service data that a server keeps for its subscribers. When `stop`
    /// resolves, ends all of this agent's subscriptions.
    pub async fn run(&self, stop: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = stop => self.views.close(),
            () = self.publications.evict_old_versions_periodically() => {}
        }
    }

    /// Evicts everything that can be fetched or computed again.
    pub(crate) fn clear(&self) {
        self.views.clear();
        self.publications.clear();
        self.lists.clear();
        self.simple.clear();
    }

    /// Evicts the data that this client agent has cached for `token`, after its servers have stopped recognizing the
    /// token.
    pub(crate) fn evict_token(&self, token: &str) {
        self.views.evict_token("", token);
        self.simple.evict_responses_for_token(token);
    }

    pub(crate) fn gauges(&self) -> Vec<Gauge> {
        let stats = self.views.stats();
        let count = |(state, count): (&str, usize)| Gauge {
            labels: vec![("state".into(), state.to_owned())],
            ..unlabeled_gauge("view.count", count as f64)
        };
        let counts = [("live", stats.live), ("disconnected", stats.disconnected), ("idle", stats.idle)].map(count);
        let totals = [
            unlabeled_gauge("view.bytes", stats.bytes as f64),
            unlabeled_gauge("view.received_bytes", stats.received_bytes as f64),
            unlabeled_gauge("view.published_services", self.publications.subject_count() as f64),
        ];
        counts.into_iter().chain(totals).collect()
    }
}

/// Whether [`read`] may answer a request from a view, a cache or a shared request, instead of simply forwarding it.
pub(crate) fn is_cacheable_or_shareable(request: &Request) -> bool {
    let is_stale_health = || request.has_parameter("stale") && request.path.starts_with("/v1/health/");
    request.method == Method::GET
        && (request.has_parameter("index") || request.has_parameter("cached") || is_stale_health())
        && !request.path.starts_with("/v1/internal/")
}

/// Answers a read of remote data. `via` selects where the data comes from: the servers or another datacenter.
///
/// # Errors
/// The forwarded request failed.
pub(crate) async fn read(via: ForwardTarget<'_>, request: &Request) -> Result<Response, ApiError> {
    let Ok(options) = check_namespace(request).and_then(|()| ReadOptions::parse(via.api(), request)) else {
        return Box::pin(via.forward(request)).await;
    };
    if options.consistency == Consistency::Consistent {
        return Box::pin(via.forward(request)).await;
    }
    let is_cached = request.has_parameter("cached");
    if let (ForwardTarget::Servers(client), true) = (via, is_cached && max_age_cache::is_cacheable(request)) {
        return Box::pin(max_age_cache::read_through_cache(client, request)).await;
    }
    let mut deadline = Instant::now() + if options.index > 0 { options.wait } else { Duration::ZERO };
    let key = view_source_for(via, request, &options).and_then(|source| via.view_key(source, request));
    if let Some(key) = key.as_ref().filter(|_| is_cached || options.index > 0) {
        tokio::select! {
            biased;
            () = via.wait_for_permission_change(request) => deadline = Instant::now(),
            served = answer_from_view(via, key, request, &options, deadline) => if let Some(response) = served {
                return Ok(response);
            },
        }
    }
    let result = match options.index {
        0 => Box::pin(via.forward(request)).await,
        index => Box::pin(shared::forward_blocking_query(via, request, index, deadline, key.is_some())).await,
    };
    match key.filter(|_| is_cached || options.consistency == Consistency::Stale) {
        Some(key) => Box::pin(choose_freshest_response(via, &key, request, &options, result)).await,
        None => result,
    }
}

/// Adds the `X-Cache` header to the response to a `?cached` request, unless a view has already set the header.
pub(crate) fn add_cache_status_header(request: &Request, mut response: Response) -> Response {
    let is_cached = request.has_parameter("cached")
        && (is_refreshed_in_background(request) || max_age_cache::is_cacheable(request));
    if is_cached && response.status.is_success() && !response.headers.contains_key(&X_CACHE) {
        let is_hit = response.headers.contains_key(AGE);
        set_cache_status(&mut response, is_hit);
    }
    response
}

fn set_cache_status(response: &mut Response, is_hit: bool) {
    response.set_static_header(&X_CACHE, HeaderValue::from_static(if is_hit { "HIT" } else { "MISS" }));
    response.headers.entry(AGE).or_insert(HeaderValue::from_static("0"));
}

fn is_refreshed_in_background(request: &Request) -> bool {
    request.method == Method::GET && BACKGROUND_REFRESH_ROUTES.iter().any(|route| request.path.starts_with(route))
}

/// Chooses the kind of view that can answer a request. A view holds either the instances of one service or one complete
/// HTTP response. Returns `None` if neither kind can answer the request.
fn view_source_for(via: ForwardTarget<'_>, request: &Request, options: &ReadOptions) -> Option<ViewSource> {
    let is_client = matches!(via, ForwardTarget::Servers(_));
    // A client agent leaves queries for another datacenter to its server, and keeps no view of those instances itself.
    // Each change then crosses the WAN once per server, not once per client. Neither clients nor servers keep a view of
    // a peer's instances.
    let is_relayed = named_peer(request).is_some() || is_client && remote_datacenter(via.api(), request).is_some();
    // A view of instances cannot answer a `?near` query, because the sort order depends on coordinates and on the agent
    // that received the request.
    let is_sorted = request.has_parameter("near");
    let subject = |route: &str, connect| Subject::new(request.path.strip_prefix(route)?, connect);
    if let Some(subject) = subject("/v1/health/service/", false).or_else(|| subject("/v1/health/connect/", true))
        && !is_relayed
        && !is_sorted
    {
        return render::parse_health_listing(via, request, options).map(|_| ViewSource::Instances(subject));
    }
    if !request.has_parameter("cached") || !is_refreshed_in_background(request) || is_sorted && !is_client {
        return None;
    }
    let mut query = request.query.clone();
    query.retain(|(name, _)| !["index", "wait", "stale", "cached", "token"].contains(&name.as_str()));
    Some(ViewSource::Response(format!("{}?{}", escape_path(&request.path), encode_query(&query))))
}

async fn answer_from_view(
    via: ForwardTarget<'_>,
    key: &ViewKey,
    request: &Request,
    options: &ReadOptions,
    deadline: Instant,
) -> Option<Response> {
    let api = via.api();
    let is_cached = request.has_parameter("cached");
    let subscription = api.subscriptions.views.subscribe(key.clone(), &via.upstream())?;
    let is_hit = subscription.has_contents();
    let accepts_outdated = is_cached && api.access.settings.may_serve_cached_responses();
    // The index of mesh instances also advances for other services: see `crate::shared_index`.
    let is_mesh = matches!(key.source, ViewSource::Instances(Subject::Connect(_)));
    let mut seen = is_mesh
        .then(|| api.subscriptions.views.peek(key))
        .flatten()
        .map(|seen| seen.contents)
        .filter(|seen| seen.index == options.index);
    let reading = loop {
        let index = seen.as_ref().map_or(options.index, |seen| seen.index);
        let reading = subscription.wait_for_newer_data(index, deadline, accepts_outdated).await?;
        if reading.contents.index <= index || !seen.is_some_and(|seen| has_same_instances(&seen, &reading.contents)) {
            break reading;
        }
        seen = Some(reading.contents);
    };
    let mut response = Box::pin(respond_from_snapshot(via, key, request, options, &reading)).await?;
    if reading.outdated.is_none() {
        via.save_response_for_outages(request, &response);
    }
    if is_cached {
        set_cache_status(&mut response, is_hit);
    }
    subscription.count_view_hit();
    Some(response)
}

fn has_same_instances(one: &ViewContents, other: &ViewContents) -> bool {
    let (ViewData::Instances(one), ViewData::Instances(other)) = (&one.data, &other.data) else { return false };
    one.cursor.permissions == other.cursor.permissions && one.state.instances == other.state.instances
}

/// Encodes the contents of a view as a response.
///
/// A server's view of another datacenter is valid only for the permissions that the token had when `key` was created.
/// Returns `None` if the token's permissions on this server have changed since then.
async fn respond_from_snapshot(
    via: ForwardTarget<'_>,
    key: &ViewKey,
    request: &Request,
    options: &ReadOptions,
    reading: &ViewSnapshot,
) -> Option<Response> {
    via.view_key(key.source.clone(), request).filter(|current| current == key)?;
    let mut response = render::render_response(via, &key.source, request, options, &reading.contents).await?;
    if let Some(age) = reading.outdated {
        set_staleness_headers(&mut response, u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
    }
    Some(response)
}

/// Returns the better of two responses to a read that accepts stale data. One is `result`, from the forwarded request.
/// The other comes from the local view that `key` identifies.
///
/// Prefers the view if `result` is an error or has older data. Older data can come from a cache or a lagging server.
async fn choose_freshest_response(
    via: ForwardTarget<'_>,
    key: &ViewKey,
    request: &Request,
    options: &ReadOptions,
    result: Result<Response, ApiError>,
) -> Result<Response, ApiError> {
    let (is_outage, index_min) = match &result {
        Ok(response) if response.status == StatusCode::OK => {
            let lacks_leader = response.headers.get(&names::KNOWN_LEADER).is_some_and(|known| known == "false");
            (lacks_leader, index_of(response).map_or(Index::MAX, |index| index.saturating_add(1)))
        }
        Ok(response) if response.status != StatusCode::INTERNAL_SERVER_ERROR => return result,
        Ok(_) | Err(_) => (true, 0),
    };
    let accepts_outdated = is_outage && via.api().access.settings.may_serve_cached_responses();
    let is_better = |reading: &ViewSnapshot| {
        reading.contents.index >= index_min.max(options.index)
            && (accepts_outdated || !is_outage && reading.outdated.is_none())
    };
    let Some(mut reading) = via.api().subscriptions.views.peek(key).filter(is_better) else { return result };
    reading.outdated = is_outage.then(|| reading.outdated.unwrap_or_default());
    respond_from_snapshot(via, key, request, options, &reading).await.map_or(result, Ok)
}

fn index_of(response: &Response) -> Option<Index> {
    response.headers.get(&names::INDEX)?.to_str().ok()?.parse().ok()
}
