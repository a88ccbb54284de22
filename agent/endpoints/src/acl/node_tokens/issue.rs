//! Issues node tokens on a server. On the leader, also keeps the issued tokens up to date.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::ServerError;
use agent_cluster::leader::Leader;
use agent_core::acl::DefaultPolicy;
use agent_core::acl::node_token::{self, NodeTokenRequest, NodeTokens};
use agent_core::backoff::Backoff;
use agent_core::state::tables::DocumentOp;
use agent_core::state::{Command, State};
use agent_fleet_records::applied::AppliedRecords;
use agent_fleet_records::node_tokens::{Planner, reconciliation_topics, topics_for_node};
use tokio::time::sleep;

use super::NodeTokensQuery;
use crate::ServerApi;

/// The size limit for an encoded request, in bytes. The limit is large enough for node metadata of the maximum size.
const QUERY_BYTES_MAX: usize = 64 << 10;

/// The maximum number of retries when a write conflicts with another server's change to the same tokens.
const CONFLICT_RETRIES_MAX: usize = 3;

/// The delay between two updates of all node tokens. The delay is shortest after a success, and grows while updates
/// fail.
const TOKEN_UPDATE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Serves a client agent's request for node tokens. If the client's certificate entitles the client to a node's tokens,
/// `certified_node` names that node. A client without such a certificate gets no tokens. Its request still blocks like
/// any other, so that the client does not poll.
pub(crate) async fn handle_token_request(
    api: &ServerApi,
    certified_node: Option<&str>,
    payload: &[u8],
) -> Result<Vec<u8>, String> {
    let query = Some(payload).filter(|payload| payload.len() <= QUERY_BYTES_MAX);
    let query: Option<NodeTokensQuery> = query.and_then(|payload| serde_json::from_slice(payload).ok());
    let response = match query {
        None => Err("the request for node tokens is malformed".to_owned()),
        Some(query) if certified_node.is_some_and(|node| node.eq_ignore_ascii_case(&query.needs.node)) => {
            wait_for_changed_tokens(api, query, true).await.map_err(|error| error.to_string())
        }
        Some(query) => Ok(respond_without_tokens(&query).await),
    };
    serde_json::to_vec(&response).map_err(|error| error.to_string())
}

async fn respond_without_tokens(query: &NodeTokensQuery) -> NodeTokens {
    if query.known.as_ref().is_some_and(String::is_empty) {
        std::future::pending::<()>().await;
    }
    NodeTokens::default()
}

/// Returns a node's current tokens. Blocks while they equal the tokens that the node already has.
///
/// `has_mutual_tls` says whether the datacenter's agents authenticate with certificates. It is always true for a
/// request from a client agent, which has presented its certificate. A server that requests its own tokens passes its
/// `verify_incoming` setting.
pub(super) async fn wait_for_changed_tokens(
    api: &ServerApi,
    query: NodeTokensQuery,
    has_mutual_tls: bool,
) -> Result<NodeTokens, ServerError> {
    let settings = &api.access.settings;
    // Node tokens are local tokens, which a secondary datacenter has only with token replication.
    if !settings.enabled || settings.token_lookup_datacenter().is_some() {
        return Ok(respond_without_tokens(&query).await);
    }
    loop {
        api.server().barrier().await?;
        let changed = api.store.watch(&topics_for_node(&api.store.snapshot(), &query.needs.node));
        let is_site = api.store.read(|state| state.applied_bundle_record().is_some());
        // Issue tokens only in a datacenter that uses mutual TLS or is a site. The default policy must also be `deny`.
        // Under `allow`, the agent and the definitions from the hub work without a token.
        let is_needed = settings.default == DefaultPolicy::Deny && (has_mutual_tls || is_site);
        let agent_token = query.needs.agent_token && is_needed;
        let hub_token = query.needs.hub_token && is_needed;
        let tokens = issue_tokens(api, &NodeTokenRequest { agent_token, hub_token, ..query.needs.clone() }).await?;
        if query.known.as_ref() != Some(&tokens.fingerprint) {
            return Ok(tokens);
        }
        changed.await;
    }
}

async fn issue_tokens(api: &ServerApi, needs: &NodeTokenRequest) -> Result<NodeTokens, ServerError> {
    if !api.access.settings.enabled {
        return Ok(NodeTokens::default());
    }
    for _ in 0..=CONFLICT_RETRIES_MAX {
        let state = api.store.snapshot();
        let mut ops = plan_token_ops(api, &state, |planner| planner.plan_issuance(needs, || api.env.uuid())).await;
        if api.access.settings.creates_dns_token {
            ops.extend(node_token::create_dns_token_op(&state, api.env.clock.wall_ms(), || api.env.uuid()));
        }
        if ops.is_empty() {
            return Ok(NodeTokens::for_node(&state, &needs.node));
        }
        drop(state);
        api.server().write_documents(ops).await?;
    }
    Err(ServerError::Conflict)
}

async fn plan_token_ops(
    api: &ServerApi,
    state: &Arc<State>,
    ops: impl FnOnce(Planner<'_>) -> Vec<DocumentOp>,
) -> Vec<DocumentOp> {
    let grants = api.site_node.grants(state).await;
    ops(Planner { state, grants: &grants, now_ms: api.env.clock.wall_ms() })
}

/// While this server is the leader, removes the permissions that a node is no longer entitled to from that node's
/// tokens. This also covers nodes that are not running. Runs until the future is dropped.
pub async fn keep_issued_tokens_updated(api: Arc<ServerApi>) {
    if !api.access.settings.enabled {
        return;
    }
    api.leader_scope().run(|leader| update_tokens_on_change(&api, leader)).await;
}

async fn update_tokens_on_change(api: &ServerApi, leader: Leader) {
    let mut backoff = TOKEN_UPDATE_BACKOFF;
    loop {
        let changed = api.store.watch(&reconciliation_topics());
        if let Err(error) = update_all_node_tokens(api, &leader).await {
            tracing::debug!(%error, "could not update the node tokens; retrying");
            sleep(backoff.next_delay()).await;
            continue;
        }
        backoff.reset();
        sleep(backoff.delay()).await;
        changed.await;
    }
}

/// Updates the tokens of each node. A failure for one node does not hold up the others.
async fn update_all_node_tokens(api: &ServerApi, leader: &Leader) -> Result<(), ServerError> {
    let mut result = Ok(());
    for node in node_token::nodes_with_tokens(&api.store.snapshot()) {
        let ops = plan_token_ops(api, &api.store.snapshot(), |planner| planner.plan_reconciliation(&node)).await;
        if ops.is_empty() {
            tokio::task::coop::consume_budget().await;
            continue;
        }
        match leader.update(Command::Documents(ops)).await {
            Ok(()) => {}
            Err(error @ (ServerError::Conflict | ServerError::Refused(_))) => result = Err(error),
            Err(error) => return Err(error),
        }
    }
    result
}
