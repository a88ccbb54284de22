//! Answers service lookups on a client agent from its views, without a request to a server.
//!
//! The first lookup of a service is forwarded and starts a subscription. Lookups are also forwarded while the
//! subscription is interrupted. If an instance has a host name as its address, lookups of that service are always
//! forwarded, because the answer may need other records.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::client::Servers;
use agent_cluster::rpc::frame::{DnsAnswer, DnsQuestion, DnsReply};
use agent_cluster::views::{Upstream, ViewContents, ViewKey, ViewSource, Views};
use agent_query_rules::dns::name::{Question, parse};
use agent_query_rules::dns::{AnswerInputs, DnsConfig, QueryType};
use agent_query_rules::subscription::Subject;
use agent_query_rules::subscription::view::View as Instances;
use agent_runtime::env::{BoxFuture, Env};

use super::packet::decode;
use super::policy::{self, Policy};
use super::remote::cache_key;
use super::respond::{Transport, respond_with_recursion_flag};
use super::{LastKnownDns, ServerResolver};

/// On a client agent, resolves the DNS questions that need catalog data.
#[derive(Clone)]
pub struct ClientAgentResolver {
    /// The servers to which questions are forwarded.
    pub servers: Arc<Servers>,
    /// The agent's views.
    pub views: Arc<Views>,
    /// The agent's datacenter.
    pub datacenter: Arc<str>,
    /// Wall time and randomness.
    pub env: Env,
    /// The fallback that answers from saved instances while no server can answer. This resolver reports each service
    /// lookup to the fallback, so that the service's instances get saved.
    pub last_known: Option<Arc<LastKnownDns>>,
}

impl ClientAgentResolver {
    /// Returns the key of the view that holds all records for a question; `None` if no view can answer the question.
    fn view_key_for_question(&self, packet: &[u8], config: &DnsConfig) -> Option<ViewKey> {
        Some(view_key(queried_service(packet, config, &self.datacenter)?, self.servers.dns_token()))
    }

    /// Answers from an outdated view during an outage, if the view is newer than the cached answer. `cached_age` is the
    /// age of that answer.
    fn answer_from_outdated_view(&self, question: &DnsQuestion, cached_age: Duration) -> Option<DnsAnswer> {
        let Policy { config, recursion } = policy::decode(&question.head.policy).ok()?;
        let reading = self.views.peek(&self.view_key_for_question(&question.packet, &config)?)?;
        let instances = instances_if_all_have_ips(&reading.contents)
            .filter(|_| reading.outdated.is_none_or(|age| age <= cached_age))?;
        let view = AnswerInputs {
            state: &instances.state,
            config: &config,
            datacenter: &self.datacenter,
            unix_s: u32::try_from(self.env.clock.wall_ms() / 1000).unwrap_or(u32::MAX),
            seed: self.env.random.u64(),
            resolved: &BTreeMap::new(),
            rights: None,
        };
        let transport = if question.head.tcp { Transport::Tcp } else { Transport::Udp };
        let mut packet = Vec::new();
        respond_with_recursion_flag(view, recursion, &question.packet, transport, &mut packet);
        Some(DnsAnswer { head: DnsReply::Whole, packet: packet.into() })
    }
}

/// Returns the service that a question looks up. Returns `None` if the question is not about a single service in the
/// datacenter `local`.
pub(super) fn queried_service(packet: &[u8], config: &DnsConfig, local: &str) -> Option<Subject> {
    let request = decode(packet)
        .ok()
        .filter(|request| !matches!(request.kind, QueryType::Soa | QueryType::Ns | QueryType::Axfr))?;
    let (subject, datacenter) = match parse(&request.name, request.kind, config) {
        Question::Service { name, datacenter, .. } => (Subject::new(name, false)?, datacenter),
        Question::Connect { name, datacenter } => (Subject::new(name, true)?, datacenter),
        _ => return None,
    };
    datacenter.is_none_or(|named| named.eq_ignore_ascii_case(local)).then_some(subject)
}

/// Whether a server of the datacenter `local` may need the WAN for its answer; `None` if the question is malformed.
fn may_cross_wan(question: &DnsQuestion, local: &str) -> Option<bool> {
    let request = decode(&question.packet).ok()?;
    let policy = policy::decode(&question.head.policy).ok()?;
    Some(match parse(&request.name, request.kind, &policy.config) {
        Question::Node { datacenter, .. }
        | Question::Service { datacenter, .. }
        | Question::Connect { datacenter, .. }
        | Question::Ingress { datacenter, .. } => datacenter.is_some_and(|named| !named.eq_ignore_ascii_case(local)),
        other => matches!(other, Question::Query { .. } | Question::OfPeer { .. }),
    })
}

/// Returns the key of a client agent's view of `subject`.
pub(super) fn view_key(subject: Subject, token: String) -> ViewKey {
    ViewKey { datacenter: String::new(), source: ViewSource::Instances(subject), token, local_permissions: None }
}

fn instances_if_all_have_ips(contents: &ViewContents) -> Option<&Instances> {
    contents.as_instances_view().filter(|instances| instances.has_only_ip_addresses())
}

impl ServerResolver for ClientAgentResolver {
    fn ask(&self, question: DnsQuestion) -> BoxFuture<'static, Option<DnsAnswer>> {
        let this = self.clone();
        Box::pin(async move {
            this.servers
                .forward_dns_or_use_cache(
                    &question,
                    &cache_key(&question),
                    may_cross_wan(&question, &this.datacenter).unwrap_or(false),
                    |age| this.answer_from_outdated_view(&question, age),
                )
                .await
        })
    }

    fn current_view(&self, packet: &[u8], config: &DnsConfig) -> Option<Arc<ViewContents>> {
        let upstream = Upstream::Servers(Arc::clone(&self.servers));
        let subject = queried_service(packet, config, &self.datacenter)?;
        if let Some(last_known) = &self.last_known {
            last_known.queue_service_for_saving(&subject);
        }
        let subscription = self.views.subscribe(view_key(subject, self.servers.dns_token()), &upstream)?;
        let contents = subscription.current_contents()?;
        let instances = instances_if_all_have_ips(&contents)?;
        // Only a server knows whether the token can read nothing at all, and then refuses the query.
        if instances.cursor.permissions.is_some() && instances.state.services.is_empty() {
            return None;
        }
        subscription.count_view_hit();
        Some(contents)
    }

    fn last_view(&self, packet: &[u8], config: &DnsConfig) -> Option<Arc<ViewContents>> {
        Some(self.views.peek(&self.view_key_for_question(packet, config)?)?.contents)
    }
}
