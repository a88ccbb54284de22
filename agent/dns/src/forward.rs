//! DNS on a client agent: forwards catalog questions to the servers.
//!
//! The agent sends each question through a `ServerResolver`. There are four outcomes:
//!
//! - The server returns the complete answer.
//! - The name is not in the catalog (`DnsReply::Recurse`). The agent queries its own recursors.
//! - The answer refers to external names (`DnsReply::Resolve`). The agent resolves them with its own recursors, and
//!   repeats the question with the results.
//! - No server is reachable. The agent sends a fallback response that it prepared beforehand. For a reverse lookup, it
//!   tries its recursors first.
//!
//! Questions that need no catalog are answered locally. Every forwarded question includes the client agent's DNS
//! policy. The agent limits how many questions are pending, and how long each may take.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::rpc::frame::{DnsAnswer, DnsHead, DnsQuestion, DnsReply, RecursorResponses};
use agent_cluster::views::ViewContents;
use agent_cluster::wan::{FailoverError, RemoteQueryResult};
use agent_core::state::State;
use agent_query_rules::dns::DnsConfig;
use agent_query_rules::prepared::Query;
use agent_runtime::env::BoxFuture;
use agent_runtime::silence;
use arc_swap::ArcSwap;
use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::packet::HEADER_BYTES;
use super::policy;
use super::recursor::{RESOLVED_NAMES_PER_ANSWER_MAX, Recursors};
use super::respond::Transport;

/// The maximum number of questions in flight to the servers.
pub(super) const IN_FLIGHT_QUESTIONS_MAX: usize = 512;

/// The longest silence of the servers. Resolvers commonly time out after 5 s.
const SERVER_QUERY_TIMEOUT: Duration = Duration::from_secs(4);

/// The maximum total size, in bytes, of the recursor responses that a client agent sends to a server. The client agent
/// sends them with its second query, after the server has asked it to resolve external names.
const RECURSOR_RESPONSES_BYTES_MAX: usize = 16 << 10;

/// Forwards DNS questions to servers.
pub trait ServerResolver: Send + Sync {
    /// Sends the question to any server. Resolves to `None` as soon as it is clear that no server is reachable. The
    /// caller drops the future on timeout.
    fn ask(&self, question: DnsQuestion) -> BoxFuture<'static, Option<DnsAnswer>>;

    /// Returns an up-to-date local view of the catalog that contains all records needed to answer the packet. Returns
    /// `None` if there is no such view.
    fn current_view(&self, _packet: &[u8], _config: &DnsConfig) -> Option<Arc<ViewContents>> {
        None
    }

    /// Like [`ServerResolver::current_view`], for a view that may be outdated.
    fn last_view(&self, _packet: &[u8], _config: &DnsConfig) -> Option<Arc<ViewContents>> {
        None
    }
}

/// Resolves DNS questions in remote datacenters.
pub trait RemoteResolver: Send + Sync {
    /// Whether a datacenter of this name may exist.
    fn knows(&self, datacenter: &str) -> bool;

    /// Returns a resolver for a datacenter's servers. The resolver responds with the packet `nxdomain` if the
    /// datacenter does not exist.
    fn servers(&self, datacenter: String, nxdomain: Bytes) -> Arc<dyn ServerResolver>;

    /// Runs a prepared query in its failover datacenters, after the query has found no local instances.
    fn execute(
        &self,
        query: Query,
        token: String,
    ) -> BoxFuture<'static, Result<Option<RemoteQueryResult>, FailoverError>>;
}

/// Forwards questions on a client agent, which has no catalog.
pub(super) struct Forwarder {
    pub(super) servers: Arc<dyn ServerResolver>,
    places: Arc<Semaphore>,
    /// The most recent DNS configuration, and its encoded form. Every forwarded question includes the encoded form, so
    /// it is cached here.
    policy: ArcSwap<(Arc<DnsConfig>, Arc<[u8]>)>,
    /// An empty state. Building a response requires a `State`, but a client agent has no catalog.
    pub(super) nothing: State,
}

impl Forwarder {
    pub(super) fn new(servers: Arc<dyn ServerResolver>) -> Self {
        let config = Arc::<DnsConfig>::default();
        let encoded = policy::encode(&config);
        Forwarder {
            servers,
            places: Arc::new(Semaphore::new(IN_FLIGHT_QUESTIONS_MAX)),
            policy: ArcSwap::from_pointee((config, encoded)),
            nothing: State::default(),
        }
    }

    /// Acquires a permit for one query, or returns `None` at the concurrency limit.
    pub(super) fn try_acquire_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.places).try_acquire_owned().ok()
    }

    fn encoded_dns_policy(&self, config: &Arc<DnsConfig>) -> Arc<[u8]> {
        let last = self.policy.load();
        if Arc::ptr_eq(&last.0, config) {
            return Arc::clone(&last.1);
        }
        let encoded = policy::encode(config);
        self.policy.store(Arc::new((Arc::clone(config), Arc::clone(&encoded))));
        encoded
    }

    /// Sends `request` to the servers. The caller passes the fallback response in `reply`, and this function leaves the
    /// final response there. If no server responds and the request is a reverse lookup (`reverse`), the request goes to
    /// the recursors.
    pub(super) async fn forward_to_servers(
        &self,
        recursors: &Recursors,
        config: &Arc<DnsConfig>,
        request: &[u8],
        transport: Transport,
        reverse: bool,
        reply: &mut Vec<u8>,
    ) {
        let head =
            DnsHead { tcp: transport == Transport::Tcp, policy: self.encoded_dns_policy(config), resolved: None };
        let question = DnsQuestion { head, packet: Bytes::copy_from_slice(request) };
        let said = self.ask(question.clone()).await;
        match said.map(|said| (said.head, said.packet)) {
            None if !reverse => {}
            None | Some((DnsReply::Recurse, _)) => {
                if let Some(answer) = recursors.try_query_recursors(config, request, transport).await {
                    *reply = answer;
                }
            }
            Some((DnsReply::Whole, packet)) => copy_reply(&packet, request, reply),
            Some((DnsReply::Resolve { names, seed }, packet)) => {
                copy_reply(&packet, request, reply);
                let resolved = RecursorResponses { seed, replies: resolve(recursors, config, request, names).await };
                let head = DnsHead { resolved: Some(resolved), ..question.head };
                if let Some(DnsAnswer { head: DnsReply::Whole, packet }) =
                    self.ask(DnsQuestion { head, ..question }).await
                {
                    copy_reply(&packet, request, reply);
                }
            }
        }
    }

    async fn ask(&self, question: DnsQuestion) -> Option<DnsAnswer> {
        silence::timeout(SERVER_QUERY_TIMEOUT, self.servers.ask(question)).await.ok().flatten()
    }
}

/// Copies a server's packet into `reply`, with the request's ID. Ignores a packet that is too short.
fn copy_reply(packet: &[u8], request: &[u8], reply: &mut Vec<u8>) {
    if packet.len() < HEADER_BYTES {
        return;
    }
    reply.clear();
    reply.extend_from_slice(&request[..2]);
    reply.extend_from_slice(&packet[2..]);
}

/// Resolves `names` with the recursors, and returns as many responses as fit in `RECURSOR_RESPONSES_BYTES_MAX` bytes.
async fn resolve(
    recursors: &Recursors,
    config: &DnsConfig,
    request: &[u8],
    names: Vec<String>,
) -> Vec<(String, Vec<u8>)> {
    let mut replies = Vec::new();
    let mut room = RECURSOR_RESPONSES_BYTES_MAX;
    let Some(_permit) = recursors.try_acquire_recursion_permit() else { return replies };
    for name in names.into_iter().take(RESOLVED_NAMES_PER_ANSWER_MAX) {
        let reply = recursors.resolve(config, request, &name).await.unwrap_or_default();
        let size = name.len() + reply.len();
        if size <= room {
            room -= size;
            replies.push((name, reply));
        }
    }
    replies
}
