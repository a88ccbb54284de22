//! Forwards a client agent's DNS questions to a server, and falls back to cached answers.
//!
//! A silent server may be frozen, or may be waiting for another datacenter. The agent therefore queries the next server
//! too, and takes the first answer. An answer that arrives too late for its resolver still updates the cache.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use agent_core::forwarding::Policy;
use agent_core::forwarding::timeouts::{FRESH_DNS_ANSWER_WAIT, SLOW_DNS_SERVER_SILENCE};
use agent_runtime::silence;
use tokio::time::{Instant, timeout};

use super::Servers;
use crate::acl::TokenPurpose;
use crate::rpc::frame::{DnsAnswer, DnsQuestion};

impl Servers {
    /// The token for DNS queries.
    pub fn dns_token(&self) -> String {
        self.access.token(TokenPurpose::Dns)
    }

    /// Forwards a DNS query to a server. If no server responds in time, returns the answer cached under `cache_key`.
    /// `may_cross_wan` says whether the server may have to query another datacenter or a peer.
    ///
    /// Before using the cache, calls `newer` with the age of the cached answer. If that callback returns a more recent
    /// answer, it is used instead.
    pub async fn forward_dns_or_use_cache(
        self: &Arc<Self>,
        question: &DnsQuestion,
        cache_key: &[u8],
        may_cross_wan: bool,
        newer: impl Fn(Duration) -> Option<DnsAnswer>,
    ) -> Option<DnsAnswer> {
        let token = self.dns_token();
        let key = self
            .access
            .settings
            .may_serve_cached_responses()
            .then(|| [&token.len().to_be_bytes()[..], token.as_bytes(), cache_key].concat());
        let stale = || {
            tracing::debug!("no server responded to a DNS query; using cached answers");
            let (cached, age) = self.dns_cache.cached_answer(key.as_ref()?).unzip();
            newer(age.unwrap_or(Duration::MAX)).or(cached)
        };
        let limit =
            SLOW_DNS_SERVER_SILENCE * u32::try_from(self.server_list().addresses_by_preference().count()).unwrap_or(1);
        let refresh =
            self.dns_cache.refreshes.run(Arc::clone(self).refresh_dns_answer(question.clone(), token, key.clone()));
        let mut fresh = pin!(silence::timeout(limit, async {
            if may_cross_wan {
                silence::report(Instant::now() + silence::UNMEASURED_PAUSE);
            }
            refresh.await
        }));
        let result = if let Ok(result) = timeout(FRESH_DNS_ANSWER_WAIT, &mut fresh).await {
            result
        } else if let Some(answer) = stale() {
            return Some(answer);
        } else {
            fresh.await
        };
        result.ok().flatten().or_else(stale)
    }

    async fn refresh_dns_answer(
        self: Arc<Self>,
        question: DnsQuestion,
        token: String,
        key: Option<Vec<u8>>,
    ) -> Option<DnsAnswer> {
        self.check_rpc_rate_limit().ok()?;
        let call = |to| self.pool.forward_dns(to, question.clone(), &token);
        let answer = self.call_with_retries(Policy::DNS, call).await.ok()?;
        if let Some(key) = key {
            self.dns_cache.cache_answer(&key, &answer);
        }
        Some(answer)
    }
}
