//! Simulates the rules of [`agent_fleet_rules::repair`] and of admission at a site of one, three or five servers.
//!
//! Raft is a model: a cluster has a leader while a majority of its voters run on the LAN. The rules have no timers, so
//! a fault lasts for any number of steps. Two administrators act on outdated examinations, and orders arrive late or
//! never. In every third seed, the hub is hostile and sends whatever a server might accept.

use std::collections::{BTreeMap, BTreeSet};

use agent_core::ca::enrollment::{AgentCa, store_initial_ca_op};
use agent_core::ca::node_keys::expel_node_ops;
use agent_core::ca::pinned::PinnedCa;
use agent_core::digest::Digest;
use agent_core::state::tables::DocumentOp;
use agent_core::state::{Command, Proposal, Reply, State, apply};
use agent_fleet_records::registry::{SiteRecords, load_or_new, save_site_op};
use agent_fleet_records::wire::{Hello, Rejection, ServerInfo};
use agent_fleet_rules::admission::{Applicant, decide};
use agent_fleet_rules::repair::{
    ClusterOrigin, LogCondition, RepairAction, RepairOrder, RepairPermission, ServerCondition, SiteIdentity,
    format_cluster_id, plan_site_repair, retire_clusters_op,
};
use agent_runtime::env::Random;

use crate::agents::clock::Clock;
use crate::environment::SimRandom;
use crate::trace::Trace;
use crate::world::Report;

const SITE: &str = "shop";
const STEPS: u32 = 300;

/// A mistake that the checks must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    /// The hub does not retire the earlier clusters.
    NoRetirement,
    /// Servers ignore a repaired server's proof.
    NoGossipProof,
    /// Servers do not check their own permissions.
    TrustedHub,
    /// A repair does not restore the site's identity.
    LostRevocations,
}

struct Server {
    condition: ServerCondition,
    identity: SiteIdentity,
    is_on: bool,
    has_lan: bool,
    has_uplink: bool,
}

impl Server {
    fn runs(&self) -> bool {
        self.is_on
            && !self.condition.is_retired
            && self.condition.log.as_ref().is_some_and(|log| log.lost_entries.is_none())
    }
}

/// What an administrator has seen: the hub's state, the broken servers, and whether the site has a leader.
type Examination = (State, Vec<ServerCondition>, bool);

struct World {
    random: SimRandom,
    trace: Trace,
    bug: Option<InjectedBug>,
    hub: State,
    servers: Vec<Server>,
    /// The number of voters of each cluster.
    voters: BTreeMap<u128, usize>,
    /// The cluster that each repaired cluster has replaced.
    predecessors: BTreeMap<u128, u128>,
    orders: Vec<(usize, RepairOrder)>,
}

fn write(state: &mut State, ops: Vec<DocumentOp>) -> bool {
    apply(state, state.index + 1, &Proposal { id: 0, now_ms: 0, command: Command::Documents(ops) }).reply
        != Reply::Bool(false)
}

fn with_applicant<T>(cluster: u128, work: impl FnOnce(Applicant<'_>) -> T) -> T {
    let server = ServerInfo { cluster: format_cluster_id(cluster), ..ServerInfo::default() };
    let hello = Hello {
        site: SITE.into(),
        server,
        instance: 0,
        ca: Digest::of(b"ca"),
        external_ca: false,
        invitation: None,
        ticket: String::new(),
        wall_ms: 0,
    };
    work(Applicant {
        hello: &hello,
        ca: &PinnedCa::new(b"ca"),
        address: ([10, 0, 0, 1], 1).into(),
        is_name_reserved: false,
    })
}

fn require(holds: bool, violation: &str) -> Result<(), String> {
    holds.then_some(()).ok_or_else(|| violation.to_owned())
}

/// Runs one seed.
pub fn run(seed: u64, bug: Option<InjectedBug>) -> Report {
    let is_hostile = seed % 3 == 2;
    let mut world = World::new(SimRandom::new(seed), is_hostile, bug);
    // Half of the seeds begin with a power cut that only one server survives.
    world.servers.iter_mut().skip(1).for_each(|server| server.is_on = seed.is_multiple_of(2));
    let mut seen = [world.examine(), world.examine()];
    let result = (0..STEPS).try_for_each(|_| world.step(&mut seen, is_hostile));
    let broken = result.and_then(|()| if is_hostile { Ok(()) } else { world.converge() }).err().into_iter().collect();
    Report { digest: world.trace.digest(), broken, tail: world.trace.tail() }
}

impl World {
    fn new(random: SimRandom, is_hostile: bool, bug: Option<InjectedBug>) -> World {
        let mut hub = State::default();
        let mut site = State::default();
        let count = random.pick(&[1, 3, 5]);
        let mut record = load_or_new(&hub, SITE);
        record.content.known.device = Some(with_applicant(1, |applicant| applicant.device(0)));
        write(&mut hub, vec![save_site_op(SITE, &record)]);
        write(&mut site, vec![store_initial_ca_op(AgentCa { certificate: "ca".into(), private_key: "key".into() })]);
        write(&mut site, expel_node_ops(&State::default(), "stolen", false));
        let server = |number: usize| Server {
            condition: ServerCondition {
                node: number.to_string(),
                cluster: format_cluster_id(1),
                permission: RepairPermission::of(
                    !is_hostile || random.chance_per_mille(700),
                    (is_hostile && random.chance_per_mille(300)).then_some(&[]),
                ),
                log: Some(LogCondition {
                    last_entry: Some((1, random.below(3))),
                    has_other_voters: count > 1,
                    ..LogCondition::default()
                }),
                ..ServerCondition::default()
            },
            identity: SiteIdentity::default().updated_from(&site, 1).expect("the identity is new"),
            is_on: true,
            has_lan: true,
            has_uplink: true,
        };
        let servers = (0..count).map(server).collect();
        let trace = Trace::with_clock(&Clock::default());
        World {
            random,
            trace,
            bug,
            hub,
            servers,
            voters: [(1, count)].into(),
            predecessors: BTreeMap::new(),
            orders: Vec::new(),
        }
    }

    fn has_leader(&self, server: &Server) -> bool {
        let cluster = server.identity.cluster;
        let reached = self
            .servers
            .iter()
            .filter(|other| other.runs() && other.identity.cluster == cluster && other.has_lan && server.has_lan);
        server.runs() && self.voters.get(&cluster).is_some_and(|voters| reached.count().max(1) > voters / 2)
    }

    fn leading_clusters(&self, is_seen: fn(&Server) -> bool) -> BTreeSet<u128> {
        self.servers
            .iter()
            .filter(|server| is_seen(server) && self.has_leader(server))
            .map(|server| server.identity.cluster)
            .collect()
    }

    fn has_repair_connection(&self, server: &Server) -> bool {
        server.is_on && server.has_uplink && !self.has_leader(server)
    }

    fn examine(&self) -> Examination {
        let broken = self
            .servers
            .iter()
            .filter(|server| self.has_repair_connection(server))
            .map(|server| server.condition.clone());
        (self.hub.clone(), broken.collect(), !self.leading_clusters(|server| server.has_uplink).is_empty())
    }

    fn step(&mut self, seen: &mut [Examination; 2], is_hostile: bool) -> Result<(), String> {
        let index = self.random.below(self.servers.len() as u64) as usize;
        let event = self.random.below(16);
        let administrator = self.random.pick(&[0, 1]);
        let action = self.random.pick(&RepairAction::ALL);
        self.trace.note(format_args!("event {event} at server {index}"));
        let server = &mut self.servers[index];
        let works = self.random.chance_per_mille(600);
        match event {
            0 => server.is_on = works,
            1 if self.random.chance_per_mille(500) => server.is_on = false,
            // The site's power returns before its uplink does.
            1 => self
                .servers
                .iter_mut()
                .filter(|it| !it.is_on)
                .for_each(|it| (it.is_on, it.has_lan, it.has_uplink) = (true, true, false)),
            2 => server.has_lan = works,
            3 => server.has_uplink = works,
            4 if self.random.chance_per_mille(200) => {
                server.condition.log.iter_mut().for_each(|log| log.lost_entries = Some(1))
            }
            4 => self.orders.clear(),
            5..8 => seen[administrator] = self.examine(),
            8..13 if is_hostile => {
                let forged =
                    ServerCondition { permission: RepairPermission::Hub, ..server.condition.clone() }.plan(action, "");
                let confirmation = forged.map(|plan| plan.confirmation).unwrap_or_default();
                self.orders.push((
                    index,
                    RepairOrder { id: self.random.u64(), action, confirmation, accessor: "forged".into() },
                ));
            }
            8..13 => self.order(&seen[administrator], index, action),
            _ => self.deliver()?,
        }
        self.spread_news();
        let on_lan = self.leading_clusters(|server| server.has_lan);
        let is_beside_successor = self
            .servers
            .iter()
            .filter(|server| server.runs() && server.has_lan)
            .any(|server| self.predecessors.get(&server.identity.cluster).is_some_and(|old| on_lan.contains(old)));
        require(!is_beside_successor, "leaders: a replaced cluster leads beside its successor")?;
        require(
            is_hostile || self.leading_clusters(|server| server.has_uplink).len() <= 1,
            "leaders: two reach the hub",
        )
    }

    fn order(&mut self, (state, broken, has_leader): &Examination, index: usize, action: RepairAction) {
        let Some(server) = broken.iter().find(|server| server.node == index.to_string()) else { return };
        let Ok(plan) = plan_site_repair(server, broken, *has_leader, action, "admin") else { return };
        let order =
            RepairOrder { id: self.random.u64(), action, confirmation: plan.confirmation, accessor: "admin".into() };
        let retires = plan.starts_cluster && self.bug != Some(InjectedBug::NoRetirement);
        if !retires
            || write(&mut self.hub, Vec::from_iter(retire_clusters_op(state, (SITE, &server.node), broken, &order, 0)))
        {
            self.orders.push((index, order));
        }
    }

    fn deliver(&mut self) -> Result<(), String> {
        let Some((index, order)) =
            self.orders.pop().filter(|(index, _)| self.has_repair_connection(&self.servers[*index]))
        else {
            return Ok(());
        };
        let Server { condition, identity, .. } = &mut self.servers[index];
        let permission =
            if self.bug == Some(InjectedBug::TrustedHub) { RepairPermission::Hub } else { condition.permission };
        let Ok(plan) = ServerCondition { permission, ..condition.clone() }.accept(&order) else { return Ok(()) };
        self.trace.note(format_args!("server {index} carries out {order:?}"));
        require(condition.permission != RepairPermission::Nobody, "permission: the hub has changed a server's data")?;
        if plan.starts_cluster {
            let mut state =
                if self.bug == Some(InjectedBug::LostRevocations) { State::default() } else { identity.to_state() };
            require(state.is_expelled("stolen"), "revocation: a revoked node has returned")?;
            self.voters.insert(order.id.into(), 1);
            self.predecessors.insert(order.id.into(), identity.cluster);
            *identity = identity.start_cluster(&mut state, order.id.into());
        } else {
            (identity.origin, identity.cluster) = (ClusterOrigin::Rejoining, 0);
        }
        (condition.cluster, condition.is_retired) = (format_cluster_id(identity.cluster), false);
        condition.log =
            Some(LogCondition { last_entry: plan.starts_cluster.then_some((2, 0)), ..LogCondition::default() });
        Ok(())
    }

    /// Lets every server hear from the hub and from the LAN, and lets a waiting server join a leader.
    fn spread_news(&mut self) {
        let gossiping = self
            .servers
            .iter()
            .filter(|server| server.runs() && server.has_lan && self.bug != Some(InjectedBug::NoGossipProof));
        let proofs: Vec<String> = gossiping.flat_map(|server| server.identity.retired_proofs()).collect();
        let awaits_order = self.hub.site(SITE).expect("the site is registered").content.known.repaired_node;
        for index in 0..self.servers.len() {
            let server = &self.servers[index];
            let is_told = server.is_on
                && server.has_uplink
                && (self.has_leader(server) || server.condition.node != awaits_order)
                && with_applicant(server.identity.cluster, |applicant| decide(&self.hub, applicant, 0))
                    == Err(Rejection::Retired);
            let has_seen = server.runs()
                && server.has_lan
                && server.identity.retirement_proof().is_some_and(|own| proofs.contains(&own));
            self.servers[index].condition.is_retired |= is_told || has_seen;
        }
        let leader = self
            .servers
            .iter()
            .find(|server| server.has_lan && self.has_leader(server))
            .map(|server| server.identity.clone());
        let waiting =
            self.servers.iter_mut().find(|server| server.runs() && server.has_lan && server.identity.cluster == 0);
        if let Some((leader, server)) = leader.zip(waiting) {
            server.identity =
                server.identity.updated_from(&leader.to_state(), leader.cluster).expect("the cluster is new");
            server.condition.cluster = format_cluster_id(leader.cluster);
            *self.voters.entry(leader.cluster).or_default() += 1;
            self.spread_news();
        }
    }

    /// Ends all outages. Commands at the hub must then bring every server into one cluster.
    fn converge(&mut self) -> Result<(), String> {
        self.servers
            .iter_mut()
            .for_each(|server| (server.is_on, server.has_lan, server.has_uplink) = (true, true, true));
        self.orders.clear();
        for action in RepairAction::ALL {
            for index in 0..self.servers.len() {
                self.spread_news();
                self.order(&self.examine(), index, action);
                self.deliver()?;
            }
        }
        self.spread_news();
        let all_work = self.servers.iter().all(|server| self.has_leader(server));
        require(all_work && self.leading_clusters(|_| true).len() == 1, "convergence: a server is still broken")
    }
}
