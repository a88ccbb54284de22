//! The site's side of reports: its leader collects the statuses of the nodes, and sends a report to each hub.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::time::Duration;

use agent_core::acl::enforcement::index_when_bootstrap_was_disabled;
use agent_core::acl::{Default as DefaultPolicy, Permissions};
use agent_core::fleet::release::{AssignedReleases, PROBLEM_PREFIX};
use agent_core::fleet::report::{
    NodeMessage, NodeState, NodeStatuses, Pacer, Problem, ProblemKind, Report, ReportUpdate, SiteFacts, Step, build,
};
use agent_core::fleet::wire::SiteRequest;
use agent_core::level::{LEVEL_TAG, Level, ROLLOUTS, SAFE_ROLLOUTS};
use agent_core::state::State;
use agent_core::state::catalog::SERF_HEALTH;
use agent_core::state::tables::{Collection, Status as CheckStatus, fold_case};
use agent_core::watch::Topic;
use agent_gossip::{Member, Status};
use agent_uplink::Uplink;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until, timeout};

use super::Fleet;
use crate::gossip::GossipHandle;
use crate::gossip::Roster;
use crate::wan::exchange::{read_up_to, split_message, write};

/// How long the leader keeps a node's status request open. The node then sends its status again.
const NODE_STATUS_LONG_POLL_TIME: Duration = Duration::from_secs(600);

/// The time during which changes are collected into one report. The delay also bounds the CPU time spent on reports
/// when the catalog changes often.
const BATCH_DELAY: Duration = Duration::from_millis(200);

/// How often the report is rebuilt while the status of a node is overdue.
const REBUILD_INTERVAL_WHILE_STATUS_OVERDUE: Duration = Duration::from_secs(1);

const REPORT_STREAM_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The statuses that this server has received as the leader.
#[derive(Default)]
pub(super) struct ReceivedStatuses {
    /// The Raft term, and the statuses of that term.
    table: Mutex<(u64, NodeStatuses)>,
    changed: watch::Sender<()>,
}

impl ReceivedStatuses {
    /// Runs `work` on the node statuses of the Raft term `term`. Returns `None` if a later term has begun.
    fn with_statuses_of_term<T>(&self, term: u64, work: impl FnOnce(&mut NodeStatuses) -> T) -> Option<T> {
        let mut table = self.table.lock();
        if table.0 < term {
            *table = (term, NodeStatuses::default());
        }
        (table.0 == term).then(|| work(&mut table.1))
    }
}

/// A guard that records the end of a node's status request when the guard is dropped. The end is therefore recorded
/// even if the node disconnects.
struct NodeStatusRequestGuard<'a> {
    fleet: &'a Fleet,
    node: &'a str,
    term: u64,
}

impl Drop for NodeStatusRequestGuard<'_> {
    fn drop(&mut self) {
        let statuses = &self.fleet.statuses;
        statuses.with_statuses_of_term(self.term, |table| table.request_ended(self.node, self.fleet.env.now()));
        statuses.changed.send_replace(());
    }
}

/// Whether an agent's version sends and receives node statuses.
pub fn supports_node_statuses(member: &Member) -> bool {
    member_feature_level(member) >= Some(ROLLOUTS)
}

fn member_feature_level(member: &Member) -> Option<Level> {
    member.profile.tags.get(LEVEL_TAG).and_then(|text| text.parse().ok())
}

/// If any release is assigned, adds a problem to the status of each node that runs version 0.7. That version ignores
/// assigned releases, so such a node would otherwise report success.
fn add_problems_of_nodes_without_updater(nodes: &mut BTreeMap<String, NodeState>, state: &State, roster: &Roster) {
    let has_releases = LazyCell::new(|| state.assigned_releases() != AssignedReleases::default());
    for member in
        roster.members.iter().filter(|member| member_feature_level(member) < Some(SAFE_ROLLOUTS) && *has_releases)
    {
        if let Some(NodeState::Reported(status)) = nodes.get_mut(&*member.profile.name) {
            status.problems.push(Problem {
                kind: ProblemKind::Definition,
                node: member.profile.name.to_string(),
                service: String::new(),
                name: format!("{PROBLEM_PREFIX}unsupported"),
                detail: "lictor 0.7 cannot install releases: upgrade this node's package".to_owned(),
            });
        }
    }
}

/// Returns the agents that the catalog lists as alive but that are missing from gossip. This can happen after this
/// server restarts.
fn agents_unknown_to_gossip(state: &State, roster: &Roster) -> Vec<String> {
    let members: BTreeSet<String> = roster.members.iter().map(|member| fold_case(&member.profile.name)).collect();
    let is_alive =
        |node: &str| state.checks.find(node, SERF_HEALTH).is_some_and(|check| check.status == CheckStatus::Passing);
    let unheard = state.nodes.iter().filter(|(folded, _)| !members.contains(*folded) && is_alive(folded));
    unheard.map(|(_, node)| node.name.clone()).collect()
}

/// A report, with the flags that determine when the report is sent and rebuilt.
struct ReportSnapshot {
    report: Report,
    /// Whether a node's status may still be in flight.
    is_incomplete: bool,
    /// Whether the report depends on a timer, and so may change without any new event.
    has_timers: bool,
}

impl Fleet {
    /// Stores a node's status, and waits until the node should send its status again. Returns false at once unless this
    /// server is the leader.
    pub async fn store_node_status_and_wait(&self, node: &str, message: NodeMessage) -> bool {
        let leadership = self.deps.consensus.leadership();
        if !leadership.is_self {
            return false;
        }
        self.statuses
            .with_statuses_of_term(leadership.term, |table| table.request_started(node, message, self.env.now()));
        let _request = NodeStatusRequestGuard { fleet: self, node, term: leadership.term };
        self.statuses.changed.send_replace(());
        // Ignore the result, because this long poll normally ends with a timeout.
        let _ = timeout(NODE_STATUS_LONG_POLL_TIME, self.deps.consensus.wait_for_leadership_change(&leadership)).await;
        true
    }

    /// Returns the state of each member that has not left. Also returns whether any of those states depends on a timer.
    pub(super) fn node_states(&self, roster: &Roster) -> Option<(BTreeMap<String, NodeState>, bool)> {
        let (now, unheard) = (self.env.now(), self.deps.store.read(|state| agents_unknown_to_gossip(state, roster)));
        self.statuses.with_statuses_of_term(self.deps.consensus.leadership().term, |table| {
            let state = |member: &Member| {
                let state = match member.status {
                    Status::Leaving | Status::Left => return None,
                    Status::Failed => NodeState::Failed,
                    Status::Alive if supports_node_statuses(member) => table.state(&member.profile.name, now),
                    Status::Alive => NodeState::TooOld,
                };
                Some((member.profile.name.to_string(), state))
            };
            let mut nodes: BTreeMap<String, NodeState> = roster.members.iter().filter_map(state).collect();
            nodes.extend(unheard.into_iter().map(|node| (node.clone(), table.state(&node, now))));
            table.retain(|node| matches!(nodes.get(node), Some(NodeState::Silent(_) | NodeState::Reported(_))));
            (nodes, table.has_timers(now, SiteFacts::MISSING_STATUS_TIMEOUT))
        })
    }

    fn build_report(&self, hub: &str, roster: &Roster) -> Option<ReportSnapshot> {
        let (mut nodes, has_timers) = self.node_states(roster)?;
        let state = self.deps.store.snapshot();
        add_problems_of_nodes_without_updater(&mut nodes, &state, roster);
        let policy = self.settings.hub_policy.clone().map(|rules| Permissions::new(rules, DefaultPolicy::Deny));
        // Check whether this hub provides the desired state, because one hub's revision numbers are meaningless to
        // another hub.
        let is_provider = self.desired_state_hub().as_deref() == Some(hub);
        let definitions = LazyCell::new(|| state.node_definitions().definitions);
        let acl = &self.deps.access.settings;
        let is_open = acl.enabled
            && acl.first_secret.0.is_empty()
            && acl.primary.is_empty()
            && index_when_bootstrap_was_disabled(&state).is_none();
        let facts = SiteFacts {
            open_to_bootstrap: is_open.then(|| self.deps.access.node()),
            applied: state
                .applied_bundle_record()
                .filter(|applied| applied.hub == hub)
                .map_or(0, |applied| applied.revision),
            rejected: self.rejected_revision().borrow().clone().filter(|_| is_provider),
            nodes: &nodes,
            has_definitions: &|node| definitions.iter().any(|named| named.may_select(node)),
            hub_policy: policy.as_ref(),
        };
        let mut report = build(&state, &facts);
        report.details.bundle = state
            .applied_bundle_record()
            .filter(|applied| applied.hub == hub)
            .map(|applied| applied.short_items_digest())
            .unwrap_or_default();
        report.details.limits =
            self.site_limits().borrow().as_ref().filter(|_| is_provider).map(|limits| limits.summary.clone());
        report.details.keep_alive_s =
            self.keep_alive_intervals.borrow().get(hub).and_then(|interval| interval.as_secs().try_into().ok());
        let revert = state.bundle_confirmation().revert.filter(|revert| revert.hub == hub);
        let blocked_leader = (is_provider && *self.new_connections_blocked().borrow()).then_some(&*self.identity.node);
        let report = report.with_revert_status(revert.as_ref(), blocked_leader);
        Some(ReportSnapshot { report, is_incomplete: facts.awaits_statuses(), has_timers })
    }
}

/// Sends reports to a hub for as long as the connection lasts.
pub(super) async fn run(fleet: &Fleet, gossip: &GossipHandle, hub: &str, uplink: &Uplink) -> Infallible {
    loop {
        let Err(error) = Box::pin(stream_reports(fleet, gossip, hub, uplink)).await;
        tracing::debug!(hub, %error, "could not send this site's report to the hub; retrying");
        sleep(REPORT_STREAM_RETRY_DELAY).await;
    }
}

async fn stream_reports(fleet: &Fleet, gossip: &GossipHandle, hub: &str, uplink: &Uplink) -> io::Result<Infallible> {
    // Wait for a read barrier, because a new leader may not have applied all earlier writes yet.
    fleet.server().barrier().await.map_err(io::Error::other)?;
    let (mut from_hub, mut to_hub) = tokio::io::split(uplink.open().await.map_err(io::Error::other)?);
    write(&mut to_hub, &SiteRequest::Reports, &[]).await?;
    let (requests_tx, requests_rx) = watch::channel(0);
    tokio::select! {
        biased;
        error = receive_requests(&mut from_hub, requests_tx) => error,
        error = send_reports(fleet, gossip, hub, &mut to_hub, requests_rx) => error,
    }
}

async fn receive_requests(from_hub: &mut (impl AsyncRead + Unpin), tx: watch::Sender<u64>) -> io::Result<Infallible> {
    loop {
        tx.send_replace(split_message(&read_up_to(from_hub, 16).await?).map_err(io::Error::other)?.0);
    }
}

async fn send_reports(
    fleet: &Fleet,
    gossip: &GossipHandle,
    hub: &str,
    to_hub: &mut (impl AsyncWrite + Unpin),
    mut requests: watch::Receiver<u64>,
) -> io::Result<Infallible> {
    let topics = [
        Topic::Checks,
        Topic::Services,
        Topic::Nodes,
        Topic::documents(Collection::Applied),
        Topic::documents(Collection::AclToken),
    ];
    let (mut changed, mut statuses) = (fleet.deps.store.watch(&topics), fleet.statuses.changed.subscribe());
    let (mut limits, mut intervals) = (fleet.site_limits(), fleet.keep_alive_intervals.subscribe());
    let (mut rejected, mut blocked) = (fleet.rejected_revision(), fleet.new_connections_blocked());
    let (mut pacer, mut answered, complete_by) =
        (Pacer::default(), 0, fleet.env.now() + SiteFacts::ASSUME_DEFAULT_STATUS_AFTER);
    loop {
        statuses.mark_unchanged();
        let (request, roster, now) = (*requests.borrow_and_update(), gossip.roster(), fleet.env.now());
        let snapshot = fleet.build_report(hub, &roster).ok_or_else(|| io::Error::other("the leader has changed"))?;
        let step = if request != std::mem::replace(&mut answered, request) {
            Step::Send(pacer.send(now, snapshot.report))
        } else if pacer.has_sent_no_report() && snapshot.is_incomplete && now < complete_by {
            // Wait for the missing node statuses. A report sent now would lack the problems of some nodes, and the hub
            // would treat those nodes as recovered.
            Step::Idle
        } else {
            pacer.plan(now, snapshot.report)
        };
        let due = match step {
            Step::Send(delta) => {
                let update = ReportUpdate { request, delta };
                write(to_hub, &update, &update.trailer()).await.map(|()| None)?
            }
            Step::Wait(due) => Some(due),
            Step::Idle => None,
        };
        let due = due.into_iter().chain(snapshot.has_timers.then(|| now + REBUILD_INTERVAL_WHILE_STATUS_OVERDUE)).min();
        tokio::select! {
            biased;
            _ = requests.changed() => {}
            () = &mut changed => {}
            _ = statuses.changed() => {}
            _ = rejected.changed() => {}
            _ = limits.changed() => {}
            _ = intervals.changed() => {}
            _ = blocked.changed() => {}
            _ = gossip.roster_changed(roster.version) => {}
            () = sleep_until(fleet.env.deadline(due.unwrap_or(now))), if due.is_some() => {}
        }
        sleep(BATCH_DELAY).await;
    }
}
