//! Forwards a server's DNS queries to other datacenters.

use std::collections::BTreeSet;
use std::sync::Arc;

use agent_cluster::acl::{AccessControl, TokenPurpose};
use agent_cluster::rpc::frame::{DnsAnswer, DnsQuestion, DnsReply};
use agent_cluster::wan::{FailoverError, RemoteDnsQuery, RemoteError, RemoteQueryResult, Wan};
use agent_core::digest::Digest;
use agent_query_rules::prepared::Query;
use agent_runtime::env::BoxFuture;
use bytes::Bytes;
use hickory_proto::op::Message;
use hickory_proto::serialize::binary::BinEncodable;

use super::packet::{HEADER_BYTES, decode};
use super::{RemoteResolver, ServerResolver};

/// Forwards a server's queries to remote datacenters.
pub struct WanDns(pub Arc<Wan>, pub Arc<AccessControl>);

impl RemoteResolver for WanDns {
    fn knows(&self, datacenter: &str) -> bool {
        self.0.datacenter_may_exist(datacenter)
    }

    fn servers(&self, datacenter: String, nxdomain: Bytes) -> Arc<dyn ServerResolver> {
        Arc::new(DatacenterResolver { wan: Arc::clone(&self.0), access: Arc::clone(&self.1), datacenter, nxdomain })
    }

    fn execute(
        &self,
        query: Query,
        token: String,
    ) -> BoxFuture<'static, Result<Option<RemoteQueryResult>, FailoverError>> {
        let wan = Arc::clone(&self.0);
        Box::pin(async move { wan.execute_remote_prepared_query(&query, &token).await })
    }
}

struct DatacenterResolver {
    wan: Arc<Wan>,
    access: Arc<AccessControl>,
    datacenter: String,
    nxdomain: Bytes,
}

impl ServerResolver for DatacenterResolver {
    fn ask(&self, question: DnsQuestion) -> BoxFuture<'static, Option<DnsAnswer>> {
        let query = remote_query(self.datacenter.clone(), question, self.access.token(TokenPurpose::Dns), &self.access);
        let wan = Arc::clone(&self.wan);
        let nxdomain = self.nxdomain.clone();
        Box::pin(async move {
            match wan.query_dns_with_cache(query).await {
                Err(RemoteError::NoPath) => Some(DnsAnswer { head: DnsReply::Whole, packet: nxdomain }),
                result => result.ok(),
            }
        })
    }
}

/// Builds the query that [`Wan::query_dns_with_cache`] needs to forward `question` to `datacenter`.
pub fn remote_query(
    datacenter: String,
    question: DnsQuestion,
    token: String,
    access: &AccessControl,
) -> RemoteDnsQuery {
    let cache_key = access.settings.may_serve_cached_responses().then(|| cache_key(&question));
    RemoteDnsQuery { datacenter, question, token, cache_key, fingerprint, stale_after: None }
}

/// Returns a digest of an answer. The digest ignores the ID, the record order and the SOA record, which contains the
/// current time.
fn fingerprint(packet: &[u8]) -> Digest {
    let Ok(message) = Message::from_vec(packet) else { return Digest::of(packet) };
    let records = message.answers.iter().chain(&message.additionals);
    let records: BTreeSet<_> = records.filter_map(|record| record.to_bytes().ok()).collect();
    let flags = packet.get(2..4);
    Digest::of_chunks(flags.into_iter().chain(records.iter().map(Vec::as_slice)))
}

/// Returns the cache key of a question. The key omits the DNS settings that are sent with the question
/// (`DnsHead::policy`). An answer that was built with older settings is better than no answer.
pub(super) fn cache_key(question: &DnsQuestion) -> Vec<u8> {
    let DnsQuestion { head, packet } = question;
    let mut key = vec![u8::from(head.tcp)];
    match decode(packet) {
        // Include the EDNS payload size in the key, but not the EDNS options, because `dig` sends a new cookie each
        // time.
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

#[cfg(test)]
mod tests {
    use hickory_proto::rr::rdata::A;
    use hickory_proto::rr::{Name, RData, Record};

    use super::*;

    #[test]
    fn an_answer_fingerprint_ignores_the_message_id_and_the_record_order() {
        let of = |id: u8, hosts: [u8; 2]| {
            let mut message = Message::from_vec(&[0, id, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0]).unwrap();
            message.answers =
                hosts.map(|host| Record::from_rdata(Name::root(), 0, RData::A(A::new(10, 0, 0, host)))).into();
            fingerprint(&message.to_vec().unwrap())
        };
        assert_eq!(of(1, [1, 2]), of(2, [2, 1]));
        assert_ne!(of(1, [1, 2]), of(1, [1, 3]));
    }
}
