//! DNS questions that come in at a client and are answered by a server, or with what one answered before.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{Patience, Servers};
use crate::access::TokenUse;
use crate::dns::AskServers;
use crate::env::BoxFuture;
use crate::rpc::frame::{DnsAnswer, DnsQuestion};

/// How long one server may take: it answers from memory, so another one is worth asking soon.
const LIMIT: Duration = Duration::from_secs(1);

/// What a client's DNS asks.
pub struct ServersDns(pub Arc<Servers>);

impl AskServers for ServersDns {
    fn ask(&self, question: DnsQuestion) -> BoxFuture<'static, Option<DnsAnswer>> {
        let servers = Arc::clone(&self.0);
        Box::pin(async move {
            // Resolvers ask again by themselves.
            let patience = Patience { until: Instant::now(), repeatable: true, limit: Some(LIMIT) };
            let token = servers.token(|access| access.token(TokenUse::Dns));
            let answered =
                servers.ask_limited(patience, |to| servers.pool.forward_dns(to, question.clone(), &token)).await;
            match servers.access.settings.serves_cached() {
                true => servers.seen_dns.or_seen(&question, &servers.access.token(TokenUse::Dns), answered),
                false => answered.ok(),
            }
        })
    }
}
