//! Turns a request packet into an answer packet, for any transport.
//!
//! Answers come from the latest state without waiting. If the answer needs a query to another server, the caller
//! receives [`NextStep::Forward`] or [`NextStep::Resolve`]. The caller performs that query, and may then call this
//! module again with the result.

use agent_cluster::wan::RemoteQueryResult;
use agent_query_rules::dns::name::{Question, parse};
use agent_query_rules::dns::trim::{self, SizeLimit, trim};
use agent_query_rules::dns::{
    self, Answer, AnswerDecision, AnswerInputs, DnsConfig, MESSAGE_BYTES_MAX, QueryType, ResponseCode,
};
use agent_query_rules::prepared::Query;

use super::packet::{self, EncodeOptions, PacketError, Request};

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
pub(super) fn respond_without_catalog(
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
            let names = std::mem::take(&mut answer.unresolved);
            let failover = answer.failover.take();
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
