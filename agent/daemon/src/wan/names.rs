//! DNS questions about other data centres.

use std::sync::Arc;

use agent_core::query::Query;
use agent_core::state::catalog::HealthInstance;

use super::Wan;
use super::failover::instance;
use crate::access::{AccessControl, AccessSettings, TokenUse};
use crate::dns::{AskServers, AskSites, Found};
use crate::env::BoxFuture;
use crate::rpc::frame::{DnsAnswer, DnsQuestion};

/// What a server's DNS asks about other data centres.
pub struct SitesDns(pub Arc<Wan>, pub Arc<AccessControl>);

impl AskSites for SitesDns {
    fn servers(&self, datacenter: &str) -> Option<Arc<dyn AskServers>> {
        let site =
            || SiteDns { wan: Arc::clone(&self.0), access: Arc::clone(&self.1), datacenter: datacenter.to_owned() };
        self.0.knows(datacenter).then(|| Arc::new(site()) as Arc<dyn AskServers>)
    }

    fn carry_out(&self, query: Query, token: String) -> BoxFuture<'static, Option<Found>> {
        let wan = Arc::clone(&self.0);
        Box::pin(async move { wan.found_for(&query, &token).await })
    }
}

struct SiteDns {
    wan: Arc<Wan>,
    access: Arc<AccessControl>,
    datacenter: String,
}

impl AskServers for SiteDns {
    fn ask(&self, question: DnsQuestion) -> BoxFuture<'static, Option<DnsAnswer>> {
        let (wan, datacenter) = (Arc::clone(&self.wan), self.datacenter.clone());
        let access = Arc::clone(&self.access);
        Box::pin(async move {
            wan.dns_or_seen(&datacenter, &question, &access.token(TokenUse::Dns), &access.settings).await
        })
    }
}

impl Wan {
    /// What another data centre has for a prepared query that found nothing here, or a peer for a question about that.
    pub async fn found_for(&self, query: &Query, token: &str) -> Option<Found> {
        if !query.service.failover.peer.is_empty() {
            let (instances, datacenter) = (self.at_peer(query).await, self.identity.datacenter.clone());
            return Some(Found { datacenter, instances, wan_addresses: false })
                .filter(|found| !found.instances.is_empty());
        }
        let found = self.carry_out(query, token).await;
        let instances: Vec<HealthInstance> = found.instances.iter().map(instance).collect();
        let datacenter = found.datacenter.filter(|_| !instances.is_empty())?;
        Some(Found { datacenter, instances, wan_addresses: self.settings.wan_addresses })
    }

    /// The answer of another data centre, or its last one while none of its servers can be reached.
    pub async fn dns_or_seen(
        &self,
        datacenter: &str,
        question: &DnsQuestion,
        token: &str,
        acl: &AccessSettings,
    ) -> Option<DnsAnswer> {
        let answered = self.dns(datacenter, question, token).await;
        if acl.serves_cached() { self.seen_dns.or_seen(question, token, answered) } else { answered.ok() }
    }
}
