//! The reads of the replicated state that a proxy needs, with the ACL checks of the matching HTTP endpoints.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_api::Response;
use agent_core::filter::{Filter, RecordKind};
use agent_core::state::catalog::HealthInstance;
use agent_core::state::tables::{Collection, Index, Status};
use agent_core::state::{QueryResult, State};
use agent_core::watch::Topic;
use agent_http::message::ApiError;
use agent_http::message::authorize::{Access, Authorizer, Resource};
use agent_mesh_rules::Kind;
use agent_mesh_rules::chain::{Chain, ChainRequest, Destination};
use agent_mesh_rules::inbound::InboundPolicy;
use agent_mesh_rules::namespaced::NamespacedName;
use agent_proxy::Endpoint;
use agent_query_rules::listing::{CatalogListing, DistanceOrder};
use serde_json::Value;

use crate::ServerApi;
use crate::mesh::chain::read_chain;
use crate::mesh::config_entry::read_entry;
use crate::mesh::inbound::read_inbound_policy;
use crate::mesh::settings::connection_policy;
use crate::read::{ReadOptions, ReadResult, read};
use crate::shared_index::wait_for_mesh_instances;
use crate::token_resolution::{permissions_fingerprint, resolve_authorizer, wait_for_permission_change};

/// A read of the replicated state on behalf of a token.
pub(super) trait Query: Send + Sync + 'static {
    type Value: Send + 'static;

    /// Checks the token's permissions and reads the value.
    fn read(
        &self,
        api: &ServerApi,
        token: &Authorizer,
        options: &ReadOptions,
    ) -> impl Future<Output = Result<ReadResult<Self::Value>, ApiError>> + Send;
}

/// Runs a blocking query. If the token's permissions change meanwhile, reads again immediately with the new
/// permissions.
pub(super) async fn run<Q: Query>(
    api: &ServerApi,
    query: &Q,
    secret: &str,
    index: Index,
    wait: Duration,
) -> Result<Response<Q::Value>, ApiError> {
    let mut options = ReadOptions::blocking(index, wait);
    let mut token = Box::pin(resolve_authorizer(api, secret)).await?;
    loop {
        options.index_min = token.resolved_token().map_or(0, |resolved| resolved.modify_index);
        let result = tokio::select! {
            biased;
            result = query.read(api, &token, &options) => Some(result),
            () = wait_for_permission_change(api, &token), if options.index > 0 => None,
        };
        let before = permissions_fingerprint(&token);
        if options.index > 0 {
            token = Box::pin(resolve_authorizer(api, secret)).await?;
        }
        if let Some(result) = result.filter(|_| permissions_fingerprint(&token) == before) {
            return result.map(|found| Response { index: found.index, value: found.value });
        }
        options.index = 0;
    }
}

fn config_entry_topics() -> Vec<Topic> {
    vec![Topic::documents(Collection::ConfigEntry)]
}

/// The in-process equivalent of `/v1/config/KIND/NAME`.
pub(super) struct ConfigEntryQuery {
    pub kind: Kind,
    pub name: String,
}

impl Query for ConfigEntryQuery {
    type Value = Value;

    async fn read(
        &self,
        api: &ServerApi,
        token: &Authorizer,
        options: &ReadOptions,
    ) -> Result<ReadResult<Value>, ApiError> {
        let found = read_entry(api, token, options, self.kind, &self.name).await?;
        Ok(found.map(|entry| entry.map_or(Value::Null, |entry| entry.members.into())))
    }
}

/// The in-process equivalent of `/v1/discovery-chain/SERVICE?compile-dc=DATACENTER`.
pub(super) struct ChainQuery {
    pub service: String,
    pub datacenter: String,
}

impl Query for ChainQuery {
    type Value = Chain;

    async fn read(
        &self,
        api: &ServerApi,
        token: &Authorizer,
        options: &ReadOptions,
    ) -> Result<ReadResult<Chain>, ApiError> {
        let question = ChainRequest { service: &self.service, datacenter: &self.datacenter, ..ChainRequest::default() };
        read_chain(api, token, options, question).await
    }
}

/// The in-process equivalent of `/v1/internal/connect/policy/SERVICE`.
pub(super) struct InboundPolicyQuery(pub String);

impl Query for InboundPolicyQuery {
    type Value = Option<InboundPolicy>;

    async fn read(
        &self,
        api: &ServerApi,
        token: &Authorizer,
        options: &ReadOptions,
    ) -> Result<ReadResult<Option<InboundPolicy>>, ApiError> {
        Ok(read_inbound_policy(api, token, options, connection_policy(api), &self.0).await?.map(Some))
    }
}

/// The in-process equivalent of `/v1/connect/intentions/match` for a destination. The query only detects changes, so
/// its result has an index but no intentions.
pub(super) struct IntentionsQuery(pub String);

impl Query for IntentionsQuery {
    type Value = ();

    async fn read(
        &self,
        api: &ServerApi,
        token: &Authorizer,
        options: &ReadOptions,
    ) -> Result<ReadResult<()>, ApiError> {
        let service = NamespacedName::parse(&self.0).map_err(ApiError::bad_request)?;
        token.require(Access::Read, Resource::Intention(&service.name))?;
        let query =
            |state: &State| QueryResult { index: state.last_document_change_index(Collection::ConfigEntry), value: () };
        read(api, options, config_entry_topics, query).await
    }
}

/// The in-process equivalent of `/v1/health/connect/SERVICE`, without critical instances.
pub(super) struct InstancesQuery(pub Destination);

impl Query for InstancesQuery {
    type Value = Vec<Endpoint>;

    async fn read(
        &self,
        api: &ServerApi,
        token: &Authorizer,
        options: &ReadOptions,
    ) -> Result<ReadResult<Vec<Endpoint>>, ApiError> {
        let is_healthy = |one: &&HealthInstance| one.checks.iter().all(|check| check.status != Status::Critical);
        let found = read_instances(api, token, options, &self.0).await?;
        Ok(found.map(|instances| instances.iter().filter(is_healthy).map(instance_endpoint).collect()))
    }
}

/// Reads a destination's mesh instances in this datacenter, omitting instances that the token may not read.
pub(in crate::mesh) async fn read_instances(
    api: &ServerApi,
    token: &Authorizer,
    options: &ReadOptions,
    destination: &Destination,
) -> Result<ReadResult<Vec<HealthInstance>>, ApiError> {
    let Destination { service, filter, only_passing, .. } = destination;
    let listing = CatalogListing {
        datacenter: api.identity.datacenter.clone(),
        filter: Filter::compile(RecordKind::Health, filter).map_err(ApiError::internal)?,
        near: DistanceOrder::default(),
        node_meta: BTreeMap::new(),
        tags: Vec::new(),
        passing: *only_passing,
        authorizer: token,
    };
    let found = wait_for_mesh_instances(api, options, service).await?;
    Ok(found.with_result(api.store.read(|state| listing.mesh_health_instances(state, service))))
}

/// Returns the endpoint of an instance. The host defaults to the node's address.
pub(in crate::mesh) fn instance_endpoint(instance: &HealthInstance) -> Endpoint {
    let HealthInstance { node, service, checks } = instance;
    let host = if service.address.is_empty() { &node.address } else { &service.address };
    let is_passing = checks.iter().all(|check| check.status == Status::Passing);
    let weight = if is_passing { service.weights.passing } else { service.weights.warning };
    Endpoint { host: host.clone(), port: service.port, weight }
}
