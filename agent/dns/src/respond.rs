//! Turns a request packet into an answer packet, for any transport.
//!
//! Answers come from the latest state without waiting. If the answer needs a query to another server, the caller
//! receives [`NextStep::Forward`] or [`NextStep::Resolve`]. The caller performs that query, and may then call this
//! module again with the result.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_cluster::acl::{AccessControl, TokenPermissions, TokenPurpose};
use agent_cluster::wan::RemoteQueryResult;
use agent_core::acl::ResolvedToken;
use agent_core::dns::name::{Question, parse};
use agent_core::dns::trim::{self, SizeLimit, trim};
use agent_core::dns::{
    self, Answer, AnswerDecision, AnswerInputs, DnsConfig, MESSAGE_BYTES_MAX, QueryType, Record, ResponseCode,
};
use agent_core::query::Query;
use agent_core::state::State;
use agent_core::store::Store;
use agent_runtime::env::Env;
use agent_runtime::telemetry::{Metrics, Timer};
use arc_swap::ArcSwap;

use super::cache::Cache;
use super::forward::{Forwarder, RemoteResolver};
use super::packet::{self, EncodeOptions, PacketError, Request};
use super::trace;
use super::{CatalogSource, LastKnownDns, LeaderBackedResolver};

/// The transport that a question arrived on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// One datagram each way.
    Udp,
    /// A stream of length-prefixed messages.
    Tcp,
}

/// The next step for a request.
#[derive(Clone, Debug)]
pub enum NextStep {
    /// Send nothing, not even an error.
    Drop,
    /// Send the response in the buffer.
    Send,
    /// Forward the question to the recursors. The output buffer holds the response to send if no recursor answers.
    Forward,
    /// Resolve `names` with the recursors, then build the response again with the resolved records. The output buffer
    /// holds an answer that lacks those records.
    Resolve {
        /// The names to resolve.
        names: Vec<String>,
        /// The random seed that shuffled the instances. Reusing it gives the rebuilt response the same order.
        seed: u64,
    },
    /// Query another datacenter. The output buffer holds the response to send if that datacenter is unknown.
    Remote {
        /// The datacenter's name.
        datacenter: String,
    },
    /// Run a prepared query in its failover datacenters. The output buffer holds the response to send if those
    /// datacenters have no instances.
    Failover(Box<Query>),
    /// Resolve the DNS token at the primary datacenter, then build the response again. Until then, the output buffer
    /// holds a SERVFAIL response.
    Authorize,
    /// Forward the question to the servers. The buffer holds the response to send if no server is reachable.
    QueryServers {
        /// Whether this is a reverse lookup, which can fall back to the recursors.
        reverse: bool,
    },
}

/// The category of a question, for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueryKind {
    /// A name in the agent's domain.
    Domain,
    /// A reverse lookup.
    Reverse,
    /// A name outside the domain, or a malformed request.
    Other,
}

/// The result of handling a request.
#[derive(Clone, Debug)]
pub struct ResponseOutcome {
    /// The next step.
    pub next: NextStep,
    /// The category of the question.
    pub asked: QueryKind,
}

/// Writes the response to the packet `bytes` into `out`. Pure and safe for any input; this is the fuzzer's entry point.
pub fn respond(view: AnswerInputs<'_>, bytes: &[u8], transport: Transport, out: &mut Vec<u8>) -> ResponseOutcome {
    respond_with_recursion_flag(view, !view.config.recursors.is_empty(), bytes, transport, out)
}

/// Responds to a packet on an agent that has no catalog. The `State` in `view` is therefore an empty placeholder.
///
/// If the question needs the catalog, returns `NextStep::QueryServers`, and writes a fallback response to `out`.
pub fn respond_or_defer_to_servers(
    view: AnswerInputs<'_>,
    bytes: &[u8],
    transport: Transport,
    out: &mut Vec<u8>,
) -> ResponseOutcome {
    let responded = respond(view, bytes, transport, out);
    let Ok(request) = packet::decode(bytes) else { return responded };
    let reverse = match parse(&request.name, request.kind, view.config) {
        Question::Foreign | Question::Reverse(None) => return responded,
        Question::Reverse(Some(_)) => {
            // The fallback response must not be NXDOMAIN, because this agent has no catalog and cannot tell whether the
            // address is registered.
            write_recursion_failure(bytes, &request, out);
            true
        }
        // SOA and NS questions go to the servers too (with `reverse` set to `false`). If no server is reachable, the
        // answer that is already in `out` is sent. It lists no name servers, which is appropriate in that case.
        _ if matches!(request.kind, QueryType::Soa | QueryType::Ns) => false,
        _ if request.kind == QueryType::Axfr => return responded,
        Question::Address(_) | Question::NoAddress | Question::Unknown => return responded,
        Question::Node { .. }
        | Question::Service { .. }
        | Question::Connect { .. }
        | Question::Ingress { .. }
        | Question::Query { .. }
        | Question::OfPeer { .. } => {
            let recursion_available = !view.config.recursors.is_empty();
            let encoding = EncodeOptions { recursion_available, compress: true, edns: true };
            packet::encode(bytes, &request, &Answer::empty(ResponseCode::ServFail), encoding, out);
            false
        }
    };
    ResponseOutcome { next: NextStep::QueryServers { reverse }, ..responded }
}

/// Responds to a packet while this server's catalog is not usable yet. Questions that need the catalog get SERVFAIL.
/// The caller passes an empty state in `view`.
fn respond_without_catalog(
    view: AnswerInputs<'_>,
    bytes: &[u8],
    transport: Transport,
    out: &mut Vec<u8>,
) -> ResponseOutcome {
    let responded = respond_or_defer_to_servers(view, bytes, transport, out);
    match responded.next {
        NextStep::QueryServers { reverse: true } if !view.config.recursors.is_empty() => {
            ResponseOutcome { next: NextStep::Forward, ..responded }
        }
        NextStep::QueryServers { .. } => {
            write_servfail(bytes, out);
            ResponseOutcome { next: NextStep::Send, ..responded }
        }
        _ => responded,
    }
}

/// Writes the response to a packet, like [`respond`]. `recursion` says whether the agent that received the query has
/// recursors.
///
/// This is a separate parameter because a server also answers for client agents. The settings that they send
/// (`view.config`) omit their recursors.
pub(super) fn respond_with_recursion_flag(
    view: AnswerInputs<'_>,
    recursion: bool,
    bytes: &[u8],
    transport: Transport,
    out: &mut Vec<u8>,
) -> ResponseOutcome {
    let other = |next| ResponseOutcome { next, asked: QueryKind::Other };
    let request = match packet::decode(bytes) {
        Ok(request) => request,
        Err(PacketError::Drop) => return other(NextStep::Drop),
        Err(PacketError::Reply(code)) => {
            packet::encode_refusal(bytes, code, out);
            return other(NextStep::Send);
        }
    };
    let AnswerInputs { config, seed, .. } = view;
    let alone = !recursion;
    let verdict =
        dns::answer_with_size_limit(&view, &request.name, request.kind, size_limit(&request, config, transport));
    let asked = query_kind(&verdict, &request);
    let next = match verdict {
        AnswerDecision::Answer(mut answer) => {
            let encoding =
                EncodeOptions { recursion_available: !alone, compress: !config.disable_compression, edns: true };
            let (names, failover) = (std::mem::take(&mut answer.unresolved), answer.failover.take());
            write_answer_within_limit(bytes, &request, answer, encoding, config, transport, out);
            match failover {
                Some(query) => NextStep::Failover(query),
                None if alone || names.is_empty() => NextStep::Send,
                None => NextStep::Resolve { names, seed },
            }
        }
        AnswerDecision::Remote { datacenter, otherwise } => {
            let encoding =
                EncodeOptions { recursion_available: !alone, compress: !config.disable_compression, edns: true };
            write_answer_within_limit(bytes, &request, otherwise, encoding, config, transport, out);
            NextStep::Remote { datacenter }
        }
        AnswerDecision::Recurse if alone => {
            let encoding = EncodeOptions { recursion_available: false, compress: true, edns: false };
            let refused = Answer { authoritative: false, ..Answer::empty(ResponseCode::Refused) };
            packet::encode(bytes, &request, &refused, encoding, out);
            NextStep::Send
        }
        AnswerDecision::RecurseReverse { otherwise } if alone => {
            let encoding =
                EncodeOptions { recursion_available: false, compress: !config.disable_compression, edns: true };
            write_answer_within_limit(bytes, &request, otherwise, encoding, config, transport, out);
            NextStep::Send
        }
        AnswerDecision::Recurse | AnswerDecision::RecurseReverse { .. } => {
            write_recursion_failure(bytes, &request, out);
            NextStep::Forward
        }
    };
    ResponseOutcome { next, asked }
}

/// Writes the response to send if no recursor answers.
fn write_recursion_failure(bytes: &[u8], request: &Request, out: &mut Vec<u8>) {
    let failed = Answer { authoritative: false, ..Answer::empty(ResponseCode::ServFail) };
    packet::encode(
        bytes,
        request,
        &failed,
        EncodeOptions { recursion_available: true, compress: true, edns: true },
        out,
    );
}

/// Responds to a prepared query with the results from another datacenter. `view` must describe the local datacenter.
pub(super) fn respond_with_remote_result(
    view: AnswerInputs<'_>,
    recursion: bool,
    bytes: &[u8],
    transport: Transport,
    (query, found): (&Query, RemoteQueryResult),
    out: &mut Vec<u8>,
) {
    let Ok(request) = packet::decode(bytes) else { return };
    let config = dns::name::config_for_name(&request.name, view.config).into_owned();
    let config = DnsConfig { wan_addresses: found.wan_addresses, ..config };
    // The remote datacenter has already applied ACL filtering.
    let view = AnswerInputs { datacenter: &found.datacenter, config: &config, rights: None, ..view };
    let answer = dns::remote_query_answer(&view, query, request.kind, found.instances);
    let encoding = EncodeOptions { recursion_available: recursion, compress: !config.disable_compression, edns: true };
    write_answer_within_limit(bytes, &request, answer, encoding, &config, transport, out);
}

fn query_kind(verdict: &AnswerDecision, request: &Request) -> QueryKind {
    match verdict {
        AnswerDecision::Recurse => QueryKind::Other,
        AnswerDecision::RecurseReverse { .. } => QueryKind::Reverse,
        AnswerDecision::Answer(_) if request.name.ends_with(".arpa") => QueryKind::Reverse,
        AnswerDecision::Answer(_) | AnswerDecision::Remote { .. } => QueryKind::Domain,
    }
}

fn size_limit(request: &Request, config: &DnsConfig, transport: Transport) -> SizeLimit {
    match transport {
        Transport::Udp => SizeLimit::udp(config, request.edns.as_ref().map(|edns| edns.payload_bytes)),
        Transport::Tcp => SizeLimit::tcp(),
    }
}

fn write_answer_within_limit(
    bytes: &[u8],
    request: &Request,
    mut answer: Answer,
    encoding: EncodeOptions,
    config: &DnsConfig,
    transport: Transport,
    out: &mut Vec<u8>,
) {
    let room = size_limit(request, config, transport);
    // `trim` encodes the answer in order to measure its size. Keep the last encoded packet, because it can usually be
    // sent as is.
    let mut written = None;
    trim(&mut answer, room, config, |answer| {
        packet::encode(bytes, request, answer, encoding, out);
        written = Some((answer.answers.len(), answer.truncated));
        out.len()
    });
    if written != Some((answer.answers.len(), answer.truncated)) {
        packet::encode(bytes, request, &answer, encoding, out);
    }
    if out.len() > room.bytes_max.max(trim::PLAIN_UDP_BYTES_MAX) {
        write_truncated_answer(bytes, request, answer, encoding, room.bytes_max, out);
    }
}

/// Shrinks an answer that is still too large after `trim`, for example because of extensive node metadata or one huge
/// record. Drops the additional section first. If that is not enough, drops all records and sets the TC flag, so that
/// the client retries over TCP.
fn write_truncated_answer(
    bytes: &[u8],
    request: &Request,
    answer: Answer,
    encoding: EncodeOptions,
    bytes_max: usize,
    out: &mut Vec<u8>,
) {
    let lean = Answer { additionals: Vec::new(), ..answer };
    packet::encode(bytes, request, &lean, encoding, out);
    if out.len() > bytes_max.min(MESSAGE_BYTES_MAX) {
        let empty = Answer { answers: Vec::new(), authorities: Vec::new(), truncated: true, ..lean };
        packet::encode(bytes, request, &empty, encoding, out);
    }
}

/// Writes a SERVFAIL response into `out`.
pub(super) fn write_servfail(bytes: &[u8], out: &mut Vec<u8>) {
    if let Ok(request) = packet::decode(bytes) {
        let encoding = EncodeOptions { recursion_available: false, compress: true, edns: true };
        packet::encode(bytes, &request, &Answer::empty(ResponseCode::ServFail), encoding, out);
    }
}

enum CatalogBackend {
    Here(Arc<Store>),
    AtServers(Box<Forwarder>),
}

/// Answers requests using the running agent's state and policy.
pub(super) struct Responder {
    catalog: CatalogBackend,
    last_known: Option<Arc<LastKnownDns>>,
    remote: Option<Arc<dyn RemoteResolver>>,
    leader: Option<(Arc<LeaderBackedResolver>, Forwarder)>,
    config: Arc<ArcSwap<DnsConfig>>,
    datacenter: String,
    env: Env,
    metrics: Arc<Metrics>,
    access: Arc<AccessControl>,
    nothing_resolved: BTreeMap<String, Vec<Record>>,
}

impl Responder {
    pub(super) fn new(
        source: CatalogSource,
        last_known: Option<Arc<LastKnownDns>>,
        config: Arc<ArcSwap<DnsConfig>>,
        datacenter: String,
        env: Env,
        metrics: Arc<Metrics>,
        access: Arc<AccessControl>,
    ) -> Self {
        let (catalog, remote, leader) = match source {
            CatalogSource::Here { store, remote, leader } => (CatalogBackend::Here(store), remote, leader),
            CatalogSource::Servers(servers) => {
                (CatalogBackend::AtServers(Box::new(Forwarder::new(servers))), None, None)
            }
        };
        let leader = leader.map(|leader| (Arc::clone(&leader), Forwarder::new(leader)));
        let nothing_resolved = BTreeMap::new();
        Responder { catalog, last_known, remote, leader, config, datacenter, env, metrics, access, nothing_resolved }
    }

    /// Returns the current DNS configuration.
    pub(super) fn config(&self) -> Arc<DnsConfig> {
        self.config.load_full()
    }

    /// Handles a new request and records its duration. Only UDP answers may come from a cache.
    pub(super) fn respond_to_new_request(
        &self,
        bytes: &[u8],
        transport: Transport,
        cache: Option<&mut Cache>,
        out: &mut Vec<u8>,
    ) -> NextStep {
        let needs_catalog =
            |request: Request| parse(&request.name, request.kind, &self.config.load()) != Question::Foreign;
        if let CatalogBackend::Here(store) = &self.catalog
            && self.access.settings.enabled
            && self.access.must_resolve_dns_tokens(store, &self.access.token(TokenPurpose::Dns))
            && packet::decode(bytes).is_ok_and(needs_catalog)
        {
            write_servfail(bytes, out);
            return NextStep::Authorize;
        }
        let next = self.build_response(bytes, transport, cache, out);
        if matches!(next, NextStep::Send) {
            trace::log("DNS query finished", bytes, out);
        }
        next
    }

    /// Resolves the DNS token, and then builds the response in `out`. This implements [`NextStep::Authorize`].
    pub(super) async fn resolve_token_and_respond(
        &self,
        bytes: &[u8],
        transport: Transport,
        out: &mut Vec<u8>,
    ) -> NextStep {
        if let CatalogBackend::Here(store) = &self.catalog {
            self.access.resolve_dns_tokens(store, &self.access.token(TokenPurpose::Dns)).await;
        }
        self.build_response(bytes, transport, None, out)
    }

    /// Whether the DNS token is unresolved: the primary datacenter could not resolve it, and the ACL down policy grants
    /// nothing. The answer must not be NXDOMAIN then, because the name may exist.
    fn is_dns_token_unresolved(&self, store: &Store) -> bool {
        self.access.settings.token_lookup_datacenter().is_some()
            && self.dns_token_permissions(store).is_some_and(|token| token.is_denied_by_down_policy())
    }

    fn build_response(
        &self,
        bytes: &[u8],
        transport: Transport,
        cache: Option<&mut Cache>,
        out: &mut Vec<u8>,
    ) -> NextStep {
        let started = tokio::time::Instant::now();
        let seed = self.env.random.u64();
        let responded = match &self.catalog {
            CatalogBackend::Here(store) if !store.is_ready_for_stale_reads() || self.is_dns_token_unresolved(store) => {
                let has_substitute = self.leader.as_ref().is_some_and(|(leader, _)| (leader.substitute)().is_some());
                let respond = if has_substitute { respond_or_defer_to_servers } else { respond_without_catalog };
                let responded =
                    self.with_catalog_view(&State::default(), None, seed, &self.nothing_resolved, |view, _| {
                        respond(view, bytes, transport, out)
                    });
                if matches!(responded.next, NextStep::Send) {
                    self.fall_back_to_last_known(bytes, transport, out);
                }
                responded
            }
            CatalogBackend::Here(store) => {
                if let Some(last_known) = &self.last_known {
                    last_known.schedule_token_permissions_save();
                }
                let rights = self.dns_token_permissions(store);
                let rights = rights.as_deref();
                self.with_catalog_view(&store.snapshot(), rights, seed, &self.nothing_resolved, |view, config| {
                    let mark = rights.map(|resolved| resolved.mark);
                    let is_cached = cache.is_some_and(|cache| cache.answer(&view, config, mark, bytes, out));
                    self.finish_response(view, is_cached, bytes, transport, out)
                })
            }
            CatalogBackend::AtServers(asking) => {
                let config = self.config.load();
                let contents = asking.servers.current_view(bytes, &config).or_else(|| {
                    // A server or a cached response would still list this agent's failed instance.
                    self.last_known.as_ref()?.service_with_unsynced_failure(bytes, &config)?;
                    asking.servers.last_view(bytes, &config)
                });
                let local = contents.as_ref().and_then(|contents| contents.as_instances_view());
                let state = local.map_or(&asking.nothing, |local| &local.state);
                self.with_catalog_view(state, None, seed, &self.nothing_resolved, |view, config| {
                    let Some(local) = local else { return respond_or_defer_to_servers(view, bytes, transport, out) };
                    let mark = local.cursor.permissions;
                    let is_cached = cache.is_some_and(|cache| cache.answer(&view, config, mark, bytes, out));
                    self.finish_response(view, is_cached, bytes, transport, out)
                })
            }
        };
        // The duration of a forwarded question is recorded later, when the servers respond.
        if !matches!(responded.next, NextStep::QueryServers { .. }) {
            self.record_query_duration(responded.asked, started);
        }
        match responded.next {
            NextStep::Remote { datacenter }
                if !self.remote_resolver().is_some_and(|remote| remote.knows(&datacenter)) =>
            {
                NextStep::Send
            }
            NextStep::Failover(_) if self.remote.is_none() => NextStep::Send,
            next => next,
        }
    }

    /// Answers the request from the catalog data in `view`, and writes the response to `out`. If `is_cached` is set,
    /// `out` already holds that response.
    ///
    /// The catalog may wrongly list this agent as failed. A lookup of one of the agent's services would then return
    /// NXDOMAIN. In that case, this function answers with the agent's own instances instead. It also leaves out the
    /// agent's instances that have failed, while the catalog still lists them as healthy.
    fn finish_response(
        &self,
        view: AnswerInputs<'_>,
        is_cached: bool,
        bytes: &[u8],
        transport: Transport,
        out: &mut Vec<u8>,
    ) -> ResponseOutcome {
        if let Some(last_known) = &self.last_known
            && let Some(subject) = last_known.service_with_unsynced_failure(bytes, view.config)
            && let Some(state) = last_known.without_failed_own_instances(view.state, &subject)
        {
            // A further step would answer from the catalog again.
            let responded = respond(AnswerInputs { state: &state, ..view }, bytes, transport, out);
            return ResponseOutcome { next: NextStep::Send, ..responded };
        }
        let responded = match is_cached {
            true => ResponseOutcome { next: NextStep::Send, asked: QueryKind::Domain },
            false => respond(view, bytes, transport, out),
        };
        if let (Some(last_known), NextStep::Send) = (&self.last_known, &responded.next) {
            last_known.replace_stale_nxdomain(view, bytes, transport, out);
        }
        responded
    }

    /// Replaces a SERVFAIL response in `out` with an answer from the agent's own services and saved data, if there is
    /// such an answer.
    pub(super) fn fall_back_to_last_known(&self, bytes: &[u8], transport: Transport, out: &mut Vec<u8>) {
        if let Some(last_known) = &self.last_known {
            self.with_catalog_view(
                &State::default(),
                None,
                self.env.random.u64(),
                &self.nothing_resolved,
                |view, _| {
                    last_known.replace_servfail_with_fallback(view, bytes, transport, out);
                },
            );
        }
    }

    /// The resolver for other datacenters, which only servers have.
    pub(super) fn remote_resolver(&self) -> Option<&dyn RemoteResolver> {
        self.remote.as_deref()
    }

    /// Runs a prepared query in its failover datacenters, and responds with their results, if any.
    pub(super) async fn query_failover_datacenters(
        &self,
        query: Box<Query>,
        bytes: &[u8],
        transport: Transport,
        out: &mut Vec<u8>,
    ) {
        let (CatalogBackend::Here(store), Some(remote)) = (&self.catalog, &self.remote) else { return };
        let token = self.access.token(TokenPurpose::Dns);
        let Ok(found) = remote.execute(Query::clone(&query), token.to_string()).await else {
            return write_servfail(bytes, out);
        };
        let Some(found) = found else { return };
        let seed = self.env.random.u64();
        self.with_catalog_view(&store.snapshot(), None, seed, &self.nothing_resolved, |view, config| {
            respond_with_remote_result(view, !config.recursors.is_empty(), bytes, transport, (&query, found), out);
            ResponseOutcome { next: NextStep::Send, asked: QueryKind::Domain }
        });
    }

    /// Records the time since `started` in the query's timer.
    pub(super) fn record_query_duration(&self, asked: QueryKind, started: tokio::time::Instant) {
        let timer = match asked {
            QueryKind::Domain => Timer::DnsDomainQuery,
            QueryKind::Reverse => Timer::DnsPtrQuery,
            QueryKind::Other => return,
        };
        self.metrics.record_duration(timer, started.elapsed().as_secs_f64() * 1000.0);
    }

    /// Returns the forwarder for catalog questions that cannot be answered locally.
    pub(super) fn question_forwarder(&self) -> Option<&Forwarder> {
        match &self.catalog {
            CatalogBackend::Here(_) => self.leader.as_ref().map(|(_, forwarder)| forwarder),
            CatalogBackend::AtServers(asking) => Some(asking),
        }
    }

    /// Builds the response again, using the records that the recursors returned.
    pub(super) fn respond_with_recursor_records(
        &self,
        bytes: &[u8],
        transport: Transport,
        seed: u64,
        resolved: &BTreeMap<String, Vec<Record>>,
        out: &mut Vec<u8>,
    ) {
        // Recursion runs only once per request, so any remaining names stay unresolved.
        if let CatalogBackend::Here(store) = &self.catalog {
            let rights = self.dns_token_permissions(store);
            self.with_catalog_view(&store.snapshot(), rights.as_deref(), seed, resolved, |view, _| {
                respond(view, bytes, transport, out)
            });
        }
    }

    /// Returns the permissions of the agent's DNS token, which apply to every query because DNS queries carry no token.
    fn dns_token_permissions(&self, store: &Store) -> TokenPermissions {
        if !self.access.settings.enabled {
            return None;
        }
        self.access.dns_permissions(store, &self.access.token(TokenPurpose::Dns))
    }

    fn with_catalog_view<T>(
        &self,
        state: &State,
        rights: Option<&ResolvedToken>,
        seed: u64,
        resolved: &BTreeMap<String, Vec<Record>>,
        act: impl FnOnce(AnswerInputs<'_>, &Arc<DnsConfig>) -> T,
    ) -> T {
        let config = self.config.load();
        let unix_s = u32::try_from(self.env.clock.wall_ms() / 1000).unwrap_or(u32::MAX);
        let datacenter = &self.datacenter;
        let rights = rights.map(|resolved| &resolved.rights);
        act(AnswerInputs { state, config: &config, datacenter, unix_s, seed, resolved, rights }, &config)
    }
}
