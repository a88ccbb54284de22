//! A node that sets `fleet.allow_diagnostics` keeps a request open to receive diagnostic queries from its leader. This
//! module sends and serves that request, and answers the queries.
//!
//! A node authenticates in the same way as for its status requests, so it receives only its own queries and can reply
//! only for itself.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::acl::TokenUse;
use agent_cluster::client::RetryPolicy;
use agent_cluster::rpc::{CatalogRequestHead, Lane, RequestHead};
use agent_core::backoff::{Backoff, with_jitter};
use agent_core::ca::identity::Principal;
use agent_core::fleet::diagnostics::{NodeDiagnostics, Query, RESPONSE_BYTES_MAX, Subject};
use agent_core::fleet::trailer::{decode, encode};
use agent_core::fleet::wire::Caller;
use agent_http::message::authorize::{Access, Authorizer, Resource};
use agent_runtime::crash_log;
use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};

use super::NodeError;
use crate::fleet::site::node_status::{StatusError, authorize_node};
use crate::fleet::site::node_values::is_server_too_old_for_node_values;
use crate::{Api, ServerApi};

/// The size limit for the payload of a request, in bytes. The payload is either empty or contains a query's ID and the
/// reply to that query as JSON.
const PAYLOAD_BYTES_MAX: usize = RESPONSE_BYTES_MAX + 64;

/// The time after which a node replaces its open request, whose connection may have died unnoticed.
const REQUEST_LIFETIME: Duration = Duration::from_secs(600);

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));

/// A [`Query`] as JSON, or an empty vector if the node should send its request to a new leader.
type PollResult = Result<Vec<u8>, StatusError>;

/// Answers the leader's queries while `fleet.allow_diagnostics` is set. Runs until the future is dropped.
pub async fn run(api: Arc<Api>) {
    let mut setting = api.diagnostics.is_allowed.subscribe();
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
    let (mut reply, mut backoff) = (Bytes::new(), BACKOFF);
    loop {
        let request = Box::pin(poll(api, std::mem::take(&mut reply)));
        let Ok(response) = timeout(REQUEST_LIFETIME, request).await else { continue };
        match response.and_then(|bytes| decode::<Query>(&bytes).map_err(|_| StatusError::Malformed)) {
            Ok(Some(query)) => {
                let id = query.id;
                let diagnostics = Box::pin(answer(api, query)).await;
                (reply, backoff) = (Bytes::from(encode(&(id, diagnostics))), BACKOFF);
                continue;
            }
            Ok(None) => backoff.reset(),
            Err(error) => tracing::debug!(%error, "could not ask the leader for diagnostic queries"),
        }
        sleep(with_jitter(backoff.next_delay(), api.env.random.u64())).await;
    }
}

/// Returns this node's diagnostics, if its configuration and the caller's permissions allow that.
pub(super) async fn answer(api: &Api, Query { subject, limits, bytes_max, .. }: Query) -> NodeDiagnostics {
    let is_allowed = *api.diagnostics.is_allowed.borrow();
    if !is_allowed {
        return NodeDiagnostics::from_error(NodeError::NotAllowed);
    }
    let mut authorizer = Authorizer::new(String::new());
    authorizer.restrict_to_permissions(Ok(Some(Arc::new(Caller { limits, ..Caller::default() }.resolve(0)))));
    if !authorizer.allows(Access::Read, Resource::Agent(&api.identity.node_name)) {
        return NodeDiagnostics::from_error(NodeError::Denied);
    }
    let mut diagnostics = match subject {
        Subject::Logs { age_ms_max } => crash_log::read(age_ms_max),
        Subject::Doctor => match crate::agent::doctor::run_checks(api, &authorizer, false).await {
            Ok(report) => NodeDiagnostics { problems: report.problems, skipped: report.skipped, ..Default::default() },
            Err(error) => NodeDiagnostics::from_error(error),
        },
    };
    diagnostics.shrink_to(bytes_max.min(RESPONSE_BYTES_MAX));
    diagnostics
}

/// Sends the reply to the previous query, if any, and waits for the next query.
async fn poll(api: &Api, reply: Bytes) -> PollResult {
    let mut roster = api.gossip.roster();
    while roster.members.iter().any(is_server_too_old_for_node_values) {
        roster = api.gossip.roster_changed(roster.version).await;
    }
    drop(roster);
    let (node, token) = (&api.identity.node_name, api.access.token(TokenUse::Agent));
    let servers = match api {
        Api::Server(server) => return long_poll_at_leader(server, node, &token, reply, false).await,
        Api::Client(client) => &client.servers,
    };
    let head =
        RequestHead::CatalogAs(&token, CatalogRequestHead::Diagnostics { node: node.clone(), is_forwarded: false });
    let retry_policy = RetryPolicy { until: Instant::now(), repeatable: true, limit: None };
    let call = |to| servers.pool.call_unary(to, Lane::Requests, &head, reply.clone());
    decode_response(servers.call_with_retries(retry_policy, call).await)
}

fn decode_response<E>(response: Result<Bytes, E>) -> PollResult {
    postcard::from_bytes::<PollResult>(&response.map_err(|_| StatusError::NoLeader)?)
        .map_err(|_| StatusError::Malformed)?
}

/// Serves another agent's request. `who` is the identity in that agent's certificate, if it has a certificate.
pub(crate) async fn receive(
    api: &ServerApi,
    (who, token): (Option<&Principal>, &str),
    (node, is_forwarded): (&str, bool),
    payload: Bytes,
) -> PollResult {
    authorize_node(api, (who, token), node).await?;
    if payload.len() > PAYLOAD_BYTES_MAX {
        return Err(StatusError::Malformed);
    }
    long_poll_at_leader(api, node, token, payload, is_forwarded).await
}

/// Passes a node's request to the leader. Returns when there is a query for the node, or when the leader changes.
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
                api.diagnostics.accept_reply(node, id, reply);
            }
            drop(payload);
            return Ok(encode(&api.diagnostics.next_query(node).await));
        }
        let leader = leadership.leader.as_ref().filter(|_| !is_forwarded).ok_or(StatusError::NoLeader)?;
        let head = RequestHead::CatalogAs(
            token,
            CatalogRequestHead::Diagnostics { node: node.to_owned(), is_forwarded: true },
        );
        decode_response(api.servers.call_unary(leader.address, Lane::Requests, &head, payload).await)
    };
    tokio::select! {
        biased;
        _ = api.consensus.wait_for_leadership_change(&leadership) => Ok(Vec::new()),
        result = next_query => result,
    }
}
