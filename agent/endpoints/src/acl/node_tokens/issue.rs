//! Issues node tokens on a server, and keeps them current on the leader.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::ServerError;
use agent_core::acl::Default as DefaultPolicy;
use agent_core::acl::node_token::{self, HubGrants, Needs, NodeTokens, Planner};
use agent_core::backoff::Backoff;
use agent_core::level::SAFE_ROLLOUTS;
use agent_core::state::State;
use agent_core::state::tables::DocumentOp;
use agent_raft::ReadError;
use tokio::time::{sleep, timeout};

use super::TokenQuery;
use crate::ServerApi;
use crate::fleet::definitions::derive_grants;

/// The size limit for an encoded request, in bytes. It has room for the largest node metadata.
const QUERY_BYTES_MAX: usize = 64 << 10;

/// How long the first issuance waits for the leader to raise the feature level.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a write is planned again after another server has changed the same tokens.
const ATTEMPTS_MAX: usize = 3;

/// The pause after each pass over all node tokens. It grows while passes fail.
const UPKEEP_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Serves a client agent's request. `certified_node` is the node that its certificate entitles it to, if any. A caller
/// without one has no tokens, and its request stays open like any other, so that it does not poll.
pub(crate) async fn receive(api: &ServerApi, certified_node: Option<&str>, payload: &[u8]) -> Result<Vec<u8>, String> {
    let query = Some(payload).filter(|payload| payload.len() <= QUERY_BYTES_MAX);
    let query: Option<TokenQuery> = query.and_then(|payload| serde_json::from_slice(payload).ok());
    let response = match query {
        None => Err("the request for node tokens is malformed".to_owned()),
        Some(query) if certified_node.is_some_and(|node| node.eq_ignore_ascii_case(&query.needs.node)) => {
            respond(api, query, true).await.map_err(|error| error.to_string())
        }
        Some(query) => Ok(respond_without_tokens(&query).await),
    };
    serde_json::to_vec(&response).map_err(|error| error.to_string())
}

async fn respond_without_tokens(query: &TokenQuery) -> NodeTokens {
    if query.known.as_ref().is_some_and(String::is_empty) {
        std::future::pending::<()>().await;
    }
    NodeTokens::default()
}

/// Returns a node's tokens as soon as they differ from those that it has. `has_mutual_tls` is false for a server of a
/// datacenter whose agents do not authenticate with certificates.
pub(super) async fn respond(
    api: &ServerApi,
    query: TokenQuery,
    has_mutual_tls: bool,
) -> Result<NodeTokens, ServerError> {
    let settings = &api.access.settings;
    if !settings.enabled || !settings.primary.is_empty() {
        return Ok(respond_without_tokens(&query).await);
    }
    loop {
        api.server().barrier().await?;
        let changed = api.store.watch(&node_token::change_topics(&api.store.snapshot(), &query.needs.node));
        let is_site = api.store.read(|state| state.applied_bundle_record().is_some());
        // Under the default policy `allow`, the agent and the hub's definitions work without a token.
        let is_needed = settings.default == DefaultPolicy::Deny && (has_mutual_tls || is_site);
        let (agent_token, hub_token) = (query.needs.agent_token && is_needed, query.needs.hub_token && is_needed);
        let tokens = issue(api, &Needs { agent_token, hub_token, ..query.needs.clone() }).await?;
        if query.known.as_ref() != Some(&tokens.fingerprint) {
            return Ok(tokens);
        }
        changed.await;
    }
}

async fn issue(api: &ServerApi, needs: &Needs) -> Result<NodeTokens, ServerError> {
    // While ACLs are not enforced, any caller could read the secrets.
    if !api.access.enforces_acls(&api.store) {
        return Ok(NodeTokens::default());
    }
    for _ in 0..=ATTEMPTS_MAX {
        let state = api.store.snapshot();
        let ops = plan(api, &state, |planner| planner.issue_ops(needs, || api.env.uuid())).await;
        if ops.is_empty() {
            return Ok(NodeTokens::of(&state, &needs.node));
        }
        drop(state);
        // A server of version 0.7 would ignore the rules of these tokens.
        match timeout(LEVEL_TIMEOUT, api.levels.try_reach_level(SAFE_ROLLOUTS)).await {
            Ok(Ok(())) => _ = api.server().write_documents(ops).await?,
            Ok(Err(_)) => return Ok(NodeTokens::default()),
            Err(_) => return Err(ReadError::NoLeader.into()),
        }
    }
    Err(ServerError::Conflict)
}

async fn plan(
    api: &ServerApi,
    state: &Arc<State>,
    ops: impl FnOnce(Planner<'_>) -> Vec<DocumentOp>,
) -> Vec<DocumentOp> {
    let grants: Arc<HubGrants> = api.access.hub_grants(state.applied_index(), derive_grants(Arc::clone(state))).await;
    ops(Planner { state, grants: &grants, now_ms: api.env.clock.wall_ms() })
}

/// On the leader, withdraws the permissions that nodes may no longer have, whether or not those nodes are running. Runs
/// until the future is dropped.
pub async fn upkeep(api: Arc<ServerApi>) {
    if !api.access.settings.enabled {
        return;
    }
    let mut backoff = UPKEEP_BACKOFF;
    loop {
        let (leadership, changed) = (api.consensus.leadership(), api.store.watch(&node_token::upkeep_topics()));
        if leadership.is_self {
            if let Err(error) = update_all_tokens(&api).await {
                tracing::debug!(%error, "could not update the node tokens; retrying");
                sleep(backoff.next_delay()).await;
                continue;
            }
            backoff.reset();
            sleep(backoff.delay()).await;
        }
        tokio::select! {
            biased;
            _ = api.consensus.leadership_changed(&leadership) => {}
            () = changed, if leadership.is_self => {}
        }
    }
}

/// Updates the tokens of each node. A failure for one node does not hold up the others.
async fn update_all_tokens(api: &ServerApi) -> Result<(), ServerError> {
    api.server().barrier().await?;
    let mut result = Ok(());
    for node in node_token::holders(&api.store.snapshot()) {
        let ops = plan(api, &api.store.snapshot(), |planner| planner.upkeep_ops(&node)).await;
        if ops.is_empty() {
            tokio::task::coop::consume_budget().await;
            continue;
        }
        match api.server().update_documents(ops).await {
            Ok(()) => {}
            Err(error @ (ServerError::Conflict | ServerError::Refused(_))) => result = Err(error),
            Err(error) => return Err(error),
        }
    }
    result
}
