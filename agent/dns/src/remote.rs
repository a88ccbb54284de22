//! Forwards DNS queries: from a client agent to its servers, and from a server to other datacenters.

use std::sync::Arc;

use agent_cluster::acl::{AccessControl, TokenUse};
use agent_cluster::client::Servers;
use agent_cluster::rpc::frame::{DnsAnswer, DnsQuestion};
use agent_cluster::wan::{RemoteQueryResult, Wan};
use agent_core::query::Query;
use agent_runtime::env::BoxFuture;

use super::packet::{HEADER_BYTES, decode};
use super::{RemoteResolver, ServerResolver};

/// Forwards the queries of a client agent.
pub struct ServersDns(pub Arc<Servers>);

impl ServerResolver for ServersDns {
    fn ask(&self, question: DnsQuestion) -> BoxFuture<'static, Option<DnsAnswer>> {
        let servers = Arc::clone(&self.0);
        Box::pin(async move { servers.dns(&question, &cache_key(&question)).await })
    }
}

/// Forwards a server's queries to remote datacenters.
pub struct WanDns(pub Arc<Wan>, pub Arc<AccessControl>);

impl RemoteResolver for WanDns {
    fn servers(&self, datacenter: &str) -> Option<Arc<dyn ServerResolver>> {
        let site =
            || SiteDns { wan: Arc::clone(&self.0), access: Arc::clone(&self.1), datacenter: datacenter.to_owned() };
        self.0.knows(datacenter).then(|| Arc::new(site()) as Arc<dyn ServerResolver>)
    }

    fn execute(&self, query: Query, token: String) -> BoxFuture<'static, Option<RemoteQueryResult>> {
        let wan = Arc::clone(&self.0);
        Box::pin(async move { wan.found_for(&query, &token).await })
    }
}

struct SiteDns {
    wan: Arc<Wan>,
    access: Arc<AccessControl>,
    datacenter: String,
}

impl ServerResolver for SiteDns {
    fn ask(&self, question: DnsQuestion) -> BoxFuture<'static, Option<DnsAnswer>> {
        let (wan, datacenter) = (Arc::clone(&self.wan), self.datacenter.clone());
        let access = Arc::clone(&self.access);
        Box::pin(async move {
            wan.dns_or_stale(
                &datacenter,
                &question,
                &cache_key(&question),
                &access.token(TokenUse::Dns),
                &access.settings,
            )
            .await
        })
    }
}

/// The cache key of a question. It omits the policy, because an answer under an older policy is better than none.
pub fn cache_key(question: &DnsQuestion) -> Vec<u8> {
    let DnsQuestion { head, packet } = question;
    let mut key = vec![u8::from(head.tcp)];
    match decode(packet) {
        // Of the options that follow, only the size of an answer counts. `dig` sends a cookie that is always another one.
        Ok(request) => {
            key.extend_from_slice(packet.get(2..4).unwrap_or_default());
            key.extend_from_slice(packet.get(HEADER_BYTES..request.question_end).unwrap_or_default());
            key.extend(request.edns.iter().flat_map(|edns| edns.payload_bytes.to_be_bytes()));
        }
        Err(_) => key.extend_from_slice(packet.get(2..).unwrap_or_default()),
    }
    for (name, reply) in head.resolved.iter().flat_map(|resolved| &resolved.replies) {
        key.extend_from_slice(name.as_bytes());
        key.extend_from_slice(reply);
    }
    key
}
