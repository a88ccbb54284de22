//! The plugin status of each node: the leader receives reports from agents and lists them for `plugin show`.
//!
//! [`agent_node_rules::plugin::report`] has the rules, and [`super::reporter`] is the agent's side.

use std::collections::BTreeMap;

use agent_compat::sort::CompactSort;
use agent_gossip::{Member, Status};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::decode::decode_typed_body;
use agent_http::message::response::names;
use agent_http::message::{ApiError, Request, Response};
use agent_node_rules::plugin::report::{GossipMember, NodePluginState, PluginStatus, Report, Reports};
use hyper::StatusCode;
use parking_lot::{Mutex, MutexGuard};

use super::view::{NodeView, PluginStatusByNode};
use crate::ServerApi;
use crate::read::{Consistency, ReadOptions, barrier};

/// The maximum number of nodes in a response.
const NODES_PER_RESPONSE_MAX: usize = 1000;

/// The plugin status reports that this server received from agents while it was the leader.
#[derive(Debug, Default)]
pub struct PluginReports(Mutex<Reports>);

impl PluginReports {
    fn lock(&self) -> MutexGuard<'_, Reports> {
        self.0.lock()
    }
}

/// Lists a plugin's status on the nodes that the token can read. Nodes with problems come first.
pub(super) async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let (name, key) = super::plugin_name_and_key(request)?;
    request.require(Access::Read, Resource::Key(&key))?;
    if !api.consensus.leadership().is_self {
        // This server is not the leader, so the request arrived during an election. Wait for a leader and forward the
        // request.
        barrier(api, Consistency::Default).await?;
        if let Some(response) = api.forward_to_leader(request).await {
            return response;
        }
    }
    let roster = api.gossip.roster();
    let now_ms = api.env.monotonic_unix_ms();
    let is_readable = |node: &GossipMember<'_>| request.authorizer.allows(Access::Read, Resource::Node(node.name));
    let reports = api.plugin_reports.lock();
    let nodes = roster.members.iter().filter_map(to_gossip_member).filter(is_readable);
    let mut nodes: Vec<_> = nodes.map(|node| (reports.plugin_status(node, name, now_ms), node.name)).collect();
    nodes.compact_sort_by_key(|((state, _), name)| (*state, *name));
    let mut counts = BTreeMap::new();
    nodes.iter().for_each(|((state, _), _)| *counts.entry(*state).or_default() += 1);
    nodes.retain(|((state, _), _)| *state != NodePluginState::NotReported);
    let view = |((state, status), node): ((NodePluginState, Option<&PluginStatus>), &str)| {
        let status = status.cloned().unwrap_or_default();
        let may_read_agent = request.authorizer.allows(Access::Read, Resource::Agent(node));
        NodeView { node: node.to_owned(), state, status: if may_read_agent { status } else { redact_status(status) } }
    };
    let nodes = nodes.into_iter().take(NODES_PER_RESPONSE_MAX).map(view).collect();
    drop(reports);
    Ok(Response::json(request, api.limits.pretty, &PluginStatusByNode { nodes, counts }))
}

/// Hides the explanations in a status, because they may name checks and files. `/v1/agent/plugins`
/// likewise shows these fields only to a token with `agent:read`.
fn redact_status(mut status: PluginStatus) -> PluginStatus {
    for text in [&mut status.reason, &mut status.error, &mut status.warning].into_iter().filter(|text| !text.is_empty())
    {
        "the reason is hidden because the token lacks agent:read on this node".clone_into(text);
    }
    status
}

/// Converts a gossip member to a node. Returns `None` for a member that has left.
fn to_gossip_member(member: &Member) -> Option<GossipMember<'_>> {
    (member.status != Status::Left)
        .then(|| GossipMember { name: &member.profile.name, is_alive: member.status != Status::Failed })
}

/// Stores an agent's plugin status report. The response's index is a hash of the report's content.
pub(super) async fn receive_plugin_report(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let node = request.path_after_route();
    request.require(Access::Write, Resource::Node(node))?;
    let report: Report = decode_typed_body(&request.body)?;
    let roster = api.gossip.roster();
    let members = roster.members.iter().map(|member| &*member.profile.name);
    if !members.clone().any(|name| name == node) {
        return Err(ApiError::bad_request(format!("node {node:?} is not a member of this datacenter")));
    }
    if !api.consensus.leadership().is_self {
        return Err(ApiError::internal("No cluster leader"));
    }
    let mut reports = api.plugin_reports.lock();
    let index = reports.store(node, report, api.env.monotonic_unix_ms()).map_err(ApiError::bad_request)?;
    reports.evict_former_members(members);
    Ok(response_with_index(index))
}

/// Lets an agent detect that the leader no longer has its report, so that it can send the report again.
///
/// The response's index is a hash of the stored report. It is zero if this server has no report or is not the leader.
/// If `?index` matches the hash, the request blocks until the leader changes or the wait time is over.
pub(super) async fn poll_stored_report(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let node = request.path_after_route();
    request.require(Access::Write, Resource::Node(node))?;
    let options = ReadOptions::parse(api, request)?;
    let leadership = api.consensus.leadership();
    let index =
        || if api.consensus.leadership().is_self { api.plugin_reports.lock().report_query_index(node) } else { 0 };
    if options.index != 0 && options.index == index() {
        api.plugin_reports.lock().suspend_expiry(node);
        let _query = BlockingQueryGuard { api, node };
        // Ignore the result, because a timeout is the normal outcome.
        let _ = tokio::time::timeout(options.wait, api.consensus.wait_for_leadership_change(&leadership)).await;
    }
    Ok(response_with_index(index()))
}

/// When dropped, records in `PluginReports` that a node's blocking query has ended. This also happens if the node
/// disconnects.
struct BlockingQueryGuard<'a> {
    api: &'a ServerApi,
    node: &'a str,
}

impl Drop for BlockingQueryGuard<'_> {
    fn drop(&mut self) {
        self.api.plugin_reports.lock().resume_expiry(self.node, self.api.env.monotonic_unix_ms());
    }
}

fn response_with_index(index: u64) -> Response {
    let mut response = Response::empty(StatusCode::OK);
    response.set_static_header(&names::INDEX, index.into());
    response
}
