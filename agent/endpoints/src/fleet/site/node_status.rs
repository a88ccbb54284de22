//! Sends each node's status to the leader, which builds the site's report from the statuses.
//!
//! A node authenticates as it does for its catalog records: with its certificate, or with its agent token.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_api::template_state::TemplateStates;
use agent_cluster::acl::TokenPurpose;
use agent_cluster::rpc::{CatalogRequestHead, RequestHead, TrafficLane};
use agent_core::backoff::{Backoff, with_jitter};
use agent_core::ca::identity::{Principal, RpcOperation, is_rpc_authorized};
use agent_core::forwarding::Policy;
use agent_core::state::catalog::SERVICE_MAINTENANCE_PREFIX;
use agent_core::state::tables::{Check, Status as CheckStatus};
use agent_http::message::authorize::{Access, Resource};
use agent_local::plugin::PluginSlot;
use agent_monitor_rules::node_status::problem::{Problem, ProblemKind};
use agent_monitor_rules::node_status::{NodeStatus, NodeStatusMessage};
use agent_node_rules::local::{DefinitionSource, LocalView};
use agent_node_rules::shortage::{CHECK_PREFIX, ResourceShortage};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::{Api, ServerApi};

/// The size limit for an encoded [`NodeStatusMessage`], in bytes.
const MESSAGE_BYTES_MAX: usize = 32 << 10;

/// The delay during which status changes are combined into one message.
const BATCH_DELAY: Duration = Duration::from_millis(50);

/// The delay between the end of one status request and the start of the next. It grows after consecutive failures.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));

/// Why the leader did not receive a node's status or the metric values of its checks. Add new variants only at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum StatusError {
    #[error("the agent token needs node:write on this node")]
    Denied,
    #[error("the leader does not know this node yet")]
    UnknownNode,
    #[error("no leader is reachable")]
    NoLeader,
    #[error("the message is malformed")]
    Malformed,
}

/// Sends this node's status after each change, and to each new leader. Runs until the future is dropped.
pub async fn run(api: Arc<Api>) {
    let mut templates = api.templates.changes();
    let mut progress = api.site_node.progress.subscribe();
    let mut plugins = api.plugins.as_ref().map(|plugins| plugins.subscribe_to_changes());
    let mut shortages = api.shortages.subscribe_to_changes();
    let mut update = api.site_node.update_status.subscribe();
    let mut crashes = api.site_node.crashes.subscribe();
    let mut findings = api.findings.reported.subscribe();
    let mut message = NodeStatusMessage { instance: api.env.random.u64(), ..NodeStatusMessage::default() };
    // A server always sends its status, even an empty one. The site's report waits for a status, and at most sites the
    // server is the only node. A client agent starts sending only when it has something to report. It stops after its
    // last finding, and the leader then lets that status expire.
    let mut is_needed = api.identity.server;
    loop {
        (message.sequence, message.status) = (message.sequence + 1, build_node_status(&api));
        message.service_tags = service_tags_of_problems(&api.local.view(), &message.status);
        is_needed |= !message.status.has_nothing_to_report();
        let outdated = async {
            let mut local = api.local.view();
            while build_node_status(&api) == message.status {
                tokio::select! {
                    biased;
                    _ = progress.changed() => {}
                    _ = update.changed() => {}
                    _ = crashes.changed() => {}
                    _ = findings.changed() => {}
                    _ = templates.changed() => {}
                    _ = shortages.changed() => {}
                    view = wait_for_withdrawal(&api, &local) => local = view,
                    Some(_) = async { Some(plugins.as_mut()?.changed().await) } => {}
                }
                sleep(BATCH_DELAY).await;
            }
        };
        tokio::select! {
            biased;
            () = outdated => {}
            () = keep_status_request_open(&api, &message), if is_needed || !message.status.findings.is_empty() => {}
        }
    }
}

fn new_problem(kind: ProblemKind, name: &str, detail: String) -> Problem {
    Problem { kind, node: String::new(), service: String::new(), name: name.to_owned(), detail }
}

fn shortage_problem(ResourceShortage { resource, detail }: ResourceShortage) -> Problem {
    new_problem(ProblemKind::Check, &format!("{CHECK_PREFIX}{}", resource.name()), detail)
}

fn crash_problem(count: u32) -> Problem {
    let when = if count == 1 { "while it ran a new revision".to_owned() } else { format!("{count} times in a row") };
    let detail = format!("the agent has crashed or was killed {when}: see its log");
    new_problem(ProblemKind::Check, "lictor:crashes", detail)
}

/// The checks of the services that the agent keeps out of the catalog, where nobody would notice their failure.
fn withdrawn_checks(view: &LocalView) -> Vec<Problem> {
    // After a restart, the agent knows only that ACLs deny the service's token.
    let denied = view.blocked.iter().filter(|id| !view.withdrawn.contains(*id)).filter(|id| {
        view.services.get(*id).is_some_and(|local| !local.token.is_empty() && local.source != DefinitionSource::Hub)
    });
    let checks = view.withdrawn.iter().chain(denied).flat_map(|id| {
        let all = || view.checks_of(id).map(|local| &local.check);
        let is_paused = all().any(|check| check.id.starts_with(SERVICE_MAINTENANCE_PREFIX));
        // A service that has recovered is still missing.
        let has_recovered = all().all(|check| check.status != CheckStatus::Critical);
        all().filter(move |check| !is_paused && (has_recovered || check.status == CheckStatus::Critical))
    });
    let problem = |check: &Check| {
        let detail = format!("the service is out of the catalog until ACLs accept its token: {}", check.output);
        Problem { service: check.service_name.clone(), ..new_problem(ProblemKind::Check, &check.id, detail) }
    };
    checks.map(problem).collect()
}

fn service_tags_of_problems(view: &LocalView, status: &NodeStatus) -> BTreeMap<String, Vec<String>> {
    let tags_of = |problem: &Problem| {
        let service = view.services.get(&view.checks.get(&problem.name)?.check.service_id)?;
        Some((problem.name.clone(), service.service.tags.to_vec()))
    };
    status.problems.iter().filter(|problem| !problem.service.is_empty()).filter_map(tags_of).collect()
}

async fn wait_for_withdrawal(api: &Api, seen: &LocalView) -> Arc<LocalView> {
    let mut view = api.local.view();
    while (&view.withdrawn, &view.blocked) == (&seen.withdrawn, &seen.blocked) {
        view = api.local.wait_for_view_change(view.version).await;
    }
    view
}

fn template_problems(states: &TemplateStates) -> Vec<Problem> {
    let states = states.all();
    let failing = states.iter().filter_map(|state| Some((&state.destination, state.site_problem()?)));
    failing.map(|(destination, error)| new_problem(ProblemKind::Template, destination, error.to_owned())).collect()
}

fn plugin_problem(slot: &PluginSlot) -> Option<Problem> {
    let state = slot.rollout_state();
    let rejection = state.refused.map(|(_, reason)| format!("the selected version was rejected: {reason}"));
    Some(new_problem(ProblemKind::Plugin, &slot.name, state.source_error.or(rejection)?))
}

/// Builds this node's status.
///
/// The order of the reads matters: `hub_progress` comes first, and then the template and plugin results. Otherwise the
/// status could say that the hub's definitions are applied, but contain older results.
fn build_node_status(api: &Api) -> NodeStatus {
    let mut progress = api.site_node.progress.borrow().clone();
    if let Some(update) = &*api.site_node.update_status.borrow() {
        update.add_to_progress(&mut progress);
    }
    let mut problems: Vec<Problem> = api.shortages.all().into_iter().map(shortage_problem).collect();
    problems.extend(api.site_node.crashes.borrow().reported_count().map(crash_problem));
    problems.extend(withdrawn_checks(&api.local.view()));
    problems.extend(template_problems(&api.templates));
    let slots = api.plugins.as_ref().map(|plugins| plugins.slots()).unwrap_or_default();
    problems.extend(slots.values().filter_map(|slot| plugin_problem(slot)));
    NodeStatus {
        findings: api.findings.reported.borrow().clone(),
        ..NodeStatus::new(&api.identity.node_name, progress, problems)
    }
}

/// Sends the status to the leader, and sends it again whenever the request ends, so that one request stays open.
async fn keep_status_request_open(api: &Api, message: &NodeStatusMessage) {
    let mut failures = 0;
    loop {
        match send_status_to_leader(api, message).await {
            Ok(()) => failures = 0,
            Err(error) => {
                failures += 1;
                if failures == 3 && error == StatusError::Denied && message.status.revision > 0 {
                    tracing::warn!("could not report this node's status for the hub: {error}");
                } else {
                    tracing::debug!(%error, "could not report this node's status to the leader");
                }
            }
        }
        // The delay spreads the requests of many nodes after an election.
        let delay = sleep(with_jitter(BACKOFF.delay_after_doublings(failures), api.env.random.u64()));
        match api {
            Api::Server(server) => {
                let leadership = server.consensus.leadership();
                tokio::select! {
                    biased;
                    _ = server.consensus.wait_for_leadership_change(&leadership) => {}
                    () = delay => {}
                }
            }
            Api::Client(_) => delay.await,
        }
    }
}

async fn send_status_to_leader(api: &Api, message: &NodeStatusMessage) -> Result<(), StatusError> {
    let node = &api.identity.node_name;
    let token = api.access.token(TokenPurpose::Agent);
    let payload = Bytes::from(message.encode(MESSAGE_BYTES_MAX).map_err(|_| StatusError::Malformed)?);
    match api {
        Api::Server(server) => send_status_as_long_poll(server, node, &token, payload, false).await,
        Api::Client(client) => {
            let head =
                RequestHead::CatalogAs(&token, CatalogRequestHead::Status { node: node.clone(), is_forwarded: false });
            let servers = &client.servers;
            decode_status_response(
                servers
                    .call_with_retries(Policy::ONE_ROUND, |to| {
                        servers.pool.call_unary(to, TrafficLane::Requests, &head, payload.clone())
                    })
                    .await,
            )
        }
    }
}

pub(super) fn decode_status_response<E>(response: Result<Bytes, E>) -> Result<(), StatusError> {
    postcard::from_bytes(&response.map_err(|_| StatusError::NoLeader)?).map_err(|_| StatusError::Malformed)?
}

/// Fails unless `node` is a member of this datacenter and the caller is authorized to act for that node.
pub(super) async fn authorize_node(
    api: &ServerApi,
    (who, token): (Option<&Principal>, &str),
    node: &str,
) -> Result<(), StatusError> {
    let is_verified = match who {
        Some(who) if !is_rpc_authorized(who, RpcOperation::Records { node }, &api.identity.datacenter) => {
            return Err(StatusError::Denied);
        }
        // Skip the token check for a server, which has already authorized any request that it forwards. Also skip it
        // for a client agent whose certificate names its node.
        Some(Principal::Server { .. } | Principal::Client { node: Some(_), .. }) => true,
        Some(Principal::Client { node: None, .. } | Principal::Anonymous) | None => false,
    };
    if !is_verified {
        let authorizer =
            crate::token_resolution::resolve_authorizer(api, token).await.map_err(|_| StatusError::Denied)?;
        if !authorizer.allows(Access::Write, Resource::Node(node)) {
            return Err(StatusError::Denied);
        }
    }
    if !api.gossip.roster().members.iter().any(|member| *member.profile.name == *node) {
        return Err(StatusError::UnknownNode);
    }
    Ok(())
}

/// Serves another agent's status request. `who` is the identity in that agent's certificate, if it has a certificate.
pub(crate) async fn handle_status_request(
    api: &ServerApi,
    (who, token): (Option<&Principal>, &str),
    (node, is_forwarded): (&str, bool),
    payload: Bytes,
) -> Result<(), StatusError> {
    authorize_node(api, (who, token), node).await?;
    if payload.len() > MESSAGE_BYTES_MAX {
        return Err(StatusError::Malformed);
    }
    send_status_as_long_poll(api, node, token, payload, is_forwarded).await
}

/// Passes a node's status to the leader and keeps the request open. Returns when the leader changes, or when the node
/// should send its status again.
async fn send_status_as_long_poll(
    api: &ServerApi,
    node: &str,
    token: &str,
    payload: Bytes,
    is_forwarded: bool,
) -> Result<(), StatusError> {
    let leadership = api.consensus.leadership();
    if leadership.is_self {
        let message = NodeStatusMessage::decode(&payload).ok_or(StatusError::Malformed)?;
        return api.fleet.statuses.handle_node_status(node, message).await.then_some(()).ok_or(StatusError::NoLeader);
    }
    let leader = leadership.leader.as_ref().filter(|_| !is_forwarded).ok_or(StatusError::NoLeader)?;
    let head = RequestHead::CatalogAs(token, CatalogRequestHead::Status { node: node.to_owned(), is_forwarded: true });
    tokio::select! {
        biased;
        _ = api.consensus.wait_for_leadership_change(&leadership) => Ok(()),
        response = api.servers.call_unary(leader.address, TrafficLane::Requests, &head, payload) => decode_status_response(response),
    }
}
