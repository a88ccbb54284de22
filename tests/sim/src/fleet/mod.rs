//! Simulates a hub and its sites with complete agents. Every site is behind a NAT.
//!
//! A run installs the fleet (`setup.rs`) and plays the episodes of its [`Plan`]. In an episode, a fault (`faults.rs`)
//! overlaps with an operator's work (`operator.rs`), while requests (`workload.rs`) are compared with the expected
//! permissions (`model.rs`). The fleet must then recover (`checks.rs`). Most runs end with an idle period (`idle.rs`).

mod checks;
pub mod dialing;
mod faults;
pub mod flood;
mod idle;
pub mod keep_alive;
mod model;
pub mod node_tokens;
mod operator;
mod plan;
pub mod reports;
pub mod rollout;
pub mod round_trips;
mod setup;
pub mod silent_leader;
pub mod slow_mesh;
pub mod slow_uplink;
pub mod stranding;
pub mod values;
mod workload;

use std::time::Duration;

use agent_runtime::env::Random;
use serde_json::Value;
use tokio::runtime::Runtime;

use self::checks::{RECONNECT_TIME_LIMIT, RecoveryChecks};
use self::faults::ActiveFault;
use self::model::{Node, SharedModel};
pub use self::plan::{Episode, Fault, InjectedBug, OperatorChange, Outage, Plan, RestoreTarget, Site, SiteClock};
use self::workload::Workload;
use crate::agents::hosts::SharedEnvironment;
use crate::environment::SimRandom;
use crate::federation::api::Api;
use crate::federation::driver::{self, STEP_MS, SimulationDriver};
use crate::federation::host::Host;
use crate::world::Report;

const STEP_MS_MAX: u64 = 200;

struct Fleet {
    /// The plan of the run. The entries in `plan.sites` are updated when a fault changes a site's clock or its UDP
    /// blocking.
    plan: Plan,
    ground: SharedEnvironment,
    random: SimRandom,
    hosts: Vec<Host<Node>>,
    users: Runtime,
    api: Api,
    model: SharedModel,
    /// The site invitation in the disk image from which all devices are installed.
    invitation: Value,
    fault: ActiveFault,
    /// The length of the longest simulation step. Packets are delivered only between steps, so a packet may arrive late
    /// by up to this time.
    step_ms_max: u64,
}

/// Runs a plan. `seed` determines everything except keys and encrypted bytes. Call outside a runtime.
pub fn run(seed: u64, plan: Plan) -> Report {
    simulate(seed, plan, Fleet::run)
}

fn simulate(seed: u64, plan: Plan, story: impl FnOnce(&mut Fleet) -> Result<(), String>) -> Report {
    let (ground, random, users) = driver::create_environment(seed);
    let api = Api::new(&ground);
    let (hosts, model, invitation, fault) = Default::default();
    let mut fleet =
        Fleet { plan, ground, random, hosts, users, api, model, invitation, fault, step_ms_max: STEP_MS_MAX };
    let broken = story(&mut fleet).err().into_iter().collect();
    fleet.destroy(&fleet.nodes(|_| true));
    Report { digest: fleet.ground.trace.digest(), broken, tail: fleet.ground.trace.tail() }
}

impl Fleet {
    fn run(&mut self) -> Result<(), String> {
        self.install_hub_and_sites()?;
        self.check_recovery(RECONNECT_TIME_LIMIT)?;
        self.plan.episodes.clone().into_iter().try_for_each(|episode| self.play_episode(episode))?;
        if self.plan.ends_idle { self.run_idle_period() } else { Ok(()) }
    }

    fn play_episode(&mut self, episode: Episode) -> Result<(), String> {
        self.ground.trace.note(format_args!("{episode:?}"));
        let backup = episode.restore.map(|_| self.save_backup()).transpose()?;
        let workload = self.users.spawn(self.workload(episode.site).run());
        self.run_for(Duration::from_millis(1_000 + self.random.below(3_000)))?;
        if let Some(fault) = episode.fault {
            self.inject(fault, episode.site)?;
        }
        self.run_for(Duration::from_millis(self.random.below(4_000)))?;
        self.apply_operator_change(episode)?;
        if let Some(backup) = backup {
            self.restore(episode, backup)?;
        }
        self.wait_until_fault_ends()?;
        workload.abort();
        // Ignore the task's `JoinError`, which only reports that the workload was canceled.
        let _ = self.users.block_on(workload);
        self.check_recovery(checks::reconnect_time_limit_after(episode))
    }

    fn workload(&self, focus: usize) -> Workload {
        Workload {
            api: self.api.clone(),
            clock: self.ground.clock.clone(),
            random: SimRandom::new(self.random.u64()),
            model: self.model.clone(),
            hub_has_acls: self.plan.hub_has_acls,
            focus,
        }
    }

    fn check_recovery(&mut self, limit: Duration) -> Result<(), String> {
        let started_us = self.ground.clock.elapsed_us();
        let devices = self.model.lock().admitted_devices();
        let writes: usize = devices.iter().map(|device| device.acknowledged.len()).sum();
        self.ground.trace.note(format_args!("checking"));
        self.complete(RecoveryChecks { api: self.api.clone(), hub: self.hub_servers(), devices }.run(limit))?;
        let seconds = (self.ground.clock.elapsed_us() - started_us) / 1_000_000;
        self.ground.trace.note(format_args!("recovered after {seconds} s with {writes} ledger writes"));
        Ok(())
    }

    fn hub_servers(&self) -> Vec<Node> {
        self.model.lock().hub.clone()
    }

    fn nodes(&self, is_wanted: impl Fn(&Node) -> bool) -> Vec<Node> {
        self.hosts.iter().map(|host| host.node).filter(is_wanted).collect()
    }

    fn host(&self, node: Node) -> &Host<Node> {
        self.hosts.iter().find(|host| host.node == node).expect("every node has a host")
    }

    fn destroy(&mut self, nodes: &[Node]) {
        self.cut_power(nodes);
        self.hosts.retain(|host| !nodes.contains(&host.node));
        self.model.lock().devices.iter_mut().for_each(|device| device.is_destroyed |= device.servers == nodes);
    }
}

impl SimulationDriver for Fleet {
    fn ground(&self) -> &SharedEnvironment {
        &self.ground
    }

    fn users(&self) -> &Runtime {
        &self.users
    }

    fn step(&mut self) -> Result<(), String> {
        self.end_fault_if_due();
        let due_us =
            self.ground.net.next_event_time_us().unwrap_or(u64::MAX).saturating_sub(self.ground.clock.elapsed_us());
        let step_ms = due_us.div_ceil(1_000).clamp(STEP_MS, self.step_ms_max);
        driver::advance_simulation(&self.ground, &mut self.hosts, &self.users, step_ms)?;
        self.model.lock().violation.take().map_or(Ok(()), Err)
    }
}
