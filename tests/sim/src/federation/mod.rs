//! Simulates three federated datacenters and a cluster peer. They consist of complete agents that use ACLs, mTLS and
//! QUIC.
//!
//! A run installs the federation (`setup.rs`). It then injects each fault of its [`Plan`] (`faults.rs`) under a write
//! load (`workload.rs`), and verifies that the federation recovers (`checks.rs`). It stops at the first failure.

pub(crate) mod api;
pub(crate) mod checks;
pub(crate) mod driver;
mod faults;
pub(crate) mod host;
pub(crate) mod mesh_traffic;
mod plan;
mod setup;
pub(crate) mod uplink_range;
mod workload;

use std::time::Duration;

use agent_runtime::env::Random;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use self::api::Api;
use self::checks::RecoveryChecks;
use self::driver::{STEP_MS, SimulationDriver};
use self::host::Host;
pub use self::plan::{Datacenter, Fault, FaultScope, InjectedBug, Node, Plan, SECONDS_PER_DAY};
use self::workload::Workload;
use crate::agents::hosts::SharedEnvironment;
use crate::environment::SimRandom;
use crate::world::Report;

/// The length of a simulation step while no packet is due for delivery.
const IDLE_STEP_MS: u64 = 50;

struct Federation {
    plan: Plan,
    ground: SharedEnvironment,
    random: SimRandom,
    hosts: Vec<Host>,
    /// The runtime for the simulated users' tasks: the operator's requests, the workload and the recovery checks.
    users: Runtime,
    api: Api,
    workload: Workload,
    writer: Option<JoinHandle<()>>,
}

/// Runs a plan. `seed` determines everything except keys and encrypted bytes. Call outside a runtime.
pub fn run(seed: u64, plan: Plan) -> Report {
    let mut world = Federation::new(seed, plan);
    let broken = world.run().err().into_iter().collect();
    world.cut_power(FaultScope::All);
    Report { digest: world.ground.trace.digest(), broken, tail: world.ground.trace.tail() }
}

impl Federation {
    fn new(seed: u64, plan: Plan) -> Federation {
        let (ground, random, users) = driver::create_environment(seed);
        if plan.bug == Some(InjectedBug::NoReconnect) {
            ground.net.forbid_reconnects();
        }
        let hosts = plan.nodes.iter().map(|node| Host::new(*node, &plan, random.u64(), &ground)).collect();
        let api = Api::new(&ground);
        let workload = Workload::new(api.clone(), &plan.nodes, SimRandom::new(random.u64()));
        Federation { plan, ground, random, hosts, users, api, workload, writer: None }
    }

    fn run(&mut self) -> Result<(), String> {
        self.set_up_datacenters()?;
        self.check_recovery()?;
        for fault in self.plan.faults.clone() {
            self.writer = Some(self.users.spawn(self.workload.clone().run()));
            self.run_for(Duration::from_millis(2_000 + self.random.below(4_000)))?;
            self.ground.trace.note(format_args!("{fault:?}"));
            self.inject(fault)?;
            self.stop_workload();
            self.check_recovery()?;
        }
        Ok(())
    }

    fn check_recovery(&mut self) -> Result<(), String> {
        let started_us = self.ground.clock.elapsed_us();
        self.ground.trace.note(format_args!("checking"));
        self.complete(
            RecoveryChecks { api: self.api.clone(), plan: self.plan.clone(), workload: self.workload.clone() }.run(),
        )?;
        let seconds = (self.ground.clock.elapsed_us() - started_us) / 1_000_000;
        let writes = self.workload.ledger().acknowledged.len();
        self.ground.trace.note(format_args!("recovered after {seconds} s with {writes} ledger writes"));
        Ok(())
    }

    fn stop_workload(&mut self) {
        if let Some(writer) = self.writer.take() {
            writer.abort();
            // Ignore the `JoinError`, which only means that the writer task was canceled.
            let _ = self.users.block_on(writer);
        }
    }

    fn host(&mut self, node: Node) -> &mut Host {
        self.hosts.iter_mut().find(|host| host.node == node).expect("every node has a host")
    }

    fn nodes(&self, scope: FaultScope) -> Vec<Node> {
        self.plan.nodes.iter().copied().filter(|node| scope.contains(*node)).collect()
    }

    fn servers(&self, datacenter: Datacenter) -> Vec<Node> {
        self.nodes(FaultScope::Datacenter(datacenter)).into_iter().filter(|node| node.is_server).collect()
    }
}

impl SimulationDriver for Federation {
    fn ground(&self) -> &SharedEnvironment {
        &self.ground
    }

    fn users(&self) -> &Runtime {
        &self.users
    }

    fn step(&mut self) -> Result<(), String> {
        let SharedEnvironment { clock, net, .. } = &self.ground;
        let is_idle = net.next_event_time_us().is_none_or(|due| due > clock.elapsed_us() + IDLE_STEP_MS * 1_000);
        driver::advance_simulation(
            &self.ground,
            &mut self.hosts,
            &self.users,
            if is_idle { IDLE_STEP_MS } else { STEP_MS },
        )
    }
}
