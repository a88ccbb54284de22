//! A staged rollout during which the hub's leader or a site loses power.
//!
//! Faults are triggered by the rollout's own writes, so that the seeds cover each step of the rollout. After every
//! simulation step, `rollout/ledger.rs` records which revision each site has applied, and checks those records against
//! the rollout's stage gates.

mod ledger;
pub mod release;
pub mod revert;

use std::time::Duration;

use agent_core::state::blob::BlobRef;
use agent_core::state::bundle::RevisionId;
use agent_fleet_records::desired::{Assignment, AssignmentTier, Definition, Item, ItemKind, Revision};
use agent_fleet_records::rollout::Phase;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use self::ledger::{NEW_REVISION, OLD_REVISION, RolloutLedger};
use super::checks::RECONNECT_TIME_LIMIT;
use super::model::{Node, site_name};
use super::{Fleet, Plan, Site};
use crate::environment::SimRandom;
use crate::federation::api::ROOT_TOKEN;
use crate::federation::driver::SimulationDriver;
use crate::world::Report;

const SITE_COUNT: usize = 4;

/// The wait time of each stage.
const STAGE_WAIT_TIME: Duration = Duration::from_secs(4);

/// The approximate number of Raft writes in a rollout without faults.
const TYPICAL_WRITES_PER_ROLLOUT: u64 = 16;

/// The time limit for a rollout. It is long enough for the rollout to wait twice for a site that does not respond.
const ROLLOUT_DURATION_MAX: Duration = Duration::from_secs(400);

/// The target of a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PowerCutTarget {
    /// The hub's leader.
    HubLeader,
    /// All servers of this site.
    Site(usize),
}

/// A power cut during the rollout.
#[derive(Clone, Copy, Debug)]
pub struct PowerCut {
    /// The hosts that lose power.
    pub victim: PowerCutTarget,
    /// How many Raft writes the rollout makes before this power cut is triggered.
    pub after_writes: u64,
    /// The delay between the Raft write that triggers this power cut and the loss of power.
    pub delay: Duration,
    /// How long the power is off. `None` means that the power stays off until the rollout has ended.
    pub length: Option<Duration>,
}

/// The parameters of a run.
#[derive(Clone, Debug, Default)]
pub struct RolloutPlan {
    /// Whether the hub has three servers instead of one.
    pub hub_is_cluster: bool,
    /// Whether the hub and the first site have ACLs.
    pub has_acls: bool,
    /// The site at which the new revision adds a critical check.
    pub broken_site: Option<usize>,
    /// Whether the last site is off during the whole rollout.
    pub has_offline_site: bool,
    /// The power cuts during the rollout.
    pub cuts: Vec<PowerCut>,
    /// An injected bug: the hub waits less time at each stage than the simulator's checks require.
    pub waits_too_little: bool,
}

impl RolloutPlan {
    /// Derives a plan from a seed.
    pub fn from_seed(seed: u64) -> RolloutPlan {
        let random = SimRandom::new(!seed);
        let site = || random.below(SITE_COUNT as u64 - 1) as usize;
        let cut = |victim, after_writes| PowerCut {
            victim,
            after_writes,
            delay: Duration::from_millis(random.below(random.pick(&[30, 300, 3_000]))),
            length: (victim == PowerCutTarget::HubLeader || random.chance_per_mille(850))
                .then(|| Duration::from_millis(500 + random.below(random.pick(&[3_000, 15_000])))),
        };
        let first = if (seed / TYPICAL_WRITES_PER_ROLLOUT).is_multiple_of(2) {
            PowerCutTarget::HubLeader
        } else {
            PowerCutTarget::Site(site())
        };
        let mut cuts = vec![cut(first, 1 + seed % TYPICAL_WRITES_PER_ROLLOUT)];
        if random.chance_per_mille(300) {
            cuts.push(cut(
                random.pick(&[PowerCutTarget::HubLeader, PowerCutTarget::Site(site())]),
                1 + random.below(TYPICAL_WRITES_PER_ROLLOUT),
            ));
        }
        RolloutPlan {
            hub_is_cluster: random.chance_per_mille(500),
            has_acls: random.chance_per_mille(300),
            broken_site: random.chance_per_mille(350).then(site),
            has_offline_site: random.chance_per_mille(500),
            cuts,
            waits_too_little: false,
        }
    }
}

/// Runs a plan. Call outside a runtime.
pub fn run(seed: u64, plan: &RolloutPlan) -> Report {
    let mut sites = [Site::default(); SITE_COUNT];
    sites[0].has_acls = plan.has_acls;
    let topology = Plan { hub_is_cluster: plan.hub_is_cluster, hub_has_acls: plan.has_acls, sites, ..Plan::default() };
    super::simulate(seed, topology, |fleet| fleet.roll_out(plan))
}

/// An event that a `PowerCut` has scheduled: either the loss of power, or the later boot of the affected hosts.
enum PendingPowerEvent {
    Cut(PowerCut),
    Boot(Vec<Node>),
}

impl Fleet {
    fn roll_out(&mut self, plan: &RolloutPlan) -> Result<(), String> {
        self.ground.trace.note(format_args!("{plan:?}"));
        self.install_hub_and_sites()?;
        let last = self.install_device(SITE_COUNT - 1)?;
        self.admit(&last, Default::default())?;
        self.store_revision(OLD_REVISION, None)?;
        self.send_management_request("PUT fleet/rollout", json!({ "Revision": OLD_REVISION, "Base": 0 }).to_string())?;
        self.store_revision(NEW_REVISION, plan.broken_site)?;
        let mut ledger = RolloutLedger::default();
        self.wait_until_all_sites_run(OLD_REVISION, &mut ledger)?;
        if plan.has_offline_site {
            self.cut_power(&last.servers);
            ledger.offline = Some(SITE_COUNT - 1);
            let query = format!("GET sites?status=offline&filter=Name==%22{}%22", site_name(SITE_COUNT - 1));
            self.wait_for_listed_site_count(&query, 1)?;
        }
        let wait = if plan.waits_too_little { 1 } else { STAGE_WAIT_TIME.as_secs() };
        let stages = [format!("name={}", site_name(0)), "2".to_owned()];
        let request =
            json!({ "Revision": NEW_REVISION, "Base": OLD_REVISION, "Stages": stages, "Wait": format!("{wait}s") });
        self.send_management_request("PUT fleet/rollout", request.to_string())?;
        self.run_until_rollout_ends(plan, &mut ledger)?;
        let stable = ledger.check_rollout_outcome(plan)?;
        self.hosts.iter_mut().filter(|host| host.life.is_none()).for_each(|host| host.boot(&self.ground));
        self.wait_until_all_sites_run(stable, &mut ledger)
    }

    /// Stores a revision at the hub. The revision sets both KV keys in `ledger::KEYS` to the revision number.
    fn store_revision(&mut self, id: RevisionId, broken_site: Option<usize>) -> Result<(), String> {
        let value = id.to_string().into_bytes();
        let body = json!({ "id": "till", "name": "till", "ttl": "1s" });
        let check = serde_json::to_vec(&Definition { body, ..Definition::default() }).expect("JSON");
        let item = |kind, name: &str, content: &[u8]| Item { kind, name: name.into(), content: BlobRef::of(content) };
        let keys = ledger::KEYS.map(|key| item(ItemKind::Key, key, &value));
        let items = [item(ItemKind::Prefix, "config/", b"")].into_iter().chain(keys).collect();
        let mut assignments = vec![Assignment { name: "all".into(), items, ..Assignment::default() }];
        assignments.extend(broken_site.map(|site| Assignment {
            name: site_name(site),
            tier: AssignmentTier::Site,
            items: vec![item(ItemKind::Check, "till", &check)],
            ..Assignment::default()
        }));
        let manifest = Revision::new(id, assignments).manifest();
        let blobs = [&Vec::new(), &value, &check, &manifest].map(|content| STANDARD.encode(content));
        self.send_management_request("PUT fleet/blobs", json!(blobs).to_string())?;
        self.send_management_request(
            "PUT fleet/revision",
            json!({ "Manifest": BlobRef::of(&manifest), "Base": id - 1 }).to_string(),
        )
        .map(drop)
    }

    /// Waits until every site runs this revision, and the hub lists every site with that revision.
    fn wait_until_all_sites_run(&mut self, revision: RevisionId, ledger: &mut RolloutLedger) -> Result<(), String> {
        let deadline_us = self.ground.clock.deadline_us(RECONNECT_TIME_LIMIT + RECONNECT_TIME_LIMIT);
        while !ledger.all_sites_have_applied(revision) {
            if self.ground.clock.elapsed_us() > deadline_us {
                return Err(format!("delivery: not all sites run revision {revision}: {ledger:?}"));
            }
            self.step()?;
            ledger.observe_fleet(self)?;
        }
        let filter = format!("Report.AppliedRevision=={revision}%20and%20Report.Converged==true");
        self.wait_for_listed_site_count(&format!("GET sites?status=online&filter={filter}"), SITE_COUNT)
    }

    /// Asks every hub server, because one that has yet to connect to another lists that one's sites as offline.
    fn wait_for_listed_site_count(&mut self, query: &str, count: usize) -> Result<(), String> {
        self.hub_servers().into_iter().try_for_each(|server| self.wait_until_server_lists(server, query, count))
    }

    fn wait_until_server_lists(&mut self, server: Node, query: &str, count: usize) -> Result<(), String> {
        let deadline_us = self.ground.clock.deadline_us(RECONNECT_TIME_LIMIT + RECONNECT_TIME_LIMIT);
        loop {
            let sites = self.request(server, ROOT_TOKEN, query, "")?.json();
            if sites.as_array().is_some_and(|sites| sites.len() == count) {
                return Ok(());
            }
            if self.ground.clock.elapsed_us() > deadline_us {
                return Err(format!("reports: {query} should list {count} sites: {sites}"));
            }
            self.run_for(Duration::from_secs(1))?;
        }
    }

    fn run_until_rollout_ends(&mut self, plan: &RolloutPlan, ledger: &mut RolloutLedger) -> Result<(), String> {
        let deadline_us = self.ground.clock.deadline_us(ROLLOUT_DURATION_MAX);
        let mut armed = plan.cuts.clone();
        let mut due = Vec::new();
        loop {
            ledger.observe_fleet(self)?;
            let now_us = self.ground.clock.elapsed_us();
            for cut in armed.extract_if(.., |cut| cut.after_writes <= ledger.writes) {
                due.push((self.ground.clock.deadline_us(cut.delay), PendingPowerEvent::Cut(cut)));
            }
            for (_, event) in due.extract_if(.., |(at_us, _)| *at_us <= now_us).collect::<Vec<_>>() {
                due.extend(self.cut_or_restore_power(event, ledger));
            }
            if ledger.phase().is_some_and(|phase| phase != Phase::Running) && due.is_empty() {
                return Ok(());
            }
            if now_us > deadline_us {
                return Err(format!("progress: the rollout did not end: {ledger:?}"));
            }
            self.step()?;
        }
    }

    /// Cuts or restores the power, depending on `event`. After a temporary power cut, returns the `Boot` event and the
    /// time at which it is due.
    fn cut_or_restore_power(
        &mut self,
        event: PendingPowerEvent,
        ledger: &mut RolloutLedger,
    ) -> Option<(u64, PendingPowerEvent)> {
        let cut = match event {
            PendingPowerEvent::Cut(cut) => cut,
            PendingPowerEvent::Boot(nodes) => {
                let is_off = |host: &&mut super::Host<Node>| nodes.contains(&host.node) && host.life.is_none();
                self.hosts.iter_mut().filter(is_off).for_each(|host| host.boot(&self.ground));
                return None;
            }
        };
        let is_victim = |node: &Node| match (cut.victim, self.host(*node).life.as_ref()) {
            (_, None) => false,
            (PowerCutTarget::Site(site), _) => node.site() == Some(site),
            (PowerCutTarget::HubLeader, Some(life)) => {
                node.site().is_none() && life.consensus().is_some_and(|raft| raft.leadership().is_self)
            }
        };
        let nodes = self.nodes(is_victim);
        self.ground.trace.note(format_args!("power cut after {} writes: {nodes:?}", ledger.writes));
        self.cut_power(&nodes);
        if cut.length.is_none() {
            nodes
                .iter()
                .filter_map(|node| node.site())
                .for_each(|site| ledger.record_permanent_power_loss(site, self.ground.clock.elapsed_us()));
        }
        cut.length.map(|length| (self.ground.clock.deadline_us(length), PendingPowerEvent::Boot(nodes)))
    }
}
