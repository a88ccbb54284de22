//! Long polling for diagnostic queries. A node that sets `fleet.allow_diagnostics` keeps a poll request open at its
//! leader, which responds with the next query. This module contains both the node's side and the server's side.
//!
//! A node authenticates in the same way as for its status requests, so it receives only its own queries and can reply
//! only for itself.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::acl::TokenPurpose;
use agent_cluster::rpc::{CatalogRequestHead, RequestHead, TrafficLane};
use agent_core::backoff::{Backoff, with_jitter};
use agent_core::ca::identity::Principal;
use agent_core::forwarding::Policy;
use agent_core::sites::caller::{AclRuleSet, Caller};
use agent_core::trailer::{decode, encode};
use agent_http::message::authorize::{Access, Authorizer, Resource};
use agent_monitor_rules::diagnostics::{DiagnosticsKind, DiagnosticsQuery, NodeDiagnostics, RESPONSE_BYTES_MAX};
use agent_runtime::crash_log;
use bytes::Bytes;
use tokio::time::{sleep, timeout};

use super::NodeError;
use crate::fleet::site::node_status::{StatusError, authorize_node};
use crate::{Api, ServerApi};

/// The size limit for the payload of a node's poll request, in bytes. A node uses the payload to reply to the previous
/// query, so the payload is either empty or contains that query's ID and the reply as JSON.
const POLL_PAYLOAD_BYTES_MAX: usize = RESPONSE_BYTES_MAX + 64;

/// The time after which a node replaces its open request, whose connection may have died unnoticed.
const POLL_REQUEST_LIFETIME: Duration = Duration::from_secs(600);

const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));

/// The response to a node's poll request. On success, the bytes are the next [`DiagnosticsQuery`] as JSON. They are
/// empty if the leader has changed and the node should poll again.
type PollResult = Result<Vec<u8>, StatusError>;

/// Answers the leader's queries while `fleet.allow_diagnostics` is set. Runs until the future is dropped.
pub async fn run(api: Arc<Api>) {
    let mut setting = api.site_node.diagnostics.is_allowed.subscribe();
    loop {
        let is_allowed = *setting.borrow_and_update();
        tokio::select! {
            biased;
            _ = setting.changed() => {}
            () = answer_queries(&api), if is_allowed => {}
        }
    }
}

async fn answer_queries(api: &Api) {
    let mut reply = Bytes::new();
    let mut backoff = POLL_BACKOFF;
    loop {
        let request = Box::pin(poll_for_next_query(api, std::mem::take(&mut reply)));
        let Ok(response) = timeout(POLL_REQUEST_LIFETIME, request).await else { continue };
        match response.and_then(|bytes| decode::<DiagnosticsQuery>(&bytes).map_err(|_| StatusError::Malformed)) {
            Ok(Some(query)) => {
                let id = query.id;
                let diagnostics = Box::pin(answer_query(api, query)).await;
                (reply, backoff) = (Bytes::from(encode(&(id, diagnostics))), POLL_BACKOFF);
                continue;
            }
            Ok(None) => backoff.reset(),
            Err(error) => tracing::debug!(%error, "could not ask the leader for diagnostic queries"),
        }
        sleep(with_jitter(backoff.next_delay(), api.env.random.u64())).await;
    }
}

/// Returns this node's diagnostics. The result holds an error instead if `fleet.allow_diagnostics` is off or the caller
/// lacks `agent:read`.
pub async fn answer_query(
    api: &Api,
    DiagnosticsQuery { subject, limits, bytes_max, .. }: DiagnosticsQuery,
) -> NodeDiagnostics {
    let is_allowed = *api.site_node.diagnostics.is_allowed.borrow();
    if !is_allowed {
        return NodeDiagnostics::from_error(NodeError::NotAllowed);
    }
    let Some(authorizer) = authorize(limits, &api.identity.node_name) else {
        return NodeDiagnostics::from_error(NodeError::Denied);
    };
    let mut diagnostics = match subject {
        DiagnosticsKind::Logs { age_ms_max } => crash_log::recent_diagnostics(age_ms_max),
        DiagnosticsKind::Doctor => match crate::agent::doctor::run_checks(api, &authorizer).await {
            Ok(report) => NodeDiagnostics { problems: report.problems, skipped: report.skipped, ..Default::default() },
            Err(error) => NodeDiagnostics::from_error(error),
        },
    };
    diagnostics.allows_repair = *api.site_node.diagnostics.allows_repair.borrow();
    diagnostics.shrink_to(bytes_max.min(RESPONSE_BYTES_MAX));
    diagnostics
}

/// Returns the caller's authorizer, if `limits` grant `agent:read` on `node`.
pub(super) fn authorize(limits: Vec<AclRuleSet>, node: &str) -> Option<Authorizer> {
    let mut authorizer = Authorizer::new(String::new());
    authorizer
        .restrict_to_permissions(Ok(Some(Arc::new(Caller { limits, ..Caller::default() }.into_resolved_token(0)))));
    authorizer.allows(Access::Read, Resource::Agent(node)).then_some(authorizer)
}

/// Sends `reply`, this node's reply to the leader's previous query, and waits for the leader's next query. `reply` is
/// empty if there is nothing to reply to.
async fn poll_for_next_query(api: &Api, reply: Bytes) -> PollResult {
    let node = &api.identity.node_name;
    let token = api.access.token(TokenPurpose::Agent);
    let servers = match api {
        Api::Server(server) => return long_poll_at_leader(server, node, &token, reply, false).await,
        Api::Client(client) => &client.servers,
    };
    let head =
        RequestHead::CatalogAs(&token, CatalogRequestHead::Diagnostics { node: node.clone(), is_forwarded: false });
    let call = |to| servers.pool.call_unary(to, TrafficLane::Requests, &head, reply.clone());
    decode_response(servers.call_with_retries(Policy::ONE_ROUND, call).await)
}

fn decode_response<E>(response: Result<Bytes, E>) -> PollResult {
    postcard::from_bytes::<PollResult>(&response.map_err(|_| StatusError::NoLeader)?)
        .map_err(|_| StatusError::Malformed)?
}

/// Serves another agent's poll for diagnostic queries. `who` is the identity in that agent's certificate, if it has a
/// certificate.
pub(crate) async fn handle_diagnostics_poll(
    api: &ServerApi,
    (who, token): (Option<&Principal>, &str),
    (node, is_forwarded): (&str, bool),
    payload: Bytes,
) -> PollResult {
    authorize_node(api, (who, token), node).await?;
    if payload.len() > POLL_PAYLOAD_BYTES_MAX {
        return Err(StatusError::Malformed);
    }
    long_poll_at_leader(api, node, token, payload, is_forwarded).await
}

/// Handles the poll request of `node`. If this server is not the leader, it forwards the request to the leader.
///
/// Returns when the leader has a diagnostic query for that node, or when the leader changes.
async fn long_poll_at_leader(
    api: &ServerApi,
    node: &str,
    token: &str,
    payload: Bytes,
    is_forwarded: bool,
) -> PollResult {
    let leadership = api.consensus.leadership();
    let next_query = async {
        if leadership.is_self {
            if let Some((id, reply)) = decode::<(u64, NodeDiagnostics)>(&payload).map_err(|_| StatusError::Malformed)? {
                api.site_node.diagnostics.accept_reply(node, id, reply);
            }
            drop(payload);
            return Ok(encode(&api.site_node.diagnostics.next_query(node).await));
        }
        let leader = leadership.leader.as_ref().filter(|_| !is_forwarded).ok_or(StatusError::NoLeader)?;
        let head = RequestHead::CatalogAs(
            token,
            CatalogRequestHead::Diagnostics { node: node.to_owned(), is_forwarded: true },
        );
        decode_response(api.servers.call_unary(leader.address, TrafficLane::Requests, &head, payload).await)
    };
    tokio::select! {
        biased;
        _ = api.consensus.wait_for_leadership_change(&leadership) => Ok(Vec::new()),
        result = next_query => result,
    }
}
