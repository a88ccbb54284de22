//! Chooses the token for each read of a template in the agent's own configuration.
//!
//! Such a template is as trusted as the agent, which may read the whole catalog. So where the template would otherwise
//! see no service or no node at all, it uses the token that the servers have issued to the agent. Keys never get that
//! token, and a default token is never replaced by it.

use agent_api::Call;
use agent_cluster::acl::TokenPurpose;
use agent_core::acl::Resource;
use agent_core::acl::node_token::NodeTokenPurpose;
use agent_http::message::ApiError;

use crate::Api;
use crate::token_resolution::resolve_authorizer_on_any_agent;

type ResourceKind = fn(&str) -> Resource<'_>;

const SERVICES: ResourceKind = |name| Resource::Service(name);
const NODES: ResourceKind = |name| Resource::Node(name);

/// The reads of the catalog, by the start of their path, and the kinds of resources that they return.
const CATALOG_READS: [(&str, &[ResourceKind]); 6] = [
    ("/v1/health/service/", &[SERVICES, NODES]),
    ("/v1/health/connect/", &[SERVICES, NODES]),
    ("/v1/catalog/node/", &[SERVICES, NODES]),
    ("/v1/agent/checks", &[SERVICES, NODES]),
    ("/v1/catalog/services", &[SERVICES]),
    ("/v1/catalog/nodes", &[NODES]),
];

/// Returns the token for `call`. `own` is the template's token. An empty token selects the default token.
pub(super) async fn choose(api: &Api, own: &str, call: &Call) -> Result<String, ApiError> {
    let read = CATALOG_READS.iter().find(|(path, _)| call.path.starts_with(path));
    let Some((_, kinds)) = read.filter(|_| api.access.settings.enabled) else { return Ok(own.to_owned()) };
    if !own.is_empty() && reads_any(api, own, kinds).await? {
        return Ok(own.to_owned());
    }
    if api.access.configured_token(TokenPurpose::Default).is_some() {
        return Ok(String::new());
    }
    // The agent's own node token is local. The DNS token is valid in other datacenters too.
    let is_remote = call.query.iter().any(|(name, value)| name == "dc" && *value != api.identity.datacenter);
    let purpose = if is_remote { NodeTokenPurpose::Dns } else { NodeTokenPurpose::Agent };
    Ok(match api.access.node_tokens().get(&purpose) {
        Some(issued) if !reads_any(api, "", kinds).await? => issued.to_owned(),
        Some(_) | None => String::new(),
    })
}

async fn reads_any(api: &Api, token: &str, kinds: &[ResourceKind]) -> Result<bool, ApiError> {
    let authorizer = Box::pin(resolve_authorizer_on_any_agent(api, token)).await?;
    Ok(authorizer.resolved_token().is_none_or(|token| kinds.iter().all(|kind| token.rights.reads_any(*kind))))
}
