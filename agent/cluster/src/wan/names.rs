//! DNS queries for other datacenters.

use agent_core::query::Query;
use agent_core::state::catalog::HealthInstance;

use super::Wan;
use super::failover::instance;
use crate::acl::AccessSettings;
use crate::rpc::frame::{DnsAnswer, DnsQuestion};

/// What another data centre has for a prepared query.
#[derive(Clone, Debug)]
pub struct RemoteQueryResult {
    /// Its name.
    pub datacenter: String,
    /// The instances: at least one.
    pub instances: Vec<HealthInstance>,
    /// Whether the addresses that are tagged `wan` are wanted.
    pub wan_addresses: bool,
}

impl Wan {
    /// What another data centre has for a prepared query that found nothing here, or a peer for a question about that.
    pub async fn found_for(&self, query: &Query, token: &str) -> Option<RemoteQueryResult> {
        if !query.service.failover.peer.is_empty() {
            let (instances, datacenter) = (self.at_peer(query).await, self.identity.datacenter.clone());
            return Some(RemoteQueryResult { datacenter, instances, wan_addresses: false })
                .filter(|found| !found.instances.is_empty());
        }
        let found = self.execute(query, token).await;
        let instances: Vec<HealthInstance> = found.instances.iter().map(instance).collect();
        let datacenter = found.datacenter.filter(|_| !instances.is_empty())?;
        Some(RemoteQueryResult { datacenter, instances, wan_addresses: self.settings.wan_addresses })
    }

    /// The answer of another data centre, or its last one while none of its servers can be reached.
    pub async fn dns_or_stale(
        &self,
        datacenter: &str,
        question: &DnsQuestion,
        cache_key: &[u8],
        token: &str,
        acl: &AccessSettings,
    ) -> Option<DnsAnswer> {
        let answered = self.dns(datacenter, question, token).await;
        if acl.serves_cached() { self.dns_cache.or_cached(cache_key, token, answered) } else { answered.ok() }
    }
}
