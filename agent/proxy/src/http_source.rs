//! A [`ProxySource`] over the HTTP API of a lictor or Consul agent.

use std::collections::BTreeSet;
use std::sync::Arc;

use agent_api::health::{CheckStatus, ServiceEntry};
use agent_api::{BlockingQuery, Call, Client, Error, RawResponse, Rejection, Response};
use agent_compat::go::escape_path;
use agent_core::state::catalog::SERF_HEALTH;
use agent_mesh_rules::Kind;
use agent_mesh_rules::authorization::Connection;
use agent_mesh_rules::chain::{Chain, Destination};
use agent_mesh_rules::gateway::Snapshot;
use agent_mesh_rules::inbound::InboundPolicy;
use agent_mesh_rules::intention::Decision;
use agent_mesh_rules::proxy_policy::ProxySettings;
use agent_runtime::env::BoxFuture;
use agent_wan_rules::target::RemoteTarget;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{Endpoint, LeafCertificate, ProxySource};

/// Reads a proxy's data from the HTTP API. Requests use the ACL token of the wrapped `Client`.
#[derive(Clone)]
pub struct HttpSource(pub Client);

impl HttpSource {
    /// Watches the fields of a config entry. The value is null if the entry does not exist.
    pub fn config_entry(&self, kind: Kind, name: &str) -> BlockingQuery<Value> {
        self.0.request(build_get_call(&format!("/v1/config/{kind}"), name), decode_config_entry).watch()
    }

    /// Watches the configuration of a gateway.
    pub fn gateway_snapshot(&self, kind: &str, name: &str) -> BlockingQuery<Snapshot> {
        self.0.json(build_get_call(&format!("/v1/internal/connect/gateway/{kind}"), name)).watch()
    }

    /// Watches the non-critical instances of a service that is outside the mesh.
    pub fn external_instances(&self, service: &str) -> BlockingQuery<Vec<Endpoint>> {
        self.0.request(build_get_call("/v1/health/service", service), decode_instances).watch()
    }

    /// Watches a service that is outside the mesh, and returns its instances that match `filter` and are on failed
    /// nodes.
    pub fn failed_external_instances(&self, service: &str, filter: &str) -> BlockingQuery<Vec<Endpoint>> {
        self.0
            .request(build_get_call("/v1/health/service", service), decode_instances_on_failed_nodes)
            .filter(filter)
            .watch()
    }
}

impl ProxySource for HttpSource {
    fn leaf(&self, service: &str) -> BlockingQuery<LeafCertificate> {
        self.0.json(build_get_call("/v1/agent/connect/ca/leaf", service)).watch()
    }

    fn roots(&self) -> BlockingQuery<Vec<String>> {
        self.0.request(Call::get("/v1/agent/connect/ca/roots"), decode_roots).watch()
    }

    fn settings(&self, kind: Kind, name: &str) -> BlockingQuery<ProxySettings> {
        self.config_entry(kind, name).map(|entry| ProxySettings::read(&entry))
    }

    fn chain(&self, service: &str, datacenter: &str) -> BlockingQuery<Chain> {
        let mut call = build_get_call("/v1/discovery-chain", service);
        if !datacenter.is_empty() {
            call = call.with("compile-dc", datacenter);
        }
        self.0.request(call, |raw| Ok(raw.json::<DiscoveryChainResponse>()?.chain)).watch()
    }

    fn instances(&self, destination: &Destination) -> BlockingQuery<Vec<Endpoint>> {
        let target = crate::remote_target(&destination.datacenter, &destination.peer);
        let mut call = with_remote_target(target, build_get_call("/v1/health/connect", &destination.service));
        if destination.only_passing {
            call = call.with("passing", "");
        }
        self.0.request(call, decode_instances).filter(&destination.filter).watch()
    }

    fn failed_instances(&self, destination: &Destination) -> BlockingQuery<Vec<Endpoint>> {
        let target = crate::remote_target(&destination.datacenter, &destination.peer);
        let call = with_remote_target(target, build_get_call("/v1/health/connect", &destination.service));
        self.0.request(call, decode_instances_on_failed_nodes).filter(&destination.filter).watch()
    }

    fn prepared_query(&self, name: &str, datacenter: &str) -> BlockingQuery<(Destination, Vec<Endpoint>)> {
        let call = Call::get(format!("/v1/query/{}/execute", escape_path(name))).with("connect", "true");
        let request = Arc::new(self.0.request(call, decode_query_result).datacenter(datacenter));
        // This endpoint does not support blocking queries. Returning index 0 makes the query poll instead.
        BlockingQuery::from_fn(move |_, _| {
            let request = Arc::clone(&request);
            Box::pin(async move { Ok(Response { index: 0, value: request.send().await?.value }) })
        })
    }

    fn inbound_policy(&self, service: &str) -> BlockingQuery<Option<InboundPolicy>> {
        self.0.request(build_get_call("/v1/internal/connect/policy", service), |raw| raw.optional()).watch()
    }

    fn intention_changes(&self, service: &str) -> BlockingQuery<()> {
        let call = Call::get("/v1/connect/intentions/match").with("by", "destination").with("name", service);
        self.0.request(call, |raw| raw.ok().map(drop)).watch()
    }

    fn authorize<'a>(&'a self, connection: Connection<'a>) -> BoxFuture<'a, Result<Decision, Error>> {
        let Connection { target, client, peer } = connection;
        let body = json!({"Target": target, "ClientCertURI": client.uri(), "Peer": peer});
        let call = Call::new("POST", "/v1/agent/connect/authorize").json(&body);
        Box::pin(async move {
            let AuthorizeResponse { authorized, reason } = self.0.send(call).await?.json()?;
            Ok(Decision { allowed: authorized, reason })
        })
    }

    fn peer_for_trust_domain<'a>(&'a self, trust_domain: &'a str) -> BoxFuture<'a, Result<Option<String>, Error>> {
        Box::pin(async move {
            let raw = self.0.send(Call::get("/v1/internal/connect/peer").with("trust-domain", trust_domain)).await?;
            // Return `None` for any status other than 200, because Consul has no such endpoint, and an agent may block
            // access to it.
            Ok(if raw.status == 200 { Some(raw.json::<PeerNameResponse>()?.peer) } else { None })
        })
    }

    fn roots_of<'a>(&'a self, target: RemoteTarget<'a>) -> BoxFuture<'a, Result<Vec<String>, Error>> {
        self.0.request(with_remote_target(target, Call::get("/v1/connect/ca/roots")), decode_roots).into_future()
    }
}

fn build_get_call(prefix: &str, name: &str) -> Call {
    Call::get(format!("{prefix}/{}", escape_path(name)))
}

fn with_remote_target(target: RemoteTarget<'_>, call: Call) -> Call {
    match target {
        RemoteTarget::Datacenter(datacenter) => call.with("dc", datacenter),
        RemoteTarget::Peer(peer) => call.with("peer", peer),
    }
}

fn decode_roots(raw: RawResponse) -> Result<Vec<String>, Error> {
    Ok(raw.json::<CaRootsResponse>()?.roots.into_iter().flatten().map(|root| root.root_cert).collect())
}

fn decode_config_entry(raw: RawResponse) -> Result<Value, Error> {
    let entry = match raw.optional::<Value>() {
        // Treat an unknown kind as a missing entry, because Consul before 1.10 does not support the `mesh` kind.
        Err(error) if error.rejection() == Some(Rejection::UnknownEntryKind) => None,
        other => other?,
    };
    Ok(entry.unwrap_or_default())
}

fn decode_instances(raw: RawResponse) -> Result<Vec<Endpoint>, Error> {
    let entries = raw.json::<Option<Vec<ServiceEntry>>>()?.into_iter().flatten();
    Ok(entries.filter(|entry| entry.status() != CheckStatus::Critical).map(entry_to_endpoint).collect())
}

/// Decodes a service's instances, and keeps only those whose node has failed.
///
/// After a device is replaced, the failed node and its live replacement may list the same address and port. That
/// address still works, so it is left out of the result.
fn decode_instances_on_failed_nodes(raw: RawResponse) -> Result<Vec<Endpoint>, Error> {
    let has_failed = |entry: &ServiceEntry| {
        entry.checks.iter().any(|check| check.id == SERF_HEALTH && check.status == CheckStatus::Critical)
    };
    let entries = raw.json::<Option<Vec<ServiceEntry>>>()?.into_iter().flatten();
    let (mut failed, live): (Vec<_>, Vec<_>) = entries.partition(has_failed);
    let live: BTreeSet<_> = live.iter().map(|entry| (entry.address(), entry.service.port)).collect();
    failed.retain(|entry| !live.contains(&(entry.address(), entry.service.port)));
    Ok(failed.into_iter().map(entry_to_endpoint).collect())
}

/// Decodes the result of a prepared query. No instance is filtered by health, because the query has already applied its
/// own health rules.
fn decode_query_result(raw: RawResponse) -> Result<(Destination, Vec<Endpoint>), Error> {
    let Some(PreparedQueryResponse { service, datacenter, nodes }) = raw.optional()? else {
        tracing::warn!("the prepared query of an upstream does not exist");
        return Ok(Default::default());
    };
    let endpoints = nodes.into_iter().flatten().map(entry_to_endpoint).collect();
    Ok((Destination { service, datacenter, ..Destination::default() }, endpoints))
}

fn entry_to_endpoint(entry: ServiceEntry) -> Endpoint {
    let weights = &entry.service.weights;
    let weight = if entry.status() == CheckStatus::Passing { weights.passing } else { weights.warning };
    Endpoint { host: entry.address().to_owned(), port: entry.service.port, weight }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PreparedQueryResponse {
    service: String,
    datacenter: String,
    nodes: Option<Vec<ServiceEntry>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DiscoveryChainResponse {
    chain: Chain,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AuthorizeResponse {
    authorized: bool,
    reason: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PeerNameResponse {
    peer: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CaRootsResponse {
    roots: Option<Vec<CaRootEntry>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CaRootEntry {
    root_cert: String,
}
