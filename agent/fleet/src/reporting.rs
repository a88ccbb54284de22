//! The site's side of reports: its leader collects the statuses of the nodes, and sends a report to each hub.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::gossip::{GossipHandle, Roster};
use agent_cluster::wan::exchange::{read_message_up_to, split_message, write_message};
use agent_core::acl::enforcement::bootstrap_disabled_at_index;
use agent_core::acl::{DefaultPolicy, Permissions};
use agent_core::state::State;
use agent_core::state::catalog::SERF_HEALTH;
use agent_core::state::tables::{Check, Collection, Status as CheckStatus, fold_case};
use agent_core::watch::Topic;
use agent_fleet_records::applied::AppliedRecords;
use agent_fleet_records::applied::confirmation::ConfirmationRecord;
use agent_fleet_records::report::{Report, SiteFacts, build};
use agent_fleet_records::wire::SiteRequest;
use agent_fleet_rules::report::{PacingDecision, ReportPacer, ReportUpdate};
use agent_gossip::{Member, Status};
use agent_monitor_rules::node_status::{NodeState, NodeStatusMessage, NodeStatuses, SharedFinding};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until, timeout};

use crate::Fleet;
use crate::context::Context;
use crate::hub_link::HubLink;

/// How long the leader delays its response to a node's status request (a long poll). The node sends its status again
/// when it receives the response.
const NODE_STATUS_LONG_POLL_TIME: Duration = Duration::from_secs(600);

/// The time during which changes are collected into one report. The delay also bounds the CPU time spent on reports
/// when the catalog changes often.
const BATCH_DELAY: Duration = Duration::from_millis(200);

/// How often the report is rebuilt while the status of a node is overdue.
const OVERDUE_STATUS_POLL_INTERVAL: Duration = Duration::from_secs(1);

const REPORT_STREAM_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The node statuses that this server has received as the site's leader.
pub struct ReceivedNodeStatuses {
    context: Arc<Context>,
    /// The Raft term, and the node statuses that were received during that term.
    table: Mutex<(u64, NodeStatuses)>,
    pub(crate) changed: watch::Sender<()>,
}

/// A guard that marks a node's status request as ended in the leader's table of node statuses. It does so on drop, so
/// that a node's disconnection is recorded too.
struct StatusRequestGuard<'a> {
    statuses: &'a ReceivedNodeStatuses,
    node: &'a str,
    term: u64,
}

impl Drop for StatusRequestGuard<'_> {
    fn drop(&mut self) {
        let statuses = self.statuses;
        statuses.with_statuses_of_term(self.term, |table| {
            table.record_status_request_end(self.node, statuses.context.env.now())
        });
        statuses.changed.send_replace(());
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

/// A site's report as built at one moment. `is_incomplete` tells the sender whether to hold the report back for now.
/// `has_timers` tells the sender whether to build the report again shortly.
struct ReportSnapshot {
    report: Report,
    /// Whether the report is incomplete, because a node's status has not arrived yet.
    is_incomplete: bool,
    /// Whether the report depends on a timer, and so may change without any new event.
    has_timers: bool,
}

impl ReceivedNodeStatuses {
    pub(crate) fn new(context: &Arc<Context>) -> Arc<Self> {
        Arc::new(ReceivedNodeStatuses {
            context: Arc::clone(context),
            table: Mutex::default(),
            changed: watch::Sender::default(),
        })
    }

    /// Runs `work` on the node statuses of the Raft term `term`. Returns `None` if a later term has begun.
    fn with_statuses_of_term<T>(&self, term: u64, work: impl FnOnce(&mut NodeStatuses) -> T) -> Option<T> {
        let mut table = self.table.lock();
        if table.0 < term {
            *table = (term, NodeStatuses::default());
        }
        (table.0 == term).then(|| work(&mut table.1))
    }

    /// Stores a node's status, and waits until the node should send its status again. Returns false at once unless this
    /// server is the leader.
    pub async fn handle_node_status(&self, node: &str, message: NodeStatusMessage) -> bool {
        let leadership = self.context.consensus.leadership();
        if !leadership.is_self {
            return false;
        }
        self.with_statuses_of_term(leadership.term, |table| {
            table.record_status_request_start(node, message, self.context.env.now())
        });
        let _request = StatusRequestGuard { statuses: self, node, term: leadership.term };
        self.changed.send_replace(());
        // Ignore the result, because this long poll normally ends with a timeout.
        let _ =
            timeout(NODE_STATUS_LONG_POLL_TIME, self.context.consensus.wait_for_leadership_change(&leadership)).await;
        true
    }

    /// See [`NodeStatuses::withdrawn_checks`].
    pub(crate) fn withdrawn_checks(&self) -> Vec<Check> {
        self.with_statuses_of_term(self.context.consensus.leadership().term, |table| table.withdrawn_checks())
            .unwrap_or_default()
    }

    /// See [`NodeStatuses::findings`].
    pub(crate) fn findings(&self) -> Vec<SharedFinding> {
        let term = self.context.consensus.leadership().term;
        let now = self.context.env.now();
        self.with_statuses_of_term(term, |table| table.findings(now)).unwrap_or_default()
    }

    /// Returns the state of each of the site's nodes, except those that have left the gossip pool. The `bool` is true
    /// if a node's status may still time out, so that its state would change without any new event.
    ///
    /// Node statuses are stored for one Raft term at a time. Returns `None` if a new term has begun during this call,
    /// and its statuses have replaced the old ones.
    pub(super) fn node_states(&self, roster: &Roster) -> Option<(BTreeMap<String, NodeState>, bool)> {
        let now = self.context.env.now();
        let unheard = self.context.store.read(|state| agents_unknown_to_gossip(state, roster));
        self.with_statuses_of_term(self.context.consensus.leadership().term, |table| {
            let state = |member: &Member| {
                let state = match member.status {
                    Status::Leaving | Status::Left => return None,
                    Status::Failed => NodeState::Failed,
                    Status::Alive => table.node_state(&member.profile.name, now),
                };
                Some((member.profile.name.to_string(), state))
            };
            let mut nodes: BTreeMap<String, NodeState> = roster.members.iter().filter_map(state).collect();
            nodes.extend(unheard.into_iter().map(|node| (node.clone(), table.node_state(&node, now))));
            table.retain(|node| matches!(nodes.get(node), Some(NodeState::Silent(_) | NodeState::Reported(_))));
            (nodes, table.has_pending_status_timeouts(now, SiteFacts::MISSING_NODE_STATUS_TIMEOUT))
        })
    }
}

impl Fleet {
    fn build_report(&self, hub: &str, roster: &Roster) -> Option<ReportSnapshot> {
        let (nodes, has_timers) = self.statuses.node_states(roster)?;
        let state = self.context.store.snapshot();
        let policy = self.context.settings.hub_policy.clone().map(|rules| Permissions::new(rules, DefaultPolicy::Deny));
        // Check whether this hub provides the desired state, because one hub's revision numbers are meaningless to
        // another hub.
        let is_provider = self.receiver.managing_hub().as_deref() == Some(hub);
        let acl = &self.context.access.settings;
        let is_open = acl.enabled
            && acl.first_secret.0.is_empty()
            && acl.primary.is_empty()
            && bootstrap_disabled_at_index(&state).is_none();
        let facts = SiteFacts {
            open_to_bootstrap: is_open.then(|| self.context.access.node()),
            applied: state
                .applied_bundle_record()
                .filter(|applied| applied.hub == hub)
                .map_or(0, |applied| applied.revision),
            rejected: self.receiver.final_rejection(&state).filter(|_| is_provider),
            nodes: &nodes,
            hub_policy: policy.as_ref(),
        };
        let mut report = build(&state, &facts);
        report.details.bundle = state
            .applied_bundle_record()
            .filter(|applied| applied.hub == hub)
            .map(|applied| applied.short_items_digest())
            .unwrap_or_default();
        report.details.limits =
            self.receiver.site_limits().borrow().as_ref().filter(|_| is_provider).map(|limits| limits.summary.clone());
        report.details.keep_alive_s =
            self.dialer.keep_alive_intervals.borrow().get(hub).and_then(|interval| interval.as_secs().try_into().ok());
        if is_provider && *self.outbox.is_over_budget.borrow() {
            report.add_budget_warning(&self.context.identity.node);
        }
        let revert = state.bundle_confirmation().revert.filter(|revert| revert.hub == hub);
        let blocked_leader = (is_provider && *self.receiver.watch_new_connections_blocked().borrow())
            .then_some(&*self.context.identity.node);
        let report = report.with_revert_status(revert.as_ref(), blocked_leader);
        Some(ReportSnapshot { report, is_incomplete: facts.is_awaiting_node_statuses(), has_timers })
    }
}

/// Sends reports to a hub for as long as the connection lasts.
pub(super) async fn run(fleet: &Fleet, gossip: &GossipHandle, hub: &str, link: &HubLink) -> Infallible {
    loop {
        let Err(error) = Box::pin(stream_reports(fleet, gossip, hub, link)).await;
        tracing::debug!(hub, %error, "could not send this site's report to the hub; retrying");
        sleep(REPORT_STREAM_RETRY_DELAY).await;
    }
}

async fn stream_reports(fleet: &Fleet, gossip: &GossipHandle, hub: &str, link: &HubLink) -> io::Result<Infallible> {
    // Wait for a read barrier, because a new leader may not have applied all earlier writes yet.
    fleet.context.server().barrier().await.map_err(io::Error::other)?;
    let (mut from_hub, mut to_hub) = tokio::io::split(link.open_stream().await?);
    write_message(&mut to_hub, &SiteRequest::Reports, &[]).await?;
    let (requests_tx, requests_rx) = watch::channel(0);
    tokio::select! {
        biased;
        error = receive_requests(&mut from_hub, requests_tx) => error,
        error = send_reports(fleet, gossip, hub, &mut to_hub, requests_rx) => error,
    }
}

async fn receive_requests(from_hub: &mut (impl AsyncRead + Unpin), tx: watch::Sender<u64>) -> io::Result<Infallible> {
    loop {
        tx.send_replace(split_message(&read_message_up_to(from_hub, 16).await?).map_err(io::Error::other)?.0);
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
    let mut changed = fleet.context.store.watch(&topics);
    let mut statuses = fleet.statuses.changed.subscribe();
    let mut limits = fleet.receiver.site_limits();
    let mut intervals = fleet.dialer.keep_alive_intervals.subscribe();
    let mut rejected = fleet.receiver.watch_rejected_revision();
    let mut blocked = fleet.receiver.watch_new_connections_blocked();
    let mut budget = fleet.outbox.is_over_budget.subscribe();
    let mut pacer = ReportPacer::default();
    let mut answered = 0;
    let complete_by = fleet.context.env.now() + SiteFacts::FIRST_NODE_STATUS_TIMEOUT;
    loop {
        statuses.mark_unchanged();
        let request = *requests.borrow_and_update();
        let roster = gossip.roster();
        let now = fleet.context.env.now();
        let snapshot = fleet.build_report(hub, &roster).ok_or_else(|| io::Error::other("the leader has changed"))?;
        let step = if request != std::mem::replace(&mut answered, request) {
            PacingDecision::Send(pacer.record_sent(now, snapshot.report))
        } else if pacer.has_sent_no_report() && snapshot.is_incomplete && now < complete_by {
            // Wait for the missing node statuses. A report sent now would lack the problems of some nodes, and the hub
            // would treat those nodes as recovered.
            PacingDecision::Idle
        } else {
            pacer.decide(now, snapshot.report)
        };
        let due = match step {
            PacingDecision::Send(delta) => {
                let update = ReportUpdate { request, delta };
                write_message(to_hub, &update, &update.json_trailer()).await.map(|()| Some(now))?
            }
            PacingDecision::Wait(due) => Some(due),
            PacingDecision::Idle => None,
        };
        let due = due.into_iter().chain(snapshot.has_timers.then(|| now + OVERDUE_STATUS_POLL_INTERVAL)).min();
        tokio::select! {
            biased;
            _ = requests.changed() => {}
            () = &mut changed => {}
            _ = statuses.changed() => {}
            _ = rejected.changed() => {}
            _ = limits.changed() => {}
            _ = intervals.changed() => {}
            _ = blocked.changed() => {}
            _ = budget.changed() => {}
            _ = gossip.wait_for_roster_change(roster.version) => {}
            () = sleep_until(fleet.context.env.to_tokio_instant(due.unwrap_or(now))), if due.is_some() => {}
        }
        sleep(BATCH_DELAY).await;
    }
}
