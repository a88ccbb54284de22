//! Connects the leaf cache to the mesh CA: directly on a server, and by RPC on a client agent.

use std::sync::Arc;
use std::time::Duration;

use agent_api::Call;
use agent_cluster::load_shedding::rate::RateLimitKind;
use agent_cluster::mesh::{LeafCertificates, LeafIssuer};
use agent_core::state::tables::Index;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Response};
use agent_mesh_rules::leaf::{Leaf, SignedLeaf};
use agent_raft::ReadError;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::{Method, StatusCode};
use serde_json::json;

use super::ca::read_ca;
use super::exported_services::response_index;
use crate::in_process_api::build_request;
use crate::read::ReadOptions;
use crate::token_resolution::resolve_authorizer;
use crate::{Api, ServerApi};

/// Runs a blocking query for the leaf certificate of a service. The caller must check `service:write` before and after
/// the query.
pub(super) async fn query_leaf_certificate(
    api: &Api,
    cache: &LeafCertificates,
    token: &str,
    service: &str,
    after: Index,
    wait: Duration,
) -> Result<Arc<Leaf>, ApiError> {
    match api {
        Api::Server(api) if api.consensus.leader_if_local_disk_is_faulty().is_none() => {
            cache.get(&api.env, &LocalLeafIssuer { api, token }, service, after, wait).await
        }
        Api::Server(_) | Api::Client(_) => {
            cache.get(&api.env, &RemoteLeafIssuer { api, token }, service, after, wait).await
        }
    }
}

struct LocalLeafIssuer<'a> {
    api: &'a ServerApi,
    token: &'a str,
}

impl LocalLeafIssuer<'_> {
    /// Counts a request against `limits.request_limits`. `budget` selects which of those rate limits applies. This
    /// gives the server's own requests the same limits as requests from client agents.
    fn apply_rate_limit(&self, budget: RateLimitKind) -> Result<(), ApiError> {
        Ok(self.api.limits.rates.admit(budget, self.api.env.now(), &self.api.metrics)?)
    }
}

impl LeafIssuer for LocalLeafIssuer<'_> {
    async fn roots_index(&self, after: Index, wait: Duration) -> Result<Index, ApiError> {
        self.apply_rate_limit(RateLimitKind::Read)?;
        Ok(read_ca(self.api, &ReadOptions::blocking(after, wait)).await?.index)
    }

    async fn sign(&self, service: &str, public_key: &[u8]) -> Result<SignedLeaf, ApiError> {
        self.apply_rate_limit(RateLimitKind::Write)?;
        resolve_authorizer(self.api, self.token).await?.require(Access::Write, Resource::Service(service))?;
        Ok(self.api.mesh_ca().sign(service, public_key).await?)
    }
}

struct RemoteLeafIssuer<'a> {
    api: &'a Api,
    token: &'a str,
}

impl RemoteLeafIssuer<'_> {
    async fn send(&self, method: Method, target: &str, token: &str, body: String) -> Result<Response, ApiError> {
        let request = build_request(method, target, token, body.into())?;
        // Box the forwarding futures, so that a blocked leaf certificate query does not reserve memory for them when it
        // is not forwarding.
        let response = match self.api {
            Api::Client(client) => Box::pin(client.forward_to_server(&request)).await?,
            Api::Server(server) => {
                let no_leader = || ApiError::internal(ReadError::NoLeader.to_string());
                Box::pin(server.forward_to_leader(&request)).await.ok_or_else(no_leader)??
            }
        };
        match response.status {
            StatusCode::OK => Ok(response),
            status => Err(ApiError::new(status, String::from_utf8_lossy(response.body_bytes()))),
        }
    }
}

impl LeafIssuer for RemoteLeafIssuer<'_> {
    async fn roots_index(&self, after: Index, wait: Duration) -> Result<Index, ApiError> {
        let target = Call::get("/v1/connect/ca/roots").blocking(after, wait).target();
        // Send no token, because the returned index would vary by token, whereas the leaf certificate cache is shared
        // by all tokens.
        Ok(response_index(&self.send(Method::GET, &target, "", String::new()).await?).max(1))
    }

    async fn sign(&self, service: &str, public_key: &[u8]) -> Result<SignedLeaf, ApiError> {
        let body = json!({"Service": service, "PublicKey": STANDARD.encode(public_key)}).to_string();
        let response = self.send(Method::POST, "/v1/internal/connect/sign", self.token, body).await?;
        serde_json::from_slice(response.body_bytes())
            .map_err(|error| ApiError::internal(format!("could not decode the signed leaf certificate: {error}")))
    }
}
