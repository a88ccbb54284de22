//! Keeps this agent's node tokens current.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::rpc::{RequestHead, TrafficLane};
use agent_core::acl::node_token::NodeTokens;
use agent_core::backoff::{Backoff, with_jitter};
use agent_core::forwarding::Policy;
use agent_gossip::{Member, Status};
use agent_node_rules::local::Input;
use bytes::Bytes;
use tokio::time::sleep;

use super::{NodeTokensQuery, issue};
use crate::{Api, ClientApi};

/// The delay after a failed request.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));

/// Requests the node's tokens, and then watches them for changes. Runs until the future is dropped.
pub async fn run(api: Arc<Api>) {
    let access = &api.access;
    if !access.settings.enabled {
        return;
    }
    let mut demands = access.watch_node_token_params();
    let mut backoff = RETRY_BACKOFF;
    let mut is_current = false;
    loop {
        let has_new_demand = demands.has_changed().unwrap_or(false);
        let demand = demands.borrow_and_update().clone();
        let may_wait = std::mem::take(&mut is_current) && !has_new_demand;
        if let Some(roster_version) = check_server_readiness(&api) {
            access.finish_node_token_refresh(&demand);
            tokio::select! {
                biased;
                _ = demands.changed() => {}
                _ = api.gossip.wait_for_roster_change(roster_version) => {}
            }
            continue;
        }
        let known = may_wait.then(|| access.node_tokens().fingerprint.clone());
        let response = tokio::select! {
            biased;
            response = Box::pin(send(&api, NodeTokensQuery { needs: access.build_node_token_request(&demand), known })) => response,
            _ = demands.changed(), if may_wait => continue,
        };
        match response {
            Ok(tokens) => {
                install_tokens(&api, tokens).await;
                access.finish_node_token_refresh(&demand);
                (is_current, backoff) = (true, RETRY_BACKOFF);
            }
            Err(error) => {
                tracing::debug!(%error, "could not get the node tokens");
                access.finish_node_token_refresh(&demand);
                tokio::select! {
                    biased;
                    _ = demands.changed() => {}
                    () = sleep(with_jitter(backoff.next_delay(), api.env.random.u64())) => {}
                }
            }
        }
    }
}

async fn install_tokens(api: &Api, tokens: NodeTokens) {
    if api.access.set_node_tokens(tokens).await {
        tracing::info!(tokens = ?api.access.node_tokens(), "Updated the node tokens");
        // Trigger a sync, because registrations that were denied by ACLs may succeed with the new tokens. Sending fails
        // only while the agent shuts down.
        let _ = api.local.send(Input::ServersChanged).await;
    }
}

/// Checks whether this client agent must wait before it requests node tokens. If so, returns the current version of the
/// gossip member list, so that the caller can wait for that list to change.
///
/// The agent must wait while no server is alive.
fn check_server_readiness(api: &Api) -> Option<u64> {
    let roster = api.gossip.roster();
    let is_live_server =
        |member: &Member| member.status == Status::Alive && member.profile.tags.get("role") == Some("consul");
    (!api.identity.server && !roster.members.iter().any(is_live_server)).then_some(roster.version)
}

async fn send(api: &Api, query: NodeTokensQuery) -> Result<NodeTokens, String> {
    match api {
        Api::Server(server) => {
            let has_mutual_tls = api.agent_tls.settings().verify_incoming;
            issue::wait_for_changed_tokens(server, query, has_mutual_tls).await.map_err(|error| error.to_string())
        }
        Api::Client(client) => send_to_server(client, &query).await,
    }
}

async fn send_to_server(ClientApi { servers, .. }: &ClientApi, query: &NodeTokensQuery) -> Result<NodeTokens, String> {
    let payload = Bytes::from(serde_json::to_vec(query).map_err(|error| error.to_string())?);
    let head = RequestHead::NodeTokens;
    let policy = Policy::ONE_ROUND;
    let call = |to| servers.pool.call_unary(to, TrafficLane::Requests, &head, payload.clone());
    let response = servers.call_with_retries(policy, call).await.map_err(|error| error.to_string())?;
    // Discard the decoder's error message, because it could quote a secret.
    serde_json::from_slice(&response).map_err(|_| "the server's response is malformed".to_owned())?
}
