//! Queries recursors, for external names and for the targets of CNAME records.
//!
//! A question is forwarded over the transport that it arrived on. A truncated UDP reply is therefore passed to the
//! client, and the client retries over TCP. Failing recursors are skipped. The number and duration of recursions are
//! bounded. [`super::recursor_addresses`] resolves the recursors' addresses.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_query_rules::dns::config::RecursorStrategy;
use agent_query_rules::dns::{DnsConfig, OwnerName, QueryType, Record, RecordData, Recursor};
use agent_runtime::dns_exchange::{is_truncated, query_tcp, query_udp};
use agent_runtime::env::Env;
use agent_runtime::faults::FaultKind;
use agent_runtime::task::spawn;
use agent_runtime::telemetry::RequestId;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use super::agent_responder::Responder;
use super::forward::Forwarder;
use super::packet;
use super::recursor_addresses::RecursorAddresses;
use super::respond::{NextStep, QueryKind, Transport, write_servfail};

/// The maximum number of concurrent recursions.
const CONCURRENT_RECURSIONS_MAX: usize = 512;

/// Shorter than the pause that ends a series of faults.
const FAILING_RECURSOR_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The maximum number of records taken from the answer for one name.
const RECORDS_PER_NAME_MAX: usize = 64;

/// The maximum number of external host names that are resolved with the recursors to complete one answer.
pub(super) const RESOLVED_NAMES_PER_ANSWER_MAX: usize = 16;

#[derive(Debug, PartialEq, Eq)]
enum RecursorFailure {
    NoResponse,
    /// The fault may be that of the queried name.
    ErrorCode,
}

/// Queries the recursors, with bounded concurrency.
#[derive(Clone)]
pub(super) struct Recursors {
    /// The recursors that [`Recursors::retry_while_failing`] is testing.
    retried: Arc<Mutex<Vec<Recursor>>>,
    places: Arc<Semaphore>,
    directory: Arc<RecursorAddresses>,
    env: Env,
}

impl Recursors {
    /// Creates the recursor client for an agent that serves DNS on the addresses `own`.
    pub(super) fn new(env: Env, own: &[SocketAddr]) -> Self {
        let directory = Arc::new(RecursorAddresses::new(env.clone(), own));
        let places = Arc::new(Semaphore::new(CONCURRENT_RECURSIONS_MAX));
        Recursors { retried: Arc::default(), places, directory, env }
    }

    /// Updates the recursor list from a new DNS configuration.
    pub(super) fn reconfigure(&self, config: &DnsConfig) {
        self.directory.set_recursors(&config.recursors);
    }

    /// Acquires a permit for one recursion, or returns `None` at the concurrency limit.
    pub(super) fn try_acquire_recursion_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.places).try_acquire_owned().ok()
    }

    /// Returns the first usable reply from the recursors, with the ID of `request`.
    async fn ask(&self, config: &DnsConfig, request: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let asked = packet::decode(request).map(|request| request.name).unwrap_or_default();
        for recursor in self.recursors_in_query_order(config) {
            // A recursor may be configured by host name, and the system resolver may ask this very agent to resolve
            // that name. Waiting for the recursor's address in order to answer would then deadlock. So skip the
            // recursor for such a query, unless it can be used without waiting.
            if recursor.matches_host_name(&asked) && !self.directory.can_query_without_lookup(&recursor) {
                continue;
            }
            let limit = Duration::from_millis(config.recursor_timeout_ms.max(1));
            match self.query_recursor(&recursor, request, transport, limit).await {
                Ok(mut reply) => {
                    reply[..2].copy_from_slice(&request[..2]);
                    return Some(reply);
                }
                Err(RecursorFailure::NoResponse) => self.retry_while_failing(recursor, request, limit),
                Err(RecursorFailure::ErrorCode) => {}
            }
        }
        None
    }

    /// Repeats a query for as long as the recursor is reported as failing and does not respond. Otherwise that report
    /// would end with the clients' queries, or outlast the failure.
    fn retry_while_failing(&self, recursor: Recursor, request: &[u8], limit: Duration) {
        let mut retried = self.retried.lock();
        if retried.contains(&recursor) || !self.is_reported(&recursor) {
            return;
        }
        retried.push(recursor.clone());
        let this = self.clone();
        let request = request.to_vec();
        spawn(async move {
            loop {
                sleep(FAILING_RECURSOR_RETRY_INTERVAL).await;
                let retry = this.query_recursor(&recursor, &request, Transport::Udp, limit);
                if !this.is_reported(&recursor) || retry.await != Err(RecursorFailure::NoResponse) {
                    break;
                }
            }
            this.retried.lock().retain(|other| *other != recursor);
        });
    }

    fn is_reported(&self, recursor: &Recursor) -> bool {
        let name = recursor.to_string();
        self.env.faults.lasting().iter().any(|fault| fault.kind == FaultKind::Recursor && fault.subject == name)
    }

    /// Queries one recursor. If the recursor does not respond, resolves its host name again, in case its address has
    /// changed.
    async fn query_recursor(
        &self,
        recursor: &Recursor,
        request: &[u8],
        transport: Transport,
        limit: Duration,
    ) -> Result<Vec<u8>, RecursorFailure> {
        let mut tried = Vec::new();
        let mut cause = "it has no usable address".to_owned();
        for _ in 0..2 {
            let mut addresses = self.directory.addresses(recursor, limit).await;
            addresses.retain(|address| !tried.contains(address));
            if addresses.is_empty() {
                break;
            }
            for address in addresses {
                match timeout(limit, self.exchange(address, request, transport)).await {
                    Ok(Ok(reply)) => {
                        self.directory.record_response(recursor, address);
                        if is_noerror_or_nxdomain(&reply) {
                            self.env.faults.clear(FaultKind::Recursor, recursor);
                            return Ok(reply);
                        }
                        let code = ResponseCode::from_low(reply[3] & 0x0f);
                        tracing::debug!(%recursor, %address, "recursor refused a query");
                        self.env.faults.record(FaultKind::Recursor, recursor, &format!("it answers \"{code}\""));
                        return Err(RecursorFailure::ErrorCode);
                    }
                    Ok(Err(error)) => cause = error.to_string(),
                    Err(_) => cause = "it does not respond".to_owned(),
                }
                tracing::debug!(%recursor, %address, "recursor failed: {cause}");
                tried.push(address);
            }
            self.directory.record_no_response(recursor);
        }
        self.env.faults.record(FaultKind::Recursor, recursor, &cause);
        Err(RecursorFailure::NoResponse)
    }

    /// Sends the question with a random ID, and returns the reply.
    async fn exchange(&self, address: SocketAddr, request: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
        let mut question = request.to_vec();
        question[..2].copy_from_slice(&(self.env.random.u64() as u16).to_be_bytes());
        match transport {
            Transport::Udp => query_udp(address, &question).await,
            Transport::Tcp => query_tcp(address, &question).await,
        }
    }

    fn recursors_in_query_order(&self, config: &DnsConfig) -> Vec<Recursor> {
        let mut recursors = config.recursors.clone();
        match config.recursor_strategy {
            RecursorStrategy::Sequential => {}
            RecursorStrategy::Random => {
                for last in (1..recursors.len()).rev() {
                    recursors.swap(last, (self.env.random.u64() % (last as u64 + 1)) as usize);
                }
            }
        }
        recursors
    }

    /// Returns the first usable reply from the recursors, like `ask`. If the concurrency limit is reached, sends no
    /// query and returns `None`.
    pub(super) async fn try_query_recursors(
        &self,
        config: &DnsConfig,
        request: &[u8],
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let _permit = self.try_acquire_recursion_permit()?;
        self.ask(config, request, transport).await
    }

    /// Resolves the host name `name`, whose addresses are needed to complete the answer to `request`. Returns `None` if
    /// no recursor answers.
    pub(super) async fn resolve(&self, config: &DnsConfig, request: &[u8], name: &str) -> Option<Vec<u8>> {
        let asked = Name::from_ascii(format!("{name}.")).ok()?;
        let mut message = Message::query();
        message.metadata.recursion_desired = true;
        message.add_query(Query::query(asked, address_record_type(request)));
        let question = message.to_vec().ok()?;
        let reply = self.ask(config, &question, Transport::Udp).await?;
        if !is_truncated(&reply) {
            return Some(reply);
        }
        // Retry over TCP, because truncation cuts off the address records at the end of a long CNAME chain.
        Some(self.ask(config, &question, Transport::Tcp).await.unwrap_or(reply))
    }
}

/// Returns the address record type that `request` asks for.
fn address_record_type(request: &[u8]) -> RecordType {
    match packet::decode(request).map(|request| request.kind) {
        Ok(QueryType::Aaaa) => RecordType::AAAA,
        _ => RecordType::A,
    }
}

/// Acquires a permit for one outgoing query. `next` determines whether the query goes to the servers or to the
/// recursors. Returns `None` at the concurrency limit.
pub(super) fn try_acquire_query_permit(
    recursors: &Recursors,
    responder: &Responder,
    next: &NextStep,
) -> Option<OwnedSemaphorePermit> {
    match next {
        NextStep::QueryServers { .. } => responder.question_forwarder()?.try_acquire_permit(),
        _ => recursors.try_acquire_recursion_permit(),
    }
}

/// Finishes a request that could not be answered at once. `next` says what is still needed, such as a query to the
/// recursors. Leaves the final response in `reply`.
pub(super) async fn finish_pending_request(
    recursors: &Recursors,
    responder: &Responder,
    request: &[u8],
    transport: Transport,
    next: NextStep,
    reply: &mut Vec<u8>,
) {
    match RequestId::of_packet(request) {
        Some(id) => id.scope(perform_next_step(recursors, responder, request, transport, next, reply)).await,
        None => perform_next_step(recursors, responder, request, transport, next, reply).await,
    }
    super::trace::log("DNS query finished", request, reply);
}

async fn perform_next_step(
    recursors: &Recursors,
    responder: &Responder,
    request: &[u8],
    transport: Transport,
    next: NextStep,
    reply: &mut Vec<u8>,
) {
    let config = responder.config();
    let next = match next {
        NextStep::Authorize => Box::pin(responder.resolve_token_and_respond(request, transport, reply)).await,
        next => next,
    };
    match next {
        NextStep::Drop | NextStep::Send | NextStep::Authorize => {}
        NextStep::Forward => {
            if let Some(answer) = recursors.ask(&config, request, transport).await {
                *reply = answer;
            }
        }
        NextStep::Remote { datacenter } => {
            if let Some(remote) = responder.remote_resolver() {
                let servers = remote.servers(datacenter, reply.clone().into());
                // Use SERVFAIL as the fallback response. If the datacenter is merely unreachable, NXDOMAIN would be
                // wrong, and resolvers would cache it.
                write_servfail(request, reply);
                Forwarder::new(servers).forward_to_servers(recursors, &config, request, transport, false, reply).await;
            }
        }
        NextStep::Failover(query) => responder.query_failover_datacenters(query, request, transport, reply).await,
        NextStep::QueryServers { reverse } => {
            if let Some(asking) = responder.question_forwarder() {
                let asked = Instant::now();
                asking.forward_to_servers(recursors, &config, request, transport, reverse, reply).await;
                responder.fall_back_to_last_known(request, transport, reply);
                responder.record_query_duration(if reverse { QueryKind::Reverse } else { QueryKind::Domain }, asked);
            }
        }
        NextStep::Resolve { names, seed } => {
            let mut resolved = BTreeMap::new();
            for name in names.into_iter().take(RESOLVED_NAMES_PER_ANSWER_MAX) {
                let reply = recursors.resolve(&config, request, &name).await.unwrap_or_default();
                resolved.insert(name, extract_reply_records(&reply));
            }
            responder.respond_with_recursor_records(request, transport, seed, &resolved, reply);
        }
    }
}

/// Whether a reply is a definite answer: NOERROR or NXDOMAIN.
fn is_noerror_or_nxdomain(reply: &[u8]) -> bool {
    let code = ResponseCode::from_low(reply[3] & 0x0f);
    code == ResponseCode::NoError || code == ResponseCode::NXDomain
}

/// Extracts the records from a reply of [`Recursors::resolve`]. A malformed reply yields no records.
pub(super) fn extract_reply_records(reply: &[u8]) -> Vec<Record> {
    let Ok(reply) = Message::from_vec(reply) else { return Vec::new() };
    reply.answers.iter().take(RECORDS_PER_NAME_MAX).filter_map(convert_hickory_record).collect()
}

fn convert_hickory_record(found: &hickory_proto::rr::Record) -> Option<Record> {
    let text = |name: &Name| name.to_ascii().trim_end_matches('.').to_owned();
    let data = match &found.data {
        RData::A(ip) => RecordData::A(ip.0),
        RData::AAAA(ip) => RecordData::Aaaa(ip.0),
        RData::CNAME(name) => RecordData::Cname(text(&name.0)),
        _ => return None,
    };
    Some(Record { owner: OwnerName::Name(text(&found.name)), ttl_s: found.ttl, data })
}
