//! `/v1/txn`: atomic transactions.
//!
//! A read-only transaction runs against the current state and never enters the Raft log. Its response has the same
//! headers as any other read. The state machine defines the operations and their errors.

pub mod body;
mod result_size;

use agent_cluster::load_shedding::Charge;
use agent_core::acl::effect::WriteAuthorizer;
use agent_core::state::command::{KvOp, KvWrite, Proposal, TxnFailure, TxnOp, TxnResult};
use agent_core::state::{Command, Reply, apply};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response, decode, json};
use agent_runtime::task::spawn_blocking;
use hyper::StatusCode;
use serde::Serialize;

use super::ServerApi;
use super::kv::{KvView, estimated_json_bytes};
use super::read::{Consistency, ReadOptions, barrier};
use super::routes::{Route, RouteKind, route};
use super::view::{NodeView, ServiceView, TxnCheckView};
use crate::catalog::body::CheckWarning;
use crate::fleet::site::scope;
use crate::token_resolution::require_unchanged_permissions;
use body::{Body, decode_ops};
use result_size::{estimate_result_bytes, returns_stored_data};

/// Larger results are encoded on another thread, because a slow CPU would miss heartbeats meanwhile.
const INLINE_ENCODING_BYTES_MAX: usize = 1 << 20;

pub(super) const ROUTES: &[Route] = &[route!(PUT "/v1/txn" => handle_transaction, Txn).of_kind(RouteKind::Transaction)];

/// The maximum number of operations in a transaction.
const OPS_MAX: usize = 128;

/// The result of a transaction.
struct TxnOutcome {
    results: Vec<TxnResult>,
    failures: Vec<TxnFailure>,
}

async fn handle_transaction(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let parse_failed = |reason: String| ApiError::bad_request(format!("Failed to parse body: {reason}"));
    let value = decode::parse_first_json_value(&request.body).map_err(parse_failed)?;
    let Body { ops, failures, writes, mut warnings } =
        decode_ops(&value, &api.identity.datacenter).map_err(|error| parse_failed(error.to_string()))?;
    check_size_limits(api, &value, &ops)?;
    ops.iter().try_for_each(|op| check_plugin_version_write(api, request, op))?;
    // Read options do not apply to a transaction that writes.
    let consistency = match writes {
        true => Consistency::Default,
        false => ReadOptions::parse(api, request)?.consistency,
    };
    let token = request.permissions_to_enforce()?;
    let _charge = reserve_memory_for_results(api, request, &ops, writes).await?;
    if failures.is_empty() && (!writes || token.is_some()) {
        barrier(api, consistency).await?;
        require_unchanged_permissions(api, request)?;
    }
    let failures = match token.filter(|_| failures.is_empty() && !writes) {
        Some(token) => {
            find_denied_operations(request, WriteAuthorizer::new(&token.rights), &api.store.snapshot(), &ops)
        }
        None => failures,
    };
    let outcome = if !failures.is_empty() {
        TxnOutcome { results: Vec::new(), failures }
    } else if writes {
        warnings.retain(|warning| api.store.read(|state| warning.is_new(state)));
        let written = api.write_if_authorized(request, Command::Txn(ops), |writer, state, command| {
            let Command::Txn(ops) = command else { unreachable!("the command is a transaction") };
            let denied = find_denied_operations(request, writer, state, ops);
            if denied.is_empty() { Ok(()) } else { Err(denied) }
        });
        let outcome = outcome_from_reply(written.await?.unwrap_or_else(Reply::TxnRefused))?;
        if outcome.failures.is_empty() {
            warnings.iter().for_each(CheckWarning::log);
        }
        outcome
    } else {
        run_read_only(api, ops)?
    };
    let outcome = filter_results(request, outcome);
    txn_response(api, request, outcome, !writes).await
}

/// Reserves memory before the transaction runs, because its response cannot be refused once it has written.
async fn reserve_memory_for_results(
    api: &ServerApi,
    request: &Request,
    ops: &[TxnOp],
    writes: bool,
) -> Result<Charge, ApiError> {
    let budget = &api.shedding.responses;
    if budget.capacity().is_none() || !ops.iter().any(returns_stored_data) {
        return Ok(Charge::default());
    }
    let size_of_result = |result: &TxnResult| match result {
        // The leader sends a follower all results of a write, before they are filtered.
        _ if !writes && !may_read_result(request, result) => size_of::<TxnResult>(),
        TxnResult::Kv(entry) => size_of::<TxnResultView<'_>>() + estimated_json_bytes(entry),
        _ => json::encode(&view_of(&api.identity.datacenter, result), false).len(),
    };
    let bytes = estimate_result_bytes((*api.store.snapshot()).clone(), ops, budget.body_bytes_max(), size_of_result);
    crate::response_memory::reserve(budget, request, bytes).await
}

fn check_size_limits(api: &ServerApi, value: &serde_json::Value, ops: &[TxnOp]) -> Result<(), ApiError> {
    let count = value.as_array().map_or(0, Vec::len);
    let too_large = |text: String| Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, text));
    if count > OPS_MAX {
        return too_large(format!("Transaction contains too many operations ({count} > {OPS_MAX})"));
    }
    let max = api.limits.kv_value_bytes_max;
    match ops.iter().filter_map(kv_write_of).find(|write| write.value.len() > max) {
        None => Ok(()),
        Some(write) => {
            too_large(format!("Value for key {:?} is too large ({} > {max} bytes)", write.key, write.value.len()))
        }
    }
}

/// Prevents a hub from replacing a plugin without the site's permission. A KV key selects each plugin's version, so
/// this function checks the keys that `op` writes or deletes.
fn check_plugin_version_write(api: &ServerApi, request: &Request, op: &TxnOp) -> Result<(), ApiError> {
    match op {
        TxnOp::Kv(KvOp::DeleteTree { prefix }) => scope::check_recursive_kv_delete(api, request, prefix),
        TxnOp::Kv(KvOp::Delete { key } | KvOp::DeleteCas { key, .. }) => {
            scope::authorize_plugin_version_change(api, request, key)
        }
        _ => kv_write_of(op).map_or(Ok(()), |write| scope::authorize_plugin_version_change(api, request, &write.key)),
    }
}

fn kv_write_of(op: &TxnOp) -> Option<&KvWrite> {
    match op {
        TxnOp::Kv(
            KvOp::Set(write) | KvOp::Cas { write, .. } | KvOp::Lock { write, .. } | KvOp::Unlock { write, .. },
        ) => Some(write),
        _ => None,
    }
}

/// Returns a failure for each operation that the token may not perform. Results are not checked here: `filter_results`
/// later removes those that the token may not read.
fn find_denied_operations(
    request: &Request,
    writer: WriteAuthorizer<'_>,
    state: &agent_core::state::State,
    ops: &[TxnOp],
) -> Vec<TxnFailure> {
    let denied = (0..).zip(writer.authorize_transaction(state, ops)).filter_map(|(op_index, decision)| {
        Some(TxnFailure { op_index, what: request.authorizer.denial(&decision.err()?).to_string() })
    });
    denied.collect()
}

/// Removes the results that the token may not read.
fn filter_results(request: &Request, mut outcome: TxnOutcome) -> TxnOutcome {
    outcome.results.retain(|result| may_read_result(request, result));
    outcome
}

fn may_read_result(request: &Request, result: &TxnResult) -> bool {
    let sees = |resource: Resource<'_>| request.authorizer.allows(Access::Read, resource);
    match result {
        TxnResult::Kv(entry) => sees(Resource::Key(&entry.key)),
        TxnResult::Node(node) => sees(Resource::Node(&node.name)),
        TxnResult::Service(service) => sees(Resource::Service(&service.name)),
        TxnResult::Check(check) if check.service_name.is_empty() => sees(Resource::Node(&check.node)),
        TxnResult::Check(check) => sees(Resource::Service(&check.service_name)),
    }
}

/// Runs a read-only transaction on a snapshot.
fn run_read_only(api: &ServerApi, ops: Vec<TxnOp>) -> Result<TxnOutcome, ApiError> {
    let mut state = (*api.store.snapshot()).clone();
    let index = state.index;
    let proposal = Proposal { id: 0, now_ms: api.env.clock.wall_ms(), command: Command::Txn(ops) };
    outcome_from_reply(apply(&mut state, index, &proposal).reply)
}

fn outcome_from_reply(reply: Reply) -> Result<TxnOutcome, ApiError> {
    match reply {
        Reply::Txn(results) => Ok(TxnOutcome { results, failures: Vec::new() }),
        Reply::TxnRefused(failures) => Ok(TxnOutcome { results: Vec::new(), failures }),
        Reply::Refused(refusal) => Err(ApiError::internal(refusal.to_string())),
        Reply::Done | Reply::Bool(_) => Ok(TxnOutcome { results: Vec::new(), failures: Vec::new() }),
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct TxnResponseView<'a> {
    results: Option<Vec<TxnResultView<'a>>>,
    errors: Option<Vec<FailureView<'a>>>,
    #[serde(flatten)]
    read: Option<QueryMetadataView>,
}

/// The fields that Consul adds to the response of a read-only transaction. Only `known_leader` varies.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct QueryMetadataView {
    index: u64,
    last_contact: u64,
    known_leader: bool,
    consistency_level: &'static str,
}

#[derive(Serialize)]
enum TxnResultView<'a> {
    #[serde(rename = "KV")]
    Kv(KvView<'a>),
    Node(NodeView<'a>),
    Service(ServiceView<'a>),
    Check(TxnCheckView<'a>),
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct FailureView<'a> {
    op_index: u32,
    what: &'a str,
}

fn view_of<'a>(datacenter: &'a str, result: &'a TxnResult) -> TxnResultView<'a> {
    match result {
        TxnResult::Kv(entry) => TxnResultView::Kv(KvView::new(entry)),
        TxnResult::Node(node) => TxnResultView::Node(NodeView::new(node, datacenter)),
        TxnResult::Service(service) => TxnResultView::Service(ServiceView::for_txn_result(service)),
        TxnResult::Check(check) => TxnResultView::Check(TxnCheckView::new(check)),
    }
}

async fn txn_response(
    api: &ServerApi,
    request: &Request,
    outcome: TxnOutcome,
    read_only: bool,
) -> Result<Response, ApiError> {
    let known_leader = api.consensus.has_leader();
    let failed = !outcome.failures.is_empty();
    let datacenter = api.identity.datacenter.clone();
    let pretty = api.limits.pretty || request.has_parameter("pretty");
    let kv_bytes = |result: &TxnResult| if let TxnResult::Kv(entry) = result { estimated_json_bytes(entry) } else { 0 };
    let is_large = outcome.results.iter().map(kv_bytes).sum::<usize>() > INLINE_ENCODING_BYTES_MAX;
    let encode = move || {
        let view = TxnResponseView {
            results: (!failed).then(|| outcome.results.iter().map(|result| view_of(&datacenter, result)).collect()),
            errors: failed.then(|| {
                let failures = outcome.failures.iter();
                failures.map(|failure| FailureView { op_index: failure.op_index, what: &failure.what }).collect()
            }),
            read: read_only.then_some(QueryMetadataView {
                index: 0,
                last_contact: 0,
                known_leader,
                consistency_level: "",
            }),
        };
        json::encode(&view, pretty)
    };
    let body = if is_large { spawn_blocking(encode).await.map_err(ApiError::internal)? } else { encode() };
    let mut response = Response::from_encoded_json(body);
    if failed {
        response.status = StatusCode::CONFLICT;
    }
    if read_only {
        response.set_header("x-consul-knownleader", if known_leader { "true" } else { "false" });
        response.set_header("x-consul-lastcontact", "0");
    }
    Ok(response)
}
