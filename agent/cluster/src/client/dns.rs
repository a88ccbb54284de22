//! Forwards a client agent's DNS questions to a server, and falls back to cached answers.

use std::time::Duration;

use tokio::time::Instant;

use super::{RetryPolicy, Servers};
use crate::acl::TokenUse;
use crate::rpc::frame::{DnsAnswer, DnsQuestion};

/// The per-server timeout. It is short because servers answer from memory.
const DNS_SERVER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a server waits for a remote datacenter before the server falls back to its cached answer. This time is
/// short enough that the cached answer reaches the client agent before the agent times out.
pub const REMOTE_DNS_CACHE_FALLBACK_DELAY: Duration = DNS_SERVER_TIMEOUT.saturating_sub(Duration::from_millis(250));

impl Servers {
    /// The token for DNS queries.
    pub fn dns_token(&self) -> String {
        self.access.token(TokenUse::Dns)
    }

    /// Forwards a DNS query to a server. If no server responds, returns the answer cached under `cache_key`. The
    /// callback `newer` receives the age of the cached answer, and may return a more recent answer to use instead.
    pub async fn forward_dns_or_use_cache(
        &self,
        question: &DnsQuestion,
        cache_key: &[u8],
        newer: impl FnOnce(Duration) -> Option<DnsAnswer>,
    ) -> Option<DnsAnswer> {
        // Do not hold the query for retries, because DNS resolvers retry on their own.
        let patience = RetryPolicy { until: Instant::now(), repeatable: true, limit: Some(DNS_SERVER_TIMEOUT) };
        let token = self.dns_token();
        let forward = |to| self.pool.forward_dns(to, question.clone(), self.token_for_server(to, &token));
        let answered = self.call_rate_limited(patience, forward).await;
        match self.access.settings.may_serve_cached_responses() {
            true => self.dns_cache.cache_or_fall_back(cache_key, &token, answered, newer),
            false => answered.ok(),
        }
    }
}
