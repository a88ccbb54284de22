//! Forwards a client agent's DNS questions to a server, and falls back to cached answers.

use std::time::Duration;

use tokio::time::Instant;

use super::{RetryPolicy, Servers};
use crate::acl::TokenPurpose;
use crate::rpc::frame::{DnsAnswer, DnsQuestion};

/// The per-server timeout. It is short because servers answer from memory.
const DNS_SERVER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a server waits for a remote datacenter before the server falls back to its cached answer. This time is
/// short enough that the cached answer reaches the client agent before the agent times out.
pub const DNS_CACHE_FALLBACK_DELAY: Duration = DNS_SERVER_TIMEOUT.saturating_sub(Duration::from_millis(250));

impl Servers {
    /// The token for DNS queries.
    pub fn dns_token(&self) -> String {
        self.access.token(TokenPurpose::Dns)
    }

    /// Forwards a DNS query to a server. If no server responds, returns the answer cached under `cache_key`.
    ///
    /// Before using the cache, calls `newer` with the age of the cached answer. If that callback returns a more recent
    /// answer, it is used instead.
    pub async fn forward_dns_or_use_cache(
        &self,
        question: &DnsQuestion,
        cache_key: &[u8],
        newer: impl FnOnce(Duration) -> Option<DnsAnswer>,
    ) -> Option<DnsAnswer> {
        // Try each server only once, without waiting for a retry, because DNS resolvers retry on their own.
        let patience =
            RetryPolicy { until: Instant::now(), repeatable: true, per_server_timeout: Some(DNS_SERVER_TIMEOUT) };
        let token = self.dns_token();
        let forward = |to| self.pool.forward_dns(to, question.clone(), self.token_for_server(to, &token));
        let answered = self.call_with_rate_limit(patience, forward).await;
        match self.access.settings.may_serve_cached_responses() {
            true => self.dns_cache.cache_or_fall_back(cache_key, &token, answered, newer),
            false => answered.ok(),
        }
    }
}
