//! DNS queries to another datacenter, with the cache as the fallback.

use std::sync::Arc;
use std::time::Duration;

use agent_core::digest::Digest;
use agent_core::forwarding::timeouts::FRESH_DNS_ANSWER_WAIT;
use agent_wan_rules::cache::{CacheKey, CacheValue, QueryProtocol};
use tokio::time::timeout;

use crate::rpc::frame::{DnsAnswer, DnsQuestion};
use crate::wan::remote::DNS_ANSWER_FOR_REJECTED_TOKEN;
use crate::wan::{RemoteError, Wan};

/// The age up to which a cached answer counts as recent, in milliseconds.
const RECENT_ANSWER_AGE_MS_MAX: u64 = 10_000;

/// A DNS query for another datacenter.
pub struct RemoteDnsQuery {
    /// The datacenter.
    pub datacenter: String,
    /// The question.
    pub question: DnsQuestion,
    /// The DNS token.
    pub token: String,
    /// The key that identifies the question in the cache; `None` if the ACL down policy forbids cached answers.
    pub cache_key: Option<Vec<u8>>,
    /// The function that hashes an answer packet, excluding the parts that change with every answer.
    pub fingerprint: fn(&[u8]) -> Digest,
    /// A shorter wait for a fresh answer, which applies if the cached answer is recent.
    pub stale_after: Option<Duration>,
}

impl Wan {
    /// Sends a DNS query to another datacenter. Returns the last cached answer while that datacenter is unreachable.
    ///
    /// # Errors
    /// Returns a [`RemoteError`] if the datacenter is unknown, or if there is no usable answer from a server or from
    /// the cache.
    pub async fn query_dns_with_cache(self: &Arc<Self>, query: RemoteDnsQuery) -> Result<DnsAnswer, RemoteError> {
        let Some(cache_key) = &query.cache_key else {
            return self.query_remote_dns(&query.datacenter, &query.question, &query.token).await;
        };
        let key = CacheKey::new(QueryProtocol::Dns, cache_key, &query.token, &query.datacenter);
        let datacenter = query.datacenter.clone();
        let stale_after = query.stale_after;
        let stale = || self.stale_answer(&key).filter(|_| self.datacenter_may_exist(&datacenter));
        let is_recent = || self.cache.get(&key).is_some_and(|(_, age_ms)| age_ms <= RECENT_ANSWER_AGE_MS_MAX);
        let wait = stale_after.filter(|_| is_recent()).unwrap_or(FRESH_DNS_ANSWER_WAIT);
        let mut refresh = self.cache.refreshes.run(Arc::clone(self).refresh_answer(query, key.clone()));
        let result = if let Ok(result) = timeout(wait, &mut refresh).await {
            result
        } else if let Some(answer) = stale() {
            return Ok(answer);
        } else {
            refresh.await
        };
        result.or_else(|error| stale().filter(|_| error != RemoteError::NoPath).ok_or(error))
    }

    async fn refresh_answer(self: Arc<Self>, query: RemoteDnsQuery, key: CacheKey) -> Result<DnsAnswer, RemoteError> {
        let result = self.query_remote_dns(&query.datacenter, &query.question, &query.token).await;
        match &result {
            Ok(answer) if *answer == DNS_ANSWER_FOR_REJECTED_TOKEN => {
                self.evict_responses_for_token(&query.datacenter, &query.token)
            }
            Ok(DnsAnswer { head, packet }) => {
                let bytes = postcard::to_vec(&(head, &packet[..])).expect("strings and bytes can be serialized");
                let fingerprint = Some(*(query.fingerprint)(packet).as_bytes());
                self.cache_response(&query.datacenter, &key, CacheValue { bytes, fingerprint });
            }
            Err(RemoteError::NoPath) => self.evict_nonexistent_datacenter(&query.datacenter),
            Err(error) => tracing::debug!(%error, datacenter = query.datacenter, "remote DNS query failed"),
        }
        result
    }

    fn stale_answer(&self, key: &CacheKey) -> Option<DnsAnswer> {
        let (head, packet): (_, Vec<u8>) = postcard::from_bytes(&self.cache.get(key)?.0).ok()?;
        Some(DnsAnswer { head, packet: packet.into() })
    }
}
