//! Bootstraps a cluster and runs autopilot.
//!
//! The loop passes the gossip and Raft state to autopilot, and applies one membership change at a time. The first
//! leader stores the autopilot configuration. In a single-server cluster, the loop sleeps until another server is
//! discovered.

mod admission;
mod health;
mod level;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use agent_core::ca::rotation::current_ca_topic;
use agent_core::leader::autopilot::{self, Autopilot, ClusterView, GossipServer, MembershipChange};
use agent_core::leader::reconcile::GossipPresence;
use agent_core::state::{Command, State};
use agent_core::store::Store;
use agent_gossip::Tags;
use agent_raft::{Change, Consensus, Server};
use agent_runtime::env::Env;
use agent_runtime::telemetry::{Counter, Metrics, Timer};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::acl::ServerAdmission;
use crate::gossip::{self, GossipHandle, roster};
use crate::leader::levels::FeatureLevels;
use crate::leader::{Leader, LeaderScope};

pub use health::ServerHealth;

/// The interval at which the leader checks the other servers and retries failed changes.
const AUTOPILOT_INTERVAL: Duration = Duration::from_secs(1);

/// How long a new leader removes no server. It may have been cut off, and then considers healthy servers failed.
const REMOVAL_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// How long a bootstrap waits if it depends on servers without `bootstrap_expect`. Those may be meant to join a cluster
/// that gossip is about to find.
const EXISTING_CLUSTER_WAIT: Duration = Duration::from_secs(5);

/// The dependencies of the autopilot loop.
pub struct Deps {
    /// The clock, network and random source.
    pub env: Env,
    /// The Raft node.
    pub consensus: Consensus,
    /// The gossip pool.
    pub gossip: GossipHandle,
    /// This server's gossip identity.
    pub identity: gossip::MemberIdentity,
    /// The number of servers that bootstrap a new cluster together; 0 or 1 if this server bootstraps alone.
    pub expect: usize,
    /// The autopilot settings and the servers' health.
    pub server_health: Arc<ServerHealth>,
    /// Decides which servers may be added.
    pub admission: Arc<ServerAdmission>,
    /// The replicated state.
    pub store: Arc<Store>,
    /// The metrics registry.
    pub metrics: Arc<Metrics>,
    /// The datacenter's feature level.
    pub levels: Arc<FeatureLevels>,
    /// The cluster ID, which is set once this server is a member of a cluster.
    pub cluster: Arc<OnceLock<u128>>,
    /// The port for WAN connections from other datacenters, once this server accepts such connections.
    pub wan_port: watch::Receiver<Option<u16>>,
    /// Whether a hub has removed or replaced this server's site.
    pub is_unregistered: watch::Receiver<bool>,
}

/// Announces this server, bootstraps the cluster, and runs autopilot on the leader. Runs until the future is dropped.
pub async fn run(deps: Deps) {
    let scope = LeaderScope::new(&deps.consensus, &deps.levels, &deps.metrics);
    let autopilot = async {
        loop {
            scope.run_for_one_term(|leader| run_autopilot(&deps, leader)).await;
            deps.server_health.publish_health(Autopilot::default().health());
        }
    };
    let expiry = async {
        loop {
            scope.run_for_one_term(|leader| super::failed_members::run(&deps, leader)).await;
        }
    };
    tokio::join!(announce_and_bootstrap(&deps), autopilot, expiry);
}

async fn announce_and_bootstrap(deps: &Deps) {
    let mut warned = None;
    let mut told = deps.identity.clone();
    let mut counted_term = 0;
    let mut logged = None;
    let mut complete_since = None;
    let mut is_unregistered = deps.is_unregistered.clone();
    let mut ca_changed = deps.store.watch(&[current_ca_topic()]);
    let mut wan_port = deps.wan_port.clone();
    loop {
        record_metrics(deps, &mut counted_term);
        publish_gossip_tags(deps, &mut told).await;
        let leadership = deps.consensus.leadership();
        let known = deps.gossip.roster();
        if let Some(leader) = leadership.leader.as_ref().filter(|_| logged != Some(leadership.term)) {
            // Log filters expect `agent.server`, as in Consul.
            tracing::info!(target: "agent_cluster::leader", payload = %leader.node, "New leader elected");
            logged = Some(leadership.term);
        }
        if let Some(agents) = level::agents_if_level_is_requested(deps, &known) {
            deps.levels.set_agent_levels(agents);
        }
        let candidates = roster::servers_in_datacenter(&known, &deps.identity.datacenter);
        track_unhealthy_servers(deps, leadership.is_self, &candidates);
        maybe_bootstrap(deps, &candidates, &mut warned, &mut complete_since).await;
        tokio::select! {
            biased;
            _ = deps.consensus.wait_for_leadership_change(&leadership) => {}
            _ = deps.gossip.wait_for_roster_change(known.version) => {}
            () = deps.levels.wait_for_level_tag_change() => {}
            Ok(()) = wan_port.changed() => {}
            Ok(()) = is_unregistered.changed() => {}
            () = &mut ca_changed => {}
            () = sleep(AUTOPILOT_INTERVAL), if has_other_servers(deps, &candidates) => {}
        }
    }
}

async fn run_autopilot(deps: &Deps, leader: Leader) {
    let mut autopilot = Autopilot::default();
    let mut warned_of_old = BTreeSet::new();
    let mut warned_of_strangers = BTreeSet::new();
    let removals_start = deps.env.now() + REMOVAL_GRACE_PERIOD;
    loop {
        let known = deps.gossip.roster();
        let must_retry = !level::raise_feature_level(deps, &leader, &known).await;
        let candidates = roster::servers_in_datacenter(&known, &deps.identity.datacenter);
        let mut ours =
            autopilot::servers_managed_by_leader(deps.consensus.cluster_id(), deps.levels.current_level(), &candidates);
        ours.retain(|server| !deps.store.read(|state| state.is_expelled(&server.name)));
        admission::retain_admitted_servers(deps, &known, &mut ours, &mut warned_of_strangers);
        ours.extend(pruned_raft_servers(deps, &candidates).await);
        level::warn_about_outdated_servers(deps, &candidates, &mut warned_of_old);
        init_autopilot_config(deps, &leader).await;
        apply_autopilot_steps(deps, &leader, &mut autopilot, &ours, deps.env.now() >= removals_start).await;
        deps.server_health.publish_health(autopilot.health());
        tokio::select! {
            biased;
            _ = deps.gossip.wait_for_roster_change(known.version) => {}
            () = sleep(AUTOPILOT_INTERVAL), if must_retry || has_other_servers(deps, &candidates) => {}
        }
    }
}

/// Returns the Raft members that `force-leave -prune` has removed from gossip, before autopilot could see them leave.
async fn pruned_raft_servers(deps: &Deps, candidates: &[autopilot::CandidateServer]) -> Vec<GossipServer> {
    let mut missing = deps.consensus.servers();
    missing.retain(|server| candidates.iter().all(|candidate| candidate.server.id != server.id));
    if missing.is_empty() {
        return Vec::new();
    }
    let pruned = deps.gossip.inspect(move |gossip| {
        missing.retain(|server| gossip.pruned_members().any(|member| member.id.to_string() == server.id));
        missing
    });
    let gone =
        |Server { id, node, address, .. }| GossipServer { id, name: node, address, presence: GossipPresence::Gone };
    pruned.await.unwrap_or_default().into_iter().map(gone).collect()
}

/// Runs outside autopilot's loop, which waits for commits and so cannot report that they are stuck.
fn track_unhealthy_servers(deps: &Deps, is_leader: bool, candidates: &[autopilot::CandidateServer]) {
    let Deps { consensus, server_health, .. } = deps;
    let now = deps.env.now();
    let report = is_leader.then(|| {
        let known =
            autopilot::servers_managed_by_leader(consensus.cluster_id(), deps.levels.current_level(), candidates);
        server_health.build_health_report(now, &deps.store.snapshot(), consensus, &deps.identity.id, &known)
    });
    server_health.track_faults(now, report.as_ref());
}

/// Whether gossip or Raft knows another server. A single server needs no periodic check.
fn has_other_servers(deps: &Deps, candidates: &[autopilot::CandidateServer]) -> bool {
    candidates.len() > 1 || deps.consensus.servers().len() > 1
}

/// Records Raft metrics. Counts an election if this server has campaigned in a term later than `counted_term`, and
/// samples the time since the last contact with each follower.
fn record_metrics(deps: &Deps, counted_term: &mut u64) {
    if let Some(term) = deps.consensus.current_term_if_voted_for_self().filter(|term| term > counted_term) {
        *counted_term = term;
        deps.metrics.increment(Counter::RaftCandidate);
    }
    for silence in deps.consensus.followers().iter().filter_map(|follower| follower.last_contact) {
        deps.metrics.record_duration(Timer::RaftLastContact, silence.as_secs_f64() * 1000.0);
    }
}

/// Publishes this server's cluster ID, feature levels, WAN port, CA and credential in its gossip tags. `told` holds
/// the values last published.
async fn publish_gossip_tags(deps: &Deps, told: &mut gossip::MemberIdentity) {
    if let Some(cluster) = deps.consensus.cluster_id() {
        // Ignore the error if the ID is already set, because the cluster ID never changes.
        let _ = deps.cluster.set(cluster);
    }
    let now = (
        deps.cluster.get().copied(),
        deps.levels.pending_requested_level(),
        *deps.wan_port.borrow(),
        *deps.is_unregistered.borrow(),
    );
    let ca = deps.store.read(State::ca_gossip_tag);
    let level = told.level.max(deps.levels.advertised_level());
    let credential = admission::credential_to_publish(deps);
    if now == (told.cluster, told.wants, told.wan_port, told.is_unregistered)
        && ca == told.ca
        && level == told.level
        && credential == told.credential
    {
        return;
    }
    told.credential = credential;
    (told.cluster, told.wants, told.wan_port, told.is_unregistered) = now;
    (told.ca, told.level) = (ca, level);
    match Tags::new(told.tags()) {
        Ok(tags) => {
            if let Err(error) = deps.gossip.set_tags(tags).await {
                tracing::warn!(%error, "could not publish the cluster ID in this server's gossip tags");
            }
        }
        Err(error) => tracing::warn!(%error, "could not publish the cluster ID in this server's gossip tags"),
    }
}

/// Bootstraps a cluster once the expected number of servers is present.
async fn maybe_bootstrap(
    deps: &Deps,
    candidates: &[autopilot::CandidateServer],
    warned: &mut Option<autopilot::BootstrapConflict>,
    complete_since: &mut Option<Instant>,
) {
    if deps.expect < 2 || !deps.consensus.servers().is_empty() {
        return;
    }
    let since = complete_since.take().unwrap_or_else(Instant::now);
    match autopilot::select_bootstrap_servers(deps.expect, candidates) {
        Ok(None) => {}
        Ok(Some(founders)) => {
            let [initiators, others]: [Vec<Server>; 2] = [deps.expect, 0].map(|expect| {
                let matching = founders.iter().filter(|founder| founder.expect == expect);
                matching.map(|founder| raft_server_from_gossip(&founder.server, true)).collect()
            });
            *complete_since = Some(since);
            if initiators.len() < deps.expect && since.elapsed() < EXISTING_CLUSTER_WAIT {
                return;
            }
            match deps.consensus.bootstrap(&initiators, &others).await {
                Ok(true) => {
                    tracing::info!(servers = founders.len(), "Found expected number of peers, attempting bootstrap");
                }
                Ok(false) => {}
                Err(error) => tracing::warn!(error = %error, "could not bootstrap the Raft cluster"),
            }
        }
        Err(conflict) if warned.as_ref() == Some(&conflict) => {}
        Err(conflict) => {
            tracing::warn!("{conflict}");
            *warned = Some(conflict);
        }
    }
}

/// Stores the configured autopilot settings if no settings are stored yet. After that, only the API changes the stored
/// settings, because the servers' configuration files may differ.
async fn init_autopilot_config(deps: &Deps, leader: &Leader) {
    if deps.store.snapshot().autopilot.is_some() {
        return;
    }
    let command =
        Command::Autopilot { config: Box::new(deps.server_health.initial_autopilot_config().clone()), cas: Some(0) };
    if let Err(error) = leader.propose(command).await {
        tracing::warn!(%error, "could not initialize autopilot configuration: will retry");
    }
}

/// Applies autopilot's membership changes one at a time. A step that fails or has no effect is left for the next check.
async fn apply_autopilot_steps(
    deps: &Deps,
    leader: &Leader,
    autopilot: &mut Autopilot,
    known: &[GossipServer],
    may_remove: bool,
) {
    let mut last = None;
    loop {
        let peers = health::raft_peers(&deps.consensus);
        let settings = deps.server_health.settings(&deps.store.snapshot());
        let view = ClusterView { own_id: &deps.identity.id, known, peers: &peers };
        let Some(step) = autopilot.evaluate(deps.env.now(), &settings, view) else { return };
        if last.as_ref() == Some(&step) || !may_remove && matches!(step, MembershipChange::Remove(_)) {
            return;
        }
        let (what, change) = match &step {
            MembershipChange::Add(known) => ("Adding server", Change::Add(raft_server_from_gossip(known, false))),
            MembershipChange::Promote(id) => ("Promoting server", Change::Promote(id.clone())),
            MembershipChange::Remove(id) => ("Removing server", Change::Remove(id.clone())),
        };
        let (id, node, address) = match &step {
            MembershipChange::Add(known) => (&known.id, Some(known.name.as_str()), Some(known.address.to_string())),
            MembershipChange::Promote(id) | MembershipChange::Remove(id) => (id, None, None),
        };
        tracing::info!(id, node, address, "{what}");
        if let Err(error) = leader.term.change_membership(&change).await {
            tracing::warn!(id, node, address, %error, "could not add, promote or remove a Raft server: will retry");
            return;
        }
        last = Some(step);
    }
}

fn raft_server_from_gossip(known: &GossipServer, voter: bool) -> Server {
    Server { id: known.id.clone(), node: known.name.clone(), address: known.address, voter }
}
