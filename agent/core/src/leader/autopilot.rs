//! Autopilot: the leader's rules for adding, promoting and removing servers.
//!
//! [`Autopilot`] compares the servers in gossip with the Raft membership and returns one change at a time. A new server
//! starts as a non-voter and is promoted after a stabilization period, so a flapping server cannot cause a loss of
//! quorum. A server that has left is removed immediately. A failed server is removed only if a majority remains, or if
//! another server has taken its name. See Consul's "Autopilot" page. [`select_bootstrap_servers`] selects the initial
//! servers of a new cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use crate::Instant;
use crate::leader::reconcile::GossipPresence;
use crate::level::Level;
use crate::state::tables::AutopilotConfig;

mod cause;
mod report;

pub use cause::{LastingFaults, LinkHealth, PendingReplication, UnhealthyCause};
pub use report::{Report, ServerReport, build_health_report};

/// How long a server must be unknown to gossip and silent in Raft before it counts as dead. This is long enough for a
/// restarted gossip pool to converge.
const MISSING_SERVER_TIMEOUT: Duration = Duration::from_secs(120);

/// The operator's settings (`autopilot` in the configuration, `operator autopilot set-config`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Whether dead servers are removed automatically.
    pub cleanup_dead_servers: bool,
    /// The maximum time since the leader's last contact with a server, for that server to count as healthy.
    pub last_contact_max: Duration,
    /// The maximum number of log entries by which a healthy server may lag.
    pub trailing_logs_max: u64,
    /// The minimum number of voters. A dead voter is not removed if fewer voters would remain.
    pub quorum_min: usize,
    /// How long a server must have been healthy before it is promoted to voter.
    pub stabilization: Duration,
}

impl Default for Settings {
    /// Consul's defaults.
    fn default() -> Self {
        Settings::from(&AutopilotConfig::default())
    }
}

impl From<&AutopilotConfig> for Settings {
    /// Converts the stored configuration.
    fn from(config: &AutopilotConfig) -> Self {
        let time = |nanoseconds: i64| Duration::from_nanos(u64::try_from(nanoseconds).unwrap_or(0));
        Settings {
            cleanup_dead_servers: config.cleanup_dead_servers,
            last_contact_max: time(config.last_contact_threshold_ns),
            trailing_logs_max: config.max_trailing_logs,
            quorum_min: usize::try_from(config.min_quorum).unwrap_or(usize::MAX),
            stabilization: time(config.server_stabilization_time_ns),
        }
    }
}

/// A server in the gossip pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GossipServer {
    /// The node ID.
    pub id: String,
    /// The node name.
    pub name: String,
    /// The RPC address.
    pub address: SocketAddr,
    /// The server's liveness in gossip.
    pub presence: GossipPresence,
}

/// A server in the Raft membership, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The node ID.
    pub id: String,
    /// The node name in the Raft membership.
    pub name: String,
    /// The address in the Raft membership.
    pub address: SocketAddr,
    /// Whether the server is a voter.
    pub voter: bool,
    /// The time since the leader's last contact with the server; `None` if there has been no contact since the leader
    /// was elected. Zero for the leader itself.
    pub silence: Option<Duration>,
    /// The number of log entries by which the server lags.
    pub behind: u64,
    /// The measurements of the link to the server.
    pub link: LinkHealth,
}

/// A change to the Raft membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Add the server as a non-voter, or update its name and address.
    Add(GossipServer),
    /// Promote the server to voter.
    Promote(String),
    /// Remove the server.
    Remove(String),
}

/// The leader's current view of the servers.
#[derive(Clone, Copy, Debug)]
pub struct ClusterView<'a> {
    /// The ID of this server, which is the leader.
    pub own_id: &'a str,
    /// The servers in the gossip pool.
    pub known: &'a [GossipServer],
    /// The Raft membership.
    pub peers: &'a [Peer],
}

/// A server's health, for `/v1/operator/autopilot/health`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Health {
    /// Whether the server is alive in gossip, in contact over Raft, and nearly caught up with the log.
    pub healthy: bool,
    /// The time at which `healthy` last changed.
    pub since: Instant,
}

/// The leader's record of server health. A new leader starts with an empty record.
#[derive(Clone, Debug, Default)]
pub struct Autopilot {
    health: BTreeMap<String, Health>,
}

impl Autopilot {
    /// Evaluates the servers and returns the next membership change, if a change is due. Call this method again after
    /// the change is applied or rejected.
    pub fn evaluate(&mut self, now: Instant, settings: &Settings, view: ClusterView<'_>) -> Option<MembershipChange> {
        self.update_health(now, settings, view);
        plan_removal_of_replaced_server(view)
            .or_else(|| plan_addition_of_missing_server(view))
            .or_else(|| plan_removal_of_departed_server(view))
            .or_else(|| self.plan_promotion(now, settings, view))
            .or_else(|| self.plan_removal_of_dead_server(now, settings, view))
    }

    /// Returns each Raft server's health at the last evaluation, keyed by ID.
    pub fn health(&self) -> &BTreeMap<String, Health> {
        &self.health
    }

    fn update_health(&mut self, now: Instant, settings: &Settings, view: ClusterView<'_>) {
        self.health.retain(|id, _| view.peers.iter().any(|peer| peer.id == *id));
        for peer in view.peers {
            let healthy = cause::unhealthy_cause(peer, settings, view).is_none();
            let health = self.health.entry(peer.id.clone()).or_insert(Health { healthy, since: now });
            if health.healthy != healthy {
                *health = Health { healthy, since: now };
            }
        }
    }

    /// Promotes a non-voter that has been healthy for long enough.
    fn plan_promotion(&self, now: Instant, settings: &Settings, view: ClusterView<'_>) -> Option<MembershipChange> {
        let is_stable = |peer: &&Peer| {
            let health = self.health.get(&peer.id).filter(|health| health.healthy);
            health.is_some_and(|health| now.saturating_since(health.since) >= settings.stabilization)
        };
        let followers = view.peers.iter().filter(|peer| !peer.voter);
        followers.filter(is_stable).map(|peer| MembershipChange::Promote(peer.id.clone())).next()
    }

    /// Picks a dead server to remove from Raft, if one may be removed.
    ///
    /// A dead non-voter can always be removed. A dead voter is removed only if both of these hold:
    ///
    /// - Fewer than half of the voters are dead, with the half rounded down. For example, with 4 or 5 voters, only one
    ///   may be dead.
    /// - At least `quorum_min` voters are not dead.
    fn plan_removal_of_dead_server(
        &self,
        now: Instant,
        settings: &Settings,
        view: ClusterView<'_>,
    ) -> Option<MembershipChange> {
        if !settings.cleanup_dead_servers {
            return None;
        }
        let is_dead = |peer: &&Peer| peer.id != view.own_id && self.is_dead(now, settings, peer, view);
        if let Some(follower) = view.peers.iter().filter(|peer| !peer.voter).find(is_dead) {
            return Some(MembershipChange::Remove(follower.id.clone()));
        }
        let voters = view.peers.iter().filter(|peer| peer.voter);
        let all = voters.clone().count();
        let dead = voters.clone().filter(is_dead).count();
        let can_be_spared = dead < all / 2 && all - dead >= settings.quorum_min;
        voters.clone().find(is_dead).filter(|_| can_be_spared).map(|peer| MembershipChange::Remove(peer.id.clone()))
    }

    /// Whether a server counts as dead: it is silent in Raft, and gossip reports it as failed. A server that is unknown
    /// to gossip, possibly because it was reaped, is dead once it has been silent for a long time.
    fn is_dead(&self, now: Instant, settings: &Settings, peer: &Peer, view: ClusterView<'_>) -> bool {
        let is_silent = cause::is_silent(peer, settings);
        let is_missed = || {
            let health = self.health.get(&peer.id).filter(|health| !health.healthy);
            health.is_some_and(|health| now.saturating_since(health.since) >= MISSING_SERVER_TIMEOUT)
        };
        match find_gossip_server(&peer.id, view) {
            Some(known) => is_silent && known.presence == GossipPresence::Failed,
            None => is_silent && is_missed(),
        }
    }
}

fn find_gossip_server<'a>(id: &str, view: ClusterView<'a>) -> Option<&'a GossipServer> {
    view.known.iter().find(|known| known.id == id)
}

fn gossip_presence(id: &str, view: ClusterView<'_>) -> GossipPresence {
    find_gossip_server(id, view).map_or(GossipPresence::Gone, |known| known.presence)
}

/// Removes a server whose name now belongs to another server. The old server lost its disk or its host, and will not
/// return.
fn plan_removal_of_replaced_server(view: ClusterView<'_>) -> Option<MembershipChange> {
    let has_heir = |peer: &&Peer| {
        let is_heir = |known: &GossipServer| {
            known.presence == GossipPresence::Alive && known.name == peer.name && known.id != peer.id
        };
        peer.id != view.own_id
            && gossip_presence(&peer.id, view) != GossipPresence::Alive
            && view.known.iter().any(is_heir)
    };
    view.peers.iter().find(has_heir).map(|peer| MembershipChange::Remove(peer.id.clone()))
}

/// Returns the change that adds a live server to the Raft membership. The same change also updates the name or address
/// of an existing member, if gossip reports a different one.
///
/// A leader that is the only member does not update its own name or address, because no other server needs them.
fn plan_addition_of_missing_server(view: ClusterView<'_>) -> Option<MembershipChange> {
    let is_as_known = |peer: &Peer, known: &GossipServer| {
        peer.id == known.id && peer.address == known.address && peer.name == known.name
    };
    let is_alone = view.peers.len() == 1;
    let living = view.known.iter().filter(|known| known.presence == GossipPresence::Alive);
    let mut missing = living.filter(|known| !view.peers.iter().any(|peer| is_as_known(peer, known)));
    missing.find(|known| known.id != view.own_id || !is_alone).map(|known| MembershipChange::Add(known.clone()))
}

/// Removes a server that left. A server that is unknown to gossip is kept, because a restarted leader may not have
/// discovered the other servers yet.
fn plan_removal_of_departed_server(view: ClusterView<'_>) -> Option<MembershipChange> {
    let left = |peer: &&Peer| {
        view.known.iter().any(|known| known.id == peer.id && known.presence == GossipPresence::Gone)
            && peer.id != view.own_id
    };
    view.peers.iter().find(left).map(|peer| MembershipChange::Remove(peer.id.clone()))
}

/// Returns how many more voters can fail without losing quorum, if `healthy` of `voters` are healthy.
pub fn failure_tolerance(voters: usize, healthy: usize) -> usize {
    healthy.saturating_sub(voters / 2 + 1)
}

/// A conflict between the servers' settings that prevents bootstrapping.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum BootstrapConflict {
    /// A server has a different `bootstrap_expect`.
    #[error("member {member} has a conflicting expect value {expect}: give all servers the same bootstrap_expect")]
    Expect { member: String, expect: usize },
    /// A server has `bootstrap` enabled.
    #[error(
        "member {member} has bootstrap mode enabled, which conflicts with bootstrap_expect: remove \
         bootstrap_expect from this server"
    )]
    BootstrapMode { member: String },
}

/// Returns the servers that form a new cluster, once enough servers are alive. Servers without `bootstrap_expect` count
/// too. Returns `None` if a cluster already exists, because that cluster's leader will add the servers.
///
/// # Errors
/// The servers' settings conflict, so waiting will not help. The message is meant for the log.
pub fn select_bootstrap_servers(
    expect: usize,
    candidates: &[CandidateServer],
) -> Result<Option<Vec<&CandidateServer>>, BootstrapConflict> {
    let living = || candidates.iter().filter(|candidate| candidate.server.presence == GossipPresence::Alive);
    if let Some(other) = living().find(|candidate| candidate.expect != 0 && candidate.expect != expect) {
        return Err(BootstrapConflict::Expect { member: other.server.name.clone(), expect: other.expect });
    }
    if let Some(alone) = living().find(|candidate| candidate.bootstrap) {
        return Err(BootstrapConflict::BootstrapMode { member: alone.server.name.clone() });
    }
    if living().any(|candidate| candidate.cluster.is_some()) {
        return Ok(None);
    }
    Ok((living().count() >= expect).then(|| living().collect()))
}

/// Returns the servers that the leader of `cluster` manages. The result excludes members of another cluster. It also
/// excludes servers below the datacenter's feature `level`, because they would be unable to read the log.
pub fn servers_managed_by_leader(
    cluster: Option<u128>,
    level: Level,
    candidates: &[CandidateServer],
) -> Vec<GossipServer> {
    let ours =
        candidates.iter().filter(|candidate| candidate.can_belong_to_cluster(cluster) && candidate.level >= level);
    ours.map(|candidate| candidate.server.clone()).collect()
}

/// Returns the live servers that are below the datacenter's feature `level`, and so cannot read its Raft log. These are
/// left out by `servers_managed_by_leader`. Members of another cluster are omitted.
pub fn servers_below_feature_level(
    cluster: Option<u128>,
    level: Level,
    candidates: &[CandidateServer],
) -> Vec<&GossipServer> {
    let is_there = |candidate: &&CandidateServer| {
        candidate.server.presence == GossipPresence::Alive && candidate.can_belong_to_cluster(cluster)
    };
    let old = candidates.iter().filter(is_there).filter(|candidate| candidate.level < level);
    old.map(|candidate| &candidate.server).collect()
}

/// The gossip tag that holds a server's [`CandidateServer::cluster`] in hexadecimal. Consul has no such tag.
pub const CLUSTER_TAG: &str = "cluster";

/// A server that may help to form a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CandidateServer {
    /// The server.
    pub server: GossipServer,
    /// The server's `bootstrap_expect`; zero if it is unset.
    pub expect: usize,
    /// Whether the server bootstraps a single-server cluster.
    pub bootstrap: bool,
    /// The cluster that the server already belongs to.
    pub cluster: Option<u128>,
    /// The server's feature level, which determines the commands that it supports.
    pub level: Level,
    /// Whether the server has `limits.request_limits`, or is too old to say so.
    pub may_limit_requests: bool,
}

impl CandidateServer {
    /// Whether the server belongs to `cluster`, or to no cluster yet.
    fn can_belong_to_cluster(&self, cluster: Option<u128>) -> bool {
        self.cluster.is_none() || self.cluster == cluster
    }
}

#[cfg(test)]
mod tests;
