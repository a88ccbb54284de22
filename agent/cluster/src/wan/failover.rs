//! Prepared query failover to other datacenters, and DNS lookups of a peer's services.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use agent_compat::go::{encode_query, escape_path};
use agent_core::acl::record::ANONYMOUS_SECRET;
use agent_core::state::catalog::HealthInstance;
use agent_core::state::tables::{Check, Node, Service, ServiceAddress, Status, Weights};
use agent_http::message::authorize::Authorizer;
use agent_http::message::{ApiError, Request, Response};
use agent_mesh_rules::peering::PeeringRecords;
use agent_query_rules::prepared::Query;
use agent_wan_rules::target::RemoteTarget;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::header::HeaderMap;
use hyper::{Method, StatusCode, Uri};
use serde_json::Value;

use super::Wan;
use super::attempts::{RouteWait, has_just_failed};
use super::remote::{HttpPolicy, RemoteError, limit_untrusted_lookup};
use crate::acl::is_delegated_token;

/// How long to wait for a response from one server before trying the next server or datacenter.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of instances used from one remote response.
const INSTANCES_MAX: usize = 4_096;

/// Who waits for the result of a prepared query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueryClient {
    /// It waits for the end of a short outage, as for any other read.
    Http,
    /// It gives up after a few seconds.
    Dns,
}

/// The result of a query's failover to other datacenters.
#[derive(Debug, Default)]
pub struct FailoverResult {
    /// The last datacenter that responded.
    pub datacenter: Option<String>,
    /// The instances that `datacenter` returned, in the format of `/v1/health/service`. The list is empty if none of
    /// the failover datacenters has an instance.
    pub instances: Vec<Value>,
    /// The number of datacenters tried.
    pub failovers: usize,
}

/// No instance was found, but a datacenter or a peer that may have one gave no result.
#[derive(Debug, thiserror::Error)]
#[error("found no healthy instance, and could not query {target}: {cause}")]
pub struct FailoverError {
    target: String,
    cause: String,
}

impl FailoverError {
    fn new(target: RemoteTarget<'_>, cause: impl Display) -> FailoverError {
        FailoverError { target: target.to_string(), cause: cause.to_string() }
    }
}

impl Wan {
    /// Tries the query's failover datacenters in order, until one has an instance that the token may read. Federated
    /// datacenters that have just failed are tried last, and unknown datacenters are ignored.
    ///
    /// # Errors
    /// See [`FailoverError`].
    pub async fn execute_failover(
        &self,
        query: &Query,
        token: &str,
        client: QueryClient,
    ) -> Result<FailoverResult, FailoverError> {
        let mut found = FailoverResult::default();
        let mut failure = None;
        let nearest = self.trusted_datacenters();
        let others =
            query.failover_datacenters(&nearest).into_iter().filter(|other| *other != self.identity.datacenter);
        let mut queue: VecDeque<_> = others.map(|datacenter| (datacenter, false)).collect();
        while let Some((datacenter, is_deferred)) = queue.pop_front() {
            found.failovers += usize::from(!is_deferred);
            let is_down = || {
                self.is_in_pool(&datacenter)
                    && self.links_if_running().is_some_and(|links| has_just_failed(&links, &datacenter))
            };
            if !is_deferred && is_down() {
                queue.push_back((datacenter, true));
                continue;
            }
            let route_wait = match (queue.is_empty(), client) {
                (true, QueryClient::Http) => RouteWait::LONG,
                (is_last, _) if is_last || is_deferred => RouteWait::SHORT,
                _ => RouteWait::NONE,
            };
            match self.execute_remotely(query, token, &datacenter, route_wait).await {
                Ok(None) => {}
                Ok(Some(instances)) if instances.is_empty() => found.datacenter = Some(datacenter),
                Ok(Some(instances)) => return Ok(FailoverResult { datacenter: Some(datacenter), instances, ..found }),
                Err(error) => {
                    tracing::warn!(query = %query.name, %datacenter, %error, "prepared query failover to a datacenter failed");
                    failure = Some(FailoverError::new(RemoteTarget::Datacenter(&datacenter), error));
                }
            }
        }
        failure.map_or(Ok(found), Err)
    }

    /// Executes a prepared query in another datacenter. The request includes the query's definition, because that
    /// datacenter does not store the definition. Returns `None` if there is no such datacenter.
    async fn execute_remotely(
        &self,
        query: &Query,
        token: &str,
        datacenter: &str,
        route_wait: RouteWait,
    ) -> Result<Option<Vec<Value>>, ApiError> {
        let is_site_route = self.has_fleet_route_to(datacenter);
        let mut sent = query.clone();
        let mut token = token;
        if is_site_route {
            // Send only the service definition, because the query's token and ID must not cross a site connection. The
            // ID is a secret too: any client that knows the ID can execute the query.
            sent = Query { service: sent.service, ..Query::default() };
            token = if query.token.is_empty() || is_delegated_token(token) { token } else { &query.token };
        } else if self.is_local_token(&query.token) {
            ANONYMOUS_SECRET.clone_into(&mut sent.token);
        }
        let body = serde_json::to_vec(&sent).map_err(ApiError::internal)?;
        let uri = Uri::from_static("/v1/internal/query");
        let asked = Request::new(Method::POST, &uri, &HeaderMap::new(), Bytes::from(body), None)?;
        let asked = Request { authorizer: Authorizer::new(token.to_owned()), ..asked };
        // A site has one connection. Of a federated datacenter, several servers share the time.
        let limit = if is_site_route { ATTEMPT_TIMEOUT } else { 2 * ATTEMPT_TIMEOUT };
        let policy = HttpPolicy { reads: true, limit: Some(limit), route_wait };
        let executing = async {
            match self.send_with_policy(RemoteTarget::Datacenter(datacenter), &asked, policy).await {
                Ok(response) => decode_instances(response).await.map(Some),
                Err(RemoteError::NoPath)
                    if is_site_route || is_delegated_token(token) || !self.datacenter_may_exist(datacenter) =>
                {
                    Ok(None)
                }
                Err(error) => Err(ApiError::internal(error)),
            }
        };
        if !is_site_route {
            return executing.await;
        }
        limit_untrusted_lookup(limit, executing)
            .await
            .map_err(|_| ApiError::internal("the remote datacenter did not respond in time"))?
    }

    /// Returns a peer's instances for a DNS query. Uses the cached response while none of the peer's servers is
    /// reachable.
    pub(super) async fn peer_instances(&self, query: &Query) -> Result<Vec<HealthInstance>, FailoverError> {
        let wanted = &query.service;
        let peer = RemoteTarget::Peer(&wanted.failover.peer);
        if self.read_state(|state| state.peer(&wanted.failover.peer)).is_none() {
            return Ok(Vec::new());
        }
        let family = if wanted.connect { "connect" } else { "service" };
        let tags: Vec<_> = wanted.tags.iter().flatten().map(|tag| ("tag".to_owned(), tag.clone())).collect();
        let target = format!("/v1/health/{family}/{}?{}", escape_path(&wanted.service), encode_query(&tags));
        let question = format!("{} {target}", wanted.failover.peer);
        let asked = async {
            let uri: Uri = target.parse().map_err(|_| ApiError::bad_request("invalid service name"))?;
            let request = Request::new(Method::GET, &uri, &HeaderMap::new(), Bytes::new(), None)?;
            let answer = self.send_remote_http(peer, &request, false).await;
            answer.map_err(ApiError::internal)
        };
        let response = match limit_untrusted_lookup(ATTEMPT_TIMEOUT, asked).await {
            Ok(Ok(response)) => {
                self.peer_cache.cache_response(&question, &response);
                Some(response)
            }
            Ok(Err(_)) | Err(_) => {
                self.peer_cache.cached_response(&question).map(|(seen, age_ms)| seen.into_response_with_age(age_ms))
            }
        };
        let response = response.ok_or_else(|| FailoverError::new(peer, "none of its servers responds"))?;
        // A service that the peer does not export does not exist here.
        if response.status.is_client_error() {
            return Ok(Vec::new());
        }
        let listed = decode_instances(response).await.map_err(|error| FailoverError::new(peer, error))?;
        let worst = if wanted.only_passing { Status::Passing } else { Status::Warning };
        let mut found: Vec<HealthInstance> = listed.iter().map(decode_health_instance).collect();
        found.retain(|one| one.checks.iter().all(|check| check.status <= worst));
        for one in &mut found {
            if self.settings.wan_addresses {
                (one.node, one.service) = (one.node.with_wan_address(), one.service.with_wan_address());
            }
            // Copy the instance's address into the service record. If the service had no address of its own, an SRV
            // answer would point to the node's name, and this datacenter's DNS cannot resolve a peer's node names. With
            // an IP address in the service record, the answer points to a name that encodes that address
            // (`HEX.addr...`).
            let address = one.address().to_owned();
            Arc::make_mut(&mut one.service).address = address;
        }
        Ok(found)
    }
}

/// Decodes the instances in a response.
async fn decode_instances(response: Response) -> Result<Vec<Value>, ApiError> {
    let status = response.status;
    let body = response.body.collect().await.map_err(ApiError::internal)?.to_bytes();
    match status {
        StatusCode::OK => {
            let mut instances: Vec<Value> = serde_json::from_slice(&body).map_err(ApiError::internal)?;
            instances.truncate(INSTANCES_MAX);
            Ok(instances)
        }
        status => Err(ApiError::new(status, String::from_utf8_lossy(&body).into_owned())),
    }
}

/// Decodes the fields that DNS needs from a `/v1/health/service` entry.
pub(super) fn decode_health_instance(listed: &Value) -> HealthInstance {
    let node = &listed["Node"];
    let service = &listed["Service"];
    let tagged = |(tag, address): (&String, &Value)| {
        (
            tag.clone(),
            ServiceAddress { address: string_or_empty(&address["Address"]), port: number_or_default(&address["Port"]) },
        )
    };
    let weights = &service["Weights"];
    let check = |check: &Value| {
        let status = check["Status"].as_str().and_then(Status::parse).unwrap_or_default();
        Arc::new(Check { status, ..Check::default() })
    };
    HealthInstance {
        node: Arc::new(Node {
            name: string_or_empty(&node["Node"]),
            address: string_or_empty(&node["Address"]),
            tagged_addresses: string_map(&node["TaggedAddresses"]),
            meta: string_map(&node["Meta"]),
            ..Node::default()
        }),
        service: Arc::new(Service {
            name: string_or_empty(&service["Service"]),
            address: string_or_empty(&service["Address"]),
            port: number_or_default(&service["Port"]),
            tagged_addresses: service["TaggedAddresses"].as_object().into_iter().flatten().map(tagged).collect(),
            weights: Weights {
                passing: number_or_default(&weights["Passing"]),
                warning: number_or_default(&weights["Warning"]),
            },
            ..Service::default()
        }),
        checks: listed["Checks"].as_array().into_iter().flatten().map(check).collect(),
    }
}

fn string_or_empty(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn number_or_default<T: TryFrom<u64> + Default>(value: &Value) -> T {
    value.as_u64().and_then(|number| T::try_from(number).ok()).unwrap_or_default()
}

fn string_map(value: &Value) -> BTreeMap<String, String> {
    value.as_object().into_iter().flatten().map(|(name, value)| (name.clone(), string_or_empty(value))).collect()
}
