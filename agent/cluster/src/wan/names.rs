//! Prepared query failover and peer lookups for DNS.

use agent_core::state::catalog::HealthInstance;
use agent_query_rules::prepared::Query;

use super::Wan;
use super::failover::{FailoverError, QueryClient, decode_health_instance};

/// The result of a prepared query in another datacenter.
#[derive(Clone, Debug)]
pub struct RemoteQueryResult {
    /// The datacenter's name.
    pub datacenter: String,
    /// The service instances. The list is never empty.
    pub instances: Vec<HealthInstance>,
    /// Whether the DNS answer must use the addresses tagged `wan`.
    pub wan_addresses: bool,
}

impl Wan {
    /// Runs a prepared query in its failover datacenters or at its cluster peer. Returns `None` if no instances are
    /// found there.
    ///
    /// # Errors
    /// See [`FailoverError`].
    pub async fn execute_remote_prepared_query(
        &self,
        query: &Query,
        token: &str,
    ) -> Result<Option<RemoteQueryResult>, FailoverError> {
        let found = if query.service.failover.peer.is_empty() {
            let found = self.execute_failover(query, token, QueryClient::Dns).await?;
            let instances = found.instances.iter().map(decode_health_instance).collect();
            RemoteQueryResult {
                datacenter: found.datacenter.unwrap_or_default(),
                instances,
                wan_addresses: self.settings.wan_addresses,
            }
        } else {
            let instances = self.peer_instances(query).await?;
            RemoteQueryResult { datacenter: self.identity.datacenter.clone(), instances, wan_addresses: false }
        };
        Ok(Some(found).filter(|found| !found.instances.is_empty()))
    }
}
