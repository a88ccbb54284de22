//! Autopilot: the leader's rules for adding, promoting and removing servers.
//!
//! [`Autopilot`] compares the servers in gossip with the Raft membership and returns one change at a time. A new server
//! starts as a non-voter and is promoted after a stabilization period, so a flapping server cannot cost the quorum. A
//! server that left is removed immediately. A failed server is removed only if a majority remains, or if another server
//! has taken its name. See Consul's "Autopilot" page. [`founders`] selects the initial servers of a new cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use crate::Instant;
use crate::leader::reconcile::Presence;
use crate::level::Level;
use crate::state::tables::AutopilotConfig;

mod report;

pub use report::{Report, ServerReport, report};

/// How long a server is missed that gossip does not know and Raft does not hear, before it counts as dead. Long enough for a
/// pool that was started anew to find itself.
const MISSED_FOR: Duration = Duration::from_secs(120);

/// What an operator may set (`autopilot` in the configuration, `operator autopilot set-config`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Whether dead servers are removed without being asked.
    pub cleanup_dead_servers: bool,
    /// The longest silence of a healthy server.
    pub last_contact_max: Duration,
    /// How many entries a healthy server may be behind.
    pub trailing_logs_max: u64,
    /// No dead server is removed when fewer voters than this would remain.
    pub quorum_min: usize,
    /// How long a server must have been healthy before it gets a vote.
    pub stabilization: Duration,
}

impl Default for Settings {
    /// Consul's defaults.
    fn default() -> Self {
        Settings::from(&AutopilotConfig::default())
    }
}

impl From<&AutopilotConfig> for Settings {
    /// What the stored record means to the rules.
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

/// A server that gossip knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GossipServer {
    /// The node id.
    pub id: String,
    /// The node name.
    pub name: String,
    /// Where its RPC port listens.
    pub address: SocketAddr,
    /// Whether gossip hears it.
    pub presence: Presence,
}

/// A server of Raft's membership, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The node id.
    pub id: String,
    /// The node name the membership has.
    pub name: String,
    /// The address the membership has.
    pub address: SocketAddr,
    /// Whether it has a vote.
    pub voter: bool,
    /// How long it has been silent; `None` when it was not heard since this server leads. Zero for the leader itself.
    pub silence: Option<Duration>,
    /// How many entries it is behind.
    pub behind: u64,
}

/// A change of Raft's membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Let it follow, under this name and address.
    Add(GossipServer),
    /// Give it a vote.
    Promote(String),
    /// Remove it.
    Remove(String),
}

/// What the leader sees when it looks.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    /// The id of the leader: this server.
    pub own_id: &'a str,
    /// Servers that gossip knows.
    pub known: &'a [GossipServer],
    /// Raft's membership.
    pub peers: &'a [Peer],
}

/// How a server is doing, for `/v1/operator/autopilot/health`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Health {
    /// Whether it is heard by gossip and by Raft, and near the end of the log.
    pub healthy: bool,
    /// Since when that has not changed.
    pub since: Instant,
}

/// The leader's memory of how the servers do. A new leader starts with an empty one.
#[derive(Clone, Debug, Default)]
pub struct Autopilot {
    health: BTreeMap<String, Health>,
}

impl Autopilot {
    /// Looks at the servers; returns the next change of the membership, if one is due. After it is done, or was
    /// refused, look again.
    pub fn look(&mut self, now: Instant, settings: &Settings, view: View<'_>) -> Option<Step> {
        self.remember(now, settings, view);
        replaced(view)
            .or_else(|| missing(view))
            .or_else(|| gone(view))
            .or_else(|| self.deserving(now, settings, view))
            .or_else(|| self.dead(now, settings, view))
    }

    /// How each server of the membership was doing at the last look, by id.
    pub fn health(&self) -> &BTreeMap<String, Health> {
        &self.health
    }

    fn remember(&mut self, now: Instant, settings: &Settings, view: View<'_>) {
        self.health.retain(|id, _| view.peers.iter().any(|peer| peer.id == *id));
        for peer in view.peers {
            let healthy = is_healthy(peer, settings, view);
            let health = self.health.entry(peer.id.clone()).or_insert(Health { healthy, since: now });
            if health.healthy != healthy {
                *health = Health { healthy, since: now };
            }
        }
    }

    /// A follower that was healthy for long enough.
    fn deserving(&self, now: Instant, settings: &Settings, view: View<'_>) -> Option<Step> {
        let is_stable = |peer: &&Peer| {
            let health = self.health.get(&peer.id).filter(|health| health.healthy);
            health.is_some_and(|health| now.saturating_since(health.since) >= settings.stabilization)
        };
        let followers = view.peers.iter().filter(|peer| !peer.voter);
        followers.filter(is_stable).map(|peer| Step::Promote(peer.id.clone())).next()
    }

    /// A dead server that can be spared: fewer than half of the voters are dead, and enough remain.
    fn dead(&self, now: Instant, settings: &Settings, view: View<'_>) -> Option<Step> {
        if !settings.cleanup_dead_servers {
            return None;
        }
        let is_dead = |peer: &&Peer| peer.id != view.own_id && self.is_dead(now, settings, peer, view);
        if let Some(follower) = view.peers.iter().filter(|peer| !peer.voter).find(is_dead) {
            return Some(Step::Remove(follower.id.clone()));
        }
        let voters = view.peers.iter().filter(|peer| peer.voter);
        let all = voters.clone().count();
        let dead = voters.clone().filter(is_dead).count();
        let can_be_spared = dead < all / 2 && all - dead >= settings.quorum_min;
        voters.clone().find(is_dead).filter(|_| can_be_spared).map(|peer| Step::Remove(peer.id.clone()))
    }

    /// Whether a server has failed, or nobody has heard of it for long: the pool may have forgotten it.
    fn is_dead(&self, now: Instant, settings: &Settings, peer: &Peer, view: View<'_>) -> bool {
        let is_silent = peer.silence.is_none_or(|silence| silence > settings.last_contact_max);
        let is_missed = || {
            let health = self.health.get(&peer.id).filter(|health| !health.healthy);
            health.is_some_and(|health| now.saturating_since(health.since) >= MISSED_FOR)
        };
        match find(&peer.id, view) {
            Some(known) => known.presence == Presence::Failed,
            None => is_silent && is_missed(),
        }
    }
}

fn is_healthy(peer: &Peer, settings: &Settings, view: View<'_>) -> bool {
    peer.id == view.own_id
        || (presence(&peer.id, view) == Presence::Alive
            && peer.silence.is_some_and(|silence| silence <= settings.last_contact_max)
            && peer.behind <= settings.trailing_logs_max)
}

fn find<'a>(id: &str, view: View<'a>) -> Option<&'a GossipServer> {
    view.known.iter().find(|known| known.id == id)
}

fn presence(id: &str, view: View<'_>) -> Presence {
    find(id, view).map_or(Presence::Gone, |known| known.presence)
}

/// A server whose name another one has now: it lost its disk or its host, and does not come back.
fn replaced(view: View<'_>) -> Option<Step> {
    let has_heir = |peer: &&Peer| {
        let is_heir =
            |known: &GossipServer| known.presence == Presence::Alive && known.name == peer.name && known.id != peer.id;
        peer.id != view.own_id && presence(&peer.id, view) != Presence::Alive && view.known.iter().any(is_heir)
    };
    view.peers.iter().find(has_heir).map(|peer| Step::Remove(peer.id.clone()))
}

/// A living server that does not follow yet, or has another name or address than the membership says. A leader that is
/// alone has nobody to tell where it is.
fn missing(view: View<'_>) -> Option<Step> {
    let is_as_known = |peer: &Peer, known: &GossipServer| {
        peer.id == known.id && peer.address == known.address && peer.name == known.name
    };
    let is_alone = view.peers.len() == 1;
    let living = view.known.iter().filter(|known| known.presence == Presence::Alive);
    let mut missing = living.filter(|known| !view.peers.iter().any(|peer| is_as_known(peer, known)));
    missing.find(|known| known.id != view.own_id || !is_alone).map(|known| Step::Add(known.clone()))
}

/// A server that left. Nobody who is not known to gossip is taken for gone while this server is alone in the pool:
/// after a restart, the others are not heard of yet.
fn gone(view: View<'_>) -> Option<Step> {
    let left = |peer: &&Peer| {
        view.known.iter().any(|known| known.id == peer.id && known.presence == Presence::Gone) && peer.id != view.own_id
    };
    view.peers.iter().find(left).map(|peer| Step::Remove(peer.id.clone()))
}

/// How many voters may die before the cluster stops, when `healthy` of `voters` are fine.
pub fn failure_tolerance(voters: usize, healthy: usize) -> usize {
    healthy.saturating_sub(voters / 2 + 1)
}

/// The servers that form a new cluster (`bootstrap_expect`), once enough are there: those that are alive and expect the
/// same number. Nobody does where there is a cluster already: its leader will add them.
///
/// # Errors
/// In words for the log: why waiting won't help.
pub fn founders(expect: usize, candidates: &[Candidate]) -> Result<Option<Vec<GossipServer>>, String> {
    let living = || candidates.iter().filter(|candidate| candidate.server.presence == Presence::Alive);
    if let Some(other) = living().find(|candidate| candidate.expect != 0 && candidate.expect != expect) {
        return Err(format!(
            "member {} has a conflicting expect value {}: give all servers the same bootstrap_expect",
            other.server.name, other.expect
        ));
    }
    if let Some(alone) = living().find(|candidate| candidate.bootstrap) {
        return Err(format!(
            "member {} has bootstrap mode enabled, which conflicts with bootstrap_expect: remove \
             bootstrap_expect from this server",
            alone.server.name
        ));
    }
    if living().any(|candidate| candidate.cluster.is_some()) {
        return Ok(None);
    }
    let expecting: Vec<GossipServer> =
        living().filter(|candidate| candidate.expect == expect).map(|candidate| candidate.server.clone()).collect();
    Ok((expecting.len() >= expect).then_some(expecting))
}

/// The servers that a leader of `cluster` cares for: those of another one are not its own to add, and those below the
/// `level` of the data centre could not read the log.
pub fn of_cluster(cluster: Option<u128>, level: Level, candidates: &[Candidate]) -> Vec<GossipServer> {
    let ours = candidates.iter().filter(|candidate| candidate.is_of(cluster) && candidate.level >= level);
    ours.map(|candidate| candidate.server.clone()).collect()
}

/// The servers that are left out only because they are older than the data centre.
pub fn too_old(cluster: Option<u128>, level: Level, candidates: &[Candidate]) -> Vec<&GossipServer> {
    let is_there = |candidate: &&Candidate| candidate.server.presence == Presence::Alive && candidate.is_of(cluster);
    let old = candidates.iter().filter(is_there).filter(|candidate| candidate.level < level);
    old.map(|candidate| &candidate.server).collect()
}

/// The gossip tag of a server with [`Candidate::cluster`], in hexadecimal digits. Not one of Consul's.
pub const CLUSTER_TAG: &str = "cluster";

/// A server that may help to form a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The server.
    pub server: GossipServer,
    /// How many servers it waits for; zero when it waits for none.
    pub expect: usize,
    /// Whether it forms a cluster of one.
    pub bootstrap: bool,
    /// The cluster it is a member of already.
    pub cluster: Option<u128>,
    /// Which commands it understands.
    pub level: Level,
}

impl Candidate {
    /// Whether it is a member of `cluster`, or of none yet.
    fn is_of(&self, cluster: Option<u128>) -> bool {
        self.cluster.is_none() || self.cluster == cluster
    }
}

#[cfg(test)]
mod tests;
