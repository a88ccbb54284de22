//! The data source and the dialer of the proxies that run inside this agent.
//!
//! Data that this agent holds is passed to the proxy as typed values. Every agent holds leaf certificates, and a server
//! also holds the replicated state. Queries for other data are forwarded as HTTP requests to a server, datacenter or
//! peer, which authorizes them. [`HttpSource`] decodes the responses. Query results are also saved to disk if the proxy
//! needs them for connections within this datacenter.

mod gateway;
pub(super) mod queries;
mod saved_queries;

use std::sync::Arc;
use std::time::Duration;

use agent_api::{BlockingQuery, Call, Error, Response};
use agent_cluster::acl::TokenPurpose;
use agent_cluster::mesh::LeafCertificates;
use agent_cluster::rpc::frame::ProxyAddress;
use agent_core::last_known::SavedResultKind;
use agent_core::state::tables::Index;
use agent_http::message::ApiError;
use agent_http::message::authorize::{Access, Resource};
use agent_mesh_rules::Kind;
use agent_mesh_rules::authorization::Connection;
use agent_mesh_rules::chain::{Chain, Destination};
use agent_mesh_rules::inbound::InboundPolicy;
use agent_mesh_rules::intention::Decision;
use agent_mesh_rules::peering::PeeringRecords;
use agent_mesh_rules::proxy_policy::ProxySettings;
use agent_proxy::{Endpoint, HttpSource, LeafCertificate, ProxyDependencies, ProxySource, RemoteDialer};
use agent_runtime::env::{BoxFuture, Stream};
use agent_wan_rules::target::RemoteTarget;

use self::queries::{ChainQuery, ConfigEntryQuery, InboundPolicyQuery, InstancesQuery, IntentionsQuery, Query};
use super::ca::read_ca;
use super::issuer;
use super::proxy::SILENCE_PATH;
use super::settings::connection_policy;
use crate::in_process_api::InProcessApi;
use crate::read::{Consistency, ReadOptions, barrier};
use crate::token_resolution::{UNRESOLVED_TOKEN_MESSAGE, resolve_authorizer, resolve_authorizer_on_any_agent};
use crate::{Api, ServerApi};

type ResponseFuture<T> = BoxFuture<'static, Result<Response<T>, Error>>;

/// A proxy's access to this agent's data, with one ACL token. Cheap to clone.
#[derive(Clone)]
pub struct AgentProxySource {
    api: Arc<Api>,
    token: Arc<str>,
    forwarded: HttpSource,
}

impl AgentProxySource {
    /// A source for a service's token. An empty token stands for the agent's current default token.
    pub fn new(api: Arc<Api>, token: &str) -> AgentProxySource {
        let forwarded = HttpSource(InProcessApi::new(Arc::clone(&api)).with_token(token).client());
        AgentProxySource { api, token: token.into(), forwarded }
    }

    /// Everything that a proxy or gateway with this token needs from the agent.
    pub fn into_proxy_dependencies(self) -> ProxyDependencies {
        let env = self.api.env.clone();
        let metrics = Arc::clone(&self.api.proxies);
        let source = Arc::new(self);
        ProxyDependencies { env, source: source.clone(), dialer: Some(source), metrics }
    }

    fn token(&self) -> String {
        if self.token.is_empty() { self.api.access.token(TokenPurpose::Default) } else { self.token.to_string() }
    }

    /// Returns this agent's server API. Returns `None` on a client agent, and on a server that forwards requests to the
    /// leader because it cannot write to its own disk.
    fn server(&self) -> Option<&Arc<ServerApi>> {
        match &*self.api {
            Api::Server(server) if server.consensus.leader_if_local_disk_is_faulty().is_none() => Some(server),
            Api::Server(_) | Api::Client(_) => None,
        }
    }

    /// Returns a filter expression that excludes this agent's node.
    ///
    /// Proxies watch for instances on failed nodes. After a network outage, the catalog briefly lists this agent's own
    /// node as failed, although connections to the node still work. The filter keeps the node's instances out of that
    /// watch.
    fn other_nodes_filter(&self) -> String {
        format!("Node.Node != {:?}", self.api.identity.node_name)
    }

    fn is_local(&self, datacenter: &str) -> bool {
        datacenter.is_empty() || datacenter == self.api.identity.datacenter
    }

    /// Watches the replicated state with `query`. If the state is not available locally, uses `forwarded`, the
    /// equivalent HTTP query.
    fn watch<Q: Query>(&self, query: Q, forwarded: BlockingQuery<Q::Value>) -> BlockingQuery<Q::Value> {
        let query = Arc::new(query);
        self.read_or_forward(forwarded, move |server, token, index, wait| {
            let query = Arc::clone(&query);
            Box::pin(async move { Ok(queries::run(&server, &*query, &token, index, wait).await?) })
        })
    }

    /// Builds a blocking query that calls `read` if the state is available locally. Otherwise it uses `forwarded`,
    /// which asks another server.
    ///
    /// A server stops using its own state when its disk no longer accepts writes. That can happen at any time, so on a
    /// server each fetch chooses between `read` and `forwarded` again.
    fn read_or_forward<T: Send + 'static>(
        &self,
        forwarded: BlockingQuery<T>,
        read: impl Fn(Arc<ServerApi>, String, Index, Duration) -> ResponseFuture<T> + Send + Sync + 'static,
    ) -> BlockingQuery<T> {
        if let Api::Client(_) = &*self.api {
            return forwarded;
        }
        let source = self.clone();
        BlockingQuery::from_fn(move |index, wait| match source.server() {
            Some(server) => read(Arc::clone(server), source.token(), index, wait),
            None => forwarded.fetch(index, wait),
        })
    }

    /// Watches a leaf certificate. Uses `own_cache` if it is set, and the agent's cache otherwise.
    fn leaf_query(&self, own_cache: Option<Arc<LeafCertificates>>, service: &str) -> BlockingQuery<LeafCertificate> {
        let source = self.clone();
        let service = service.to_owned();
        BlockingQuery::from_fn(move |index, wait| {
            Box::pin(source.clone().read_leaf(own_cache.clone(), service.clone(), index, wait))
        })
    }

    async fn read_leaf(
        self,
        own_cache: Option<Arc<LeafCertificates>>,
        service: String,
        index: Index,
        wait: Duration,
    ) -> Result<Response<LeafCertificate>, Error> {
        let token = self.token();
        Box::pin(self.require_service_write(&token, &service)).await?;
        let leaf = issuer::query_leaf_certificate(
            &self.api,
            own_cache.as_deref().unwrap_or(&self.api.leaves),
            &token,
            &service,
            index,
            wait,
        )
        .await?;
        // Check `service:write` again, because the token may have lost that permission while the query was blocked.
        Box::pin(self.require_service_write(&token, &service)).await?;
        let value = LeafCertificate { chain: leaf.signed.chain.clone(), key: leaf.key.clone() };
        Ok(Response { index: leaf.index, value })
    }

    async fn require_service_write(&self, token: &str, service: &str) -> Result<(), ApiError> {
        let authorizer = resolve_authorizer_on_any_agent(&self.api, token).await?;
        if authorizer.resolved_token().is_some_and(|token| token.is_denied_by_down_policy()) {
            return Err(ApiError::internal(format!("{UNRESOLVED_TOKEN_MESSAGE} while the servers are unreachable")));
        }
        authorizer.require(Access::Write, Resource::Service(service))
    }
}

/// Reads the trusted CA roots, which are public and need no token.
async fn read_roots(server: Arc<ServerApi>, index: Index, wait: Duration) -> Result<Response<Vec<String>>, Error> {
    let found = read_ca(&server, &ReadOptions::blocking(index, wait)).await?;
    let trusted = found.value.content.known.trusted_roots(server.env.clock.wall_ms());
    Ok(Response { index: found.index, value: trusted.map(|root| root.pem()).collect() })
}

impl ProxySource for AgentProxySource {
    fn leaf(&self, service: &str) -> BlockingQuery<LeafCertificate> {
        self.save_results_as_restrictions(&["leaf", service], self.leaf_query(None, service))
    }

    fn roots(&self) -> BlockingQuery<Vec<String>> {
        let query = self.read_or_forward(self.forwarded.roots(), |server, _, index, wait| {
            Box::pin(read_roots(server, index, wait))
        });
        self.save_results_as_restrictions(&["roots"], query)
    }

    fn settings(&self, kind: Kind, name: &str) -> BlockingQuery<ProxySettings> {
        let query =
            self.watch(ConfigEntryQuery { kind, name: name.to_owned() }, self.forwarded.config_entry(kind, name));
        self.save_results_as_restrictions(&["config entry", kind.name(), name], query)
            .map(|entry| ProxySettings::read(&entry))
    }

    fn chain(&self, service: &str, datacenter: &str) -> BlockingQuery<Chain> {
        let query = ChainQuery { service: service.to_owned(), datacenter: datacenter.to_owned() };
        self.save_results_as_restrictions(
            &["chain", service, datacenter],
            self.watch(query, self.forwarded.chain(service, datacenter)),
        )
    }

    fn instances(&self, destination: &Destination) -> BlockingQuery<Vec<Endpoint>> {
        let forwarded = self.forwarded.instances(destination);
        if !destination.peer.is_empty() || !self.is_local(&destination.datacenter) {
            return forwarded;
        }
        let health = if destination.only_passing { "passing" } else { "not critical" };
        let name = ["instances", &destination.service, &destination.filter, health];
        let query = self.watch(InstancesQuery(destination.clone()), forwarded);
        self.save_instances(&name, query, Some(self.failed_instances(destination)))
    }

    fn failed_instances(&self, destination: &Destination) -> BlockingQuery<Vec<Endpoint>> {
        let mut destination = destination.clone();
        if destination.peer.is_empty() && self.is_local(&destination.datacenter) {
            let others = self.other_nodes_filter();
            destination.filter = match destination.filter.as_str() {
                "" => others,
                filter => format!("({filter}) and {others}"),
            };
        }
        self.forwarded.failed_instances(&destination)
    }

    fn prepared_query(&self, name: &str, datacenter: &str) -> BlockingQuery<(Destination, Vec<Endpoint>)> {
        let query = self.forwarded.prepared_query(name, datacenter);
        if !self.is_local(datacenter) {
            return query;
        }
        let query = query.map(|(Destination { service, datacenter, .. }, mut endpoints)| {
            // Sort the endpoints, because the servers shuffle each result, and a different order would look like a
            // change.
            endpoints.sort();
            (service, datacenter, endpoints)
        });
        self.save_results(
            SavedResultKind::ProxyInstances,
            &["prepared query", name],
            query,
            |(_, _, endpoints)| !endpoints.is_empty(),
            None,
        )
        .map(|(service, datacenter, endpoints)| {
            (Destination { service, datacenter, ..Destination::default() }, endpoints)
        })
    }

    fn inbound_policy(&self, service: &str) -> BlockingQuery<Option<InboundPolicy>> {
        let query = self.watch(InboundPolicyQuery(service.to_owned()), self.forwarded.inbound_policy(service));
        self.save_results_as_restrictions(&["inbound policy", service], query)
    }

    fn intention_changes(&self, service: &str) -> BlockingQuery<()> {
        self.watch(IntentionsQuery(service.to_owned()), self.forwarded.intention_changes(service))
    }

    fn authorize<'a>(&'a self, connection: Connection<'a>) -> BoxFuture<'a, Result<Decision, Error>> {
        let Some(server) = self.server() else { return self.forwarded.authorize(connection) };
        Box::pin(async move {
            resolve_authorizer(server, &self.token())
                .await?
                .require(Access::Write, Resource::Service(connection.target))?;
            barrier(server, Consistency::Default).await?;
            Ok(server.store.read(|state| connection_policy(server).authorize(state, connection)))
        })
    }

    fn peer_for_trust_domain<'a>(&'a self, trust_domain: &'a str) -> BoxFuture<'a, Result<Option<String>, Error>> {
        let Some(server) = self.server() else { return self.forwarded.peer_for_trust_domain(trust_domain) };
        Box::pin(async move {
            barrier(server, Consistency::Stale).await?;
            Ok(server.store.read(|state| state.peer_by_trust_domain(trust_domain)).map(|peer| peer.name))
        })
    }

    fn roots_of<'a>(&'a self, target: RemoteTarget<'a>) -> BoxFuture<'a, Result<Vec<String>, Error>> {
        match (self.server(), target) {
            (Some(server), RemoteTarget::Datacenter(name)) if self.is_local(name) => {
                Box::pin(async move { Ok(read_roots(Arc::clone(server), 0, Duration::ZERO).await?.value) })
            }
            _ => self.forwarded.roots_of(target),
        }
    }
}

impl RemoteDialer for AgentProxySource {
    fn reaches(&self, target: RemoteTarget<'_>) -> bool {
        match target {
            RemoteTarget::Datacenter(name) => {
                !self.is_local(name) && self.server().is_none_or(|server| server.wan.datacenter_may_exist(name))
            }
            RemoteTarget::Peer(_) => true,
        }
    }

    fn is_silent<'a>(&'a self, target: RemoteTarget<'a>) -> BoxFuture<'a, bool> {
        let call = match (&*self.api, target) {
            (Api::Server(server), _) => return Box::pin(server.wan.is_silent(target)),
            (Api::Client(_), RemoteTarget::Datacenter(name)) => Call::get(SILENCE_PATH).with("datacenter", name),
            (Api::Client(_), RemoteTarget::Peer(name)) => Call::get(SILENCE_PATH).with("peer-name", name),
        };
        Box::pin(async move { self.forwarded.0.send(call).await.and_then(|raw| raw.json()).unwrap_or(false) })
    }

    fn dial<'a>(
        &'a self,
        target: RemoteTarget<'a>,
        service: &'a str,
        endpoint: &'a Endpoint,
    ) -> BoxFuture<'a, Result<Box<dyn Stream>, String>> {
        Box::pin(async move {
            let Endpoint { host, port, .. } = endpoint;
            let proxy =
                ProxyAddress { service: service.into(), host: host.into(), port: *port, token: self.token().into() };
            match &*self.api {
                Api::Server(server) => super::proxy::open_outbound_tunnel(server, target, &proxy).await,
                Api::Client(client) => client.connect_to_remote_proxy(target, &proxy).await,
            }
        })
    }
}

#[cfg(test)]
mod tests;
