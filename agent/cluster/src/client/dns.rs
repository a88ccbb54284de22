//! Forwards a client agent's DNS questions to a server, and falls back to cached answers.
//!
//! A silent server may be frozen, or may be waiting for another datacenter. The agent therefore queries the next server
//! too, and takes the first answer. An answer that arrives too late for its resolver still updates the cache.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use agent_runtime::silence;
use agent_runtime::telemetry::Counter;
use agent_uplink::ROUND_TRIP_MAX;
use tokio::time::{Instant, timeout};

use super::Servers;
use crate::acl::TokenPurpose;
use crate::cache_refresh::FRESH_DNS_ANSWER_WAIT;
use crate::rpc::frame::{DnsAnswer, DnsQuestion};

/// The silence after which the next server is queried. It is short because servers answer from memory.
const DNS_SERVER_TIMEOUT: Duration = Duration::from_secs(1);

/// The silence after which a server's answer is no longer expected.
const LATE_ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a server waits for a remote datacenter before the server falls back to a recent cached answer. This time is
/// short enough that the cached answer reaches the client agent before the agent queries another server.
pub const DNS_CACHE_FALLBACK_DELAY: Duration = DNS_SERVER_TIMEOUT.saturating_sub(Duration::from_millis(250));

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
        let order: Vec<SocketAddr> = self.server_list().addresses_by_preference().collect();
        let limit = DNS_SERVER_TIMEOUT * u32::try_from(order.len()).unwrap_or(1);
        let refresh = self.dns_cache.refreshes.run(Arc::clone(self).refresh_dns_answer(
            order,
            question.clone(),
            token,
            key.clone(),
        ));
        let mut fresh = pin!(silence::timeout(limit, async {
            if may_cross_wan {
                silence::report(Instant::now() + silence::ordinary_pause(ROUND_TRIP_MAX));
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
        order: Vec<SocketAddr>,
        question: DnsQuestion,
        token: String,
        key: Option<Vec<u8>>,
    ) -> Option<DnsAnswer> {
        self.check_rpc_rate_limit().ok()?;
        self.metrics.increment(Counter::Rpc);
        let answer = self.first_dns_answer(&order, &question, &token).await;
        match (&answer, key) {
            (Some(answer), Some(key)) => self.dns_cache.cache_answer(&key, answer),
            (Some(_), None) => {}
            (None, _) => self.metrics.increment(Counter::RpcFailed),
        }
        answer
    }

    /// Queries each server at most once, because DNS resolvers retry on their own.
    async fn first_dns_answer(&self, order: &[SocketAddr], question: &DnsQuestion, token: &str) -> Option<DnsAnswer> {
        let (&server, others) = order.split_first()?;
        let mut first = pin!(async {
            let call = self.pool.forward_dns(server, question.clone(), self.token_for_server(server, token));
            let result = self.call_server(server, Some(LATE_ANSWER_TIMEOUT), call).await;
            result.inspect_err(|error| {
                tracing::debug!(%server, %error, "RPC failed to server");
                self.mark_failed(server);
            })
        });
        let early = silence::timeout(DNS_SERVER_TIMEOUT, &mut first).await;
        if let Ok(Ok(answer)) = early {
            return Some(answer);
        }
        tokio::select! {
            biased;
            Ok(answer) = first, if early.is_err() => Some(answer),
            Some(answer) = Box::pin(self.first_dns_answer(others, question, token)) => {
                self.mark_failed(server);
                Some(answer)
            }
            else => None,
        }
    }
}
