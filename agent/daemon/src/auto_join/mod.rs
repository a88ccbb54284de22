//! Queries the auto-join providers of `retry_join`. `agent_core::auto_join` parses their arguments.

mod kubeconfig;
mod kubernetes;

use agent_core::auto_join::Provider;
use agent_runtime::env::BoxFuture;

/// The addresses that a provider currently lists.
pub fn discover(provider: Provider) -> BoxFuture<'static, Result<Vec<String>, String>> {
    Box::pin(async move {
        match provider {
            Provider::Mdns(query) => {
                Ok(agent_dns::mdns::browse(&query).await?.iter().map(ToString::to_string).collect())
            }
            Provider::Kubernetes(query) => kubernetes::pod_addresses(&query).await,
        }
    })
}
