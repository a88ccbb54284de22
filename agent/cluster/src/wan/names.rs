//! Prepared query failover and peer lookups for DNS.

use agent_core::query::Query;
use agent_core::state::catalog::HealthInstance;

use super::Wan;
use super::failover::decode_health_instance;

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
    pub async fn execute_remote_prepared_query(&self, query: &Query, token: &str) -> Option<RemoteQueryResult> {
        if !query.service.failover.peer.is_empty() {
            let (instances, datacenter) = (self.peer_instances(query).await, self.identity.datacenter.clone());
            return Some(RemoteQueryResult { datacenter, instances, wan_addresses: false })
                .filter(|found| !found.instances.is_empty());
        }
        let found = self.execute_failover(query, token).await;
        let instances: Vec<HealthInstance> = found.instances.iter().map(decode_health_instance).collect();
        let datacenter = found.datacenter.filter(|_| !instances.is_empty())?;
        Some(RemoteQueryResult { datacenter, instances, wan_addresses: self.settings.wan_addresses })
    }
}
