//! Answers the DNS questions that client agents forward to a server.
//!
//! Each question includes the client agent's DNS settings (its policy), and the answer follows those settings.
//! Questions that need recursion go back to the client agent, which has its own recursors.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_cluster::acl::AccessControl;
use agent_cluster::rpc::frame::{DnsAnswer, DnsHead, DnsReply};
use agent_cluster::wan::RemoteQueryResult;
use agent_core::store::Store;
use agent_query_rules::dns::name::{Question, parse};
use agent_query_rules::dns::{AnswerInputs, MESSAGE_BYTES_MAX};
use agent_query_rules::prepared::Query;
use agent_runtime::env::Env;
use bytes::Bytes;

use super::policy::{self, Policy};
use super::recursor::{RESOLVED_NAMES_PER_ANSWER_MAX, extract_reply_records};
use super::respond::{NextStep, Transport, respond_with_recursion_flag, respond_with_remote_result};
use super::trace;

/// The remote target of a question that the local catalog cannot answer.
pub enum RemoteLookup {
    /// Another datacenter.
    Datacenter(String),
    /// A prepared query that must run in its failover datacenters.
    Query(Box<Query>),
}

/// Answers the DNS questions that client agents forward to this server. Cheap to clone.
#[derive(Clone)]
pub struct DnsResponder {
    store: Arc<Store>,
    datacenter: Arc<str>,
    env: Env,
    access: Arc<AccessControl>,
}

impl DnsResponder {
    /// Creates a responder for this datacenter's catalog.
    pub fn new(store: Arc<Store>, datacenter: &str, env: Env, access: Arc<AccessControl>) -> Self {
        DnsResponder { store, datacenter: datacenter.into(), env, access }
    }

    /// Returns the lookup in other datacenters that is needed to answer the question in `packet`, if any.
    pub fn required_remote_lookup(&self, token: &str, head: &DnsHead, packet: &[u8]) -> Option<RemoteLookup> {
        let Policy { config, .. } = policy::decode(&head.policy).ok()?;
        let request = super::packet::decode(packet).ok()?;
        match parse(&request.name, request.kind, &config) {
            Question::Node { datacenter: Some(named), .. }
            | Question::Service { datacenter: Some(named), .. }
            | Question::Connect { datacenter: Some(named), .. }
            | Question::Ingress { datacenter: Some(named), .. }
            | Question::Query { datacenter: Some(named), .. }
                if !named.eq_ignore_ascii_case(&self.datacenter) =>
            {
                Some(RemoteLookup::Datacenter(named.to_owned()))
            }
            Question::Query { .. } | Question::OfPeer { .. } => {
                match self.respond_with_client_dns_settings(token, head, packet, false).ok()?.0 {
                    NextStep::Failover(query) => Some(RemoteLookup::Query(query)),
                    _ => None,
                }
            }
            _ => None,
        }
    }

    /// Answers a packet with the permissions of `token`. If `wan_addresses` is set, the answer uses WAN addresses.
    ///
    /// # Errors
    /// The request is malformed, or the catalog is not usable yet.
    pub fn answer(&self, token: &str, head: &DnsHead, packet: &[u8], wan_addresses: bool) -> Result<DnsAnswer, String> {
        let (next, out) = self.respond_with_client_dns_settings(token, head, packet, wan_addresses)?;
        let (reply, out) = match next {
            NextStep::Forward => (DnsReply::Recurse, Vec::new()),
            NextStep::Resolve { mut names, seed } if head.resolved.is_none() => {
                names.truncate(RESOLVED_NAMES_PER_ANSWER_MAX);
                (DnsReply::Resolve { names, seed }, out)
            }
            NextStep::Drop => (DnsReply::Whole, Vec::new()),
            // The answer is final. This case also covers an answer that still has unresolved external names after the
            // client agent has queried its recursors. A client agent does that only once per request, so it is not
            // asked again.
            _ => (DnsReply::Whole, out),
        };
        trace::log("Forwarded DNS query finished", packet, &out);
        Ok(DnsAnswer { head: reply, packet: Bytes::from(out) })
    }

    /// Builds the DNS answer for a prepared query that has run in another datacenter. `found` is that datacenter's
    /// result.
    ///
    /// # Errors
    /// `head` contains DNS settings that cannot be decoded.
    pub fn answer_with_failover_result(
        &self,
        head: &DnsHead,
        packet: &[u8],
        query: &Query,
        found: RemoteQueryResult,
    ) -> Result<DnsAnswer, String> {
        let Policy { config, recursion } = policy::decode(&head.policy)?;
        let state = self.store.snapshot();
        let resolved = BTreeMap::new();
        let seed = self.env.random.u64();
        let unix_s = self.now_unix_s();
        let datacenter = &self.datacenter;
        let view = AnswerInputs {
            state: &state,
            config: &config,
            datacenter,
            unix_s,
            seed,
            resolved: &resolved,
            rights: None,
        };
        let mut out = Vec::new();
        respond_with_remote_result(view, recursion, packet, transport(head), (query, found), &mut out);
        trace::log("Forwarded DNS query finished", packet, &out);
        Ok(DnsAnswer { head: DnsReply::Whole, packet: Bytes::from(out) })
    }

    fn now_unix_s(&self) -> u32 {
        u32::try_from(self.env.clock.wall_ms() / 1000).unwrap_or(u32::MAX)
    }

    fn respond_with_client_dns_settings(
        &self,
        token: &str,
        head: &DnsHead,
        packet: &[u8],
        wan_addresses: bool,
    ) -> Result<(NextStep, Vec<u8>), String> {
        if !self.store.is_ready_for_stale_reads() {
            return Err("cannot answer DNS queries: this server has not caught up with a leader yet".to_owned());
        }
        if packet.len() > MESSAGE_BYTES_MAX {
            return Err(format!("the dns packet exceeds the limit of {MESSAGE_BYTES_MAX} bytes"));
        }
        let Policy { mut config, recursion } = policy::decode(&head.policy)?;
        config.wan_addresses = wan_addresses;
        let state = self.store.snapshot();
        let rights = self.access.dns_permissions(&self.store, token);
        if rights.as_ref().is_some_and(|token| token.is_denied_by_down_policy()) {
            return Err("the ACL token for DNS queries cannot be resolved while the primary datacenter is unreachable"
                .to_owned());
        }
        let rights = rights.as_ref().map(|resolved| &resolved.rights);
        let (seed, resolved) = match &head.resolved {
            None => (self.env.random.u64(), BTreeMap::new()),
            Some(said) => {
                let known = said.replies.iter().take(RESOLVED_NAMES_PER_ANSWER_MAX);
                (said.seed, known.map(|(name, reply)| (name.clone(), extract_reply_records(reply))).collect())
            }
        };
        let unix_s = self.now_unix_s();
        let datacenter = &self.datacenter;
        let view =
            AnswerInputs { state: &state, config: &config, datacenter, unix_s, seed, resolved: &resolved, rights };
        let mut out = Vec::new();
        let next = respond_with_recursion_flag(view, recursion, packet, transport(head), &mut out).next;
        Ok((next, out))
    }
}

fn transport(head: &DnsHead) -> Transport {
    if head.tcp { Transport::Tcp } else { Transport::Udp }
}
