//! Queries the auto-join providers of `retry_join`. `agent_node_rules::auto_join` parses their arguments.

mod kubeconfig;
mod kubernetes;
mod site_servers;

use agent_node_rules::auto_join::Provider;
use agent_runtime::env::BoxFuture;

pub use site_servers::{FindServersError, SiteServers, find_site_servers, server_mdns_attributes};

/// The addresses that a provider currently lists.
pub fn discover(provider: Provider) -> BoxFuture<'static, Result<Vec<String>, String>> {
    Box::pin(async move {
        match provider {
            Provider::Mdns(query) => {
                check_mdns_name(&query.name)?;
                Ok(agent_dns::mdns::browse(&query).await?.iter().map(ToString::to_string).collect())
            }
            Provider::Kubernetes(query) => kubernetes::pod_addresses(&query).await,
        }
    })
}

/// Rejects a name such as `_x._tcp.local.local.`, which results from a `service` that includes the domain.
fn check_mdns_name(name: &str) -> Result<(), String> {
    let lowercase = name.to_ascii_lowercase();
    match lowercase.strip_suffix(".local.local.") {
        Some(service) => Err(format!("service must not include the domain: use service={service}")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_mdns_service_name_that_includes_the_domain_is_rejected_with_a_hint() {
        assert_eq!(check_mdns_name("_x._tcp.local."), Ok(()));
        assert!(check_mdns_name("_x._tcp.Local.local.").unwrap_err().ends_with("use service=_x._tcp"));
    }
}
