//! Three federated datacenters and a cluster peer, made of whole agents with ACLs, mTLS and QUIC.
//!
//! A run installs the federation (`setup.rs`). It then injects each fault of its [`Plan`] (`faults.rs`) under a write
//! load (`workload.rs`), and verifies that the federation recovers (`checks.rs`). It stops at the first failure.

mod api;
mod checks;
mod faults;
mod host;
mod plan;
mod setup;
mod workload;

use std::time::Duration;

use agent_runtime::env::Random;
use bytes::Bytes;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use self::api::{Api, RECOVERY_TIMEOUT, retry};
use self::checks::Checks;
use self::host::Host;
pub use self::plan::{Bug, DAY, Datacenter, Fault, Node, Plan, Scope};
use self::workload::Workload;
use crate::agents::clock::Clock;
use crate::agents::hosts::Ground;
use crate::agents::net::Net;
use crate::agents::scene::CLIENTS;
use crate::client::Response;
use crate::log;
use crate::outside::SimRandom;
use crate::trace::Trace;
use crate::world::Report;

/// The length of a step while a packet is due, and so the minimum one-way latency.
const STEP_MS: u64 = 10;

/// The length of a step otherwise.
const IDLE_STEP_MS: u64 = 50;

struct Federation {
    plan: Plan,
    ground: Ground,
    random: SimRandom,
    hosts: Vec<Host>,
    /// Runs the operator's requests, the workload and the checks.
    users: Runtime,
    api: Api,
    workload: Workload,
    writer: Option<JoinHandle<()>>,
}

/// Runs a plan. `seed` determines all randomness except that inside TLS and QUIC. Call outside a runtime.
pub fn run(seed: u64, plan: Plan) -> Report {
    let mut world = Federation::new(seed, plan);
    let broken = world.run().err().into_iter().collect();
    world.cut_power(Scope::All);
    Report { digest: world.ground.trace.digest(), broken, tail: world.ground.trace.tail() }
}

impl Federation {
    fn new(seed: u64, plan: Plan) -> Federation {
        agent_raft::runtime::seed(seed);
        let (clock, random) = (Clock::default(), SimRandom::new(seed));
        let trace = Trace::of_world(&clock);
        let net = Net::new(&clock, &SimRandom::new(random.u64()), &trace);
        net.boot(CLIENTS);
        // Linux retransmits for about 15 minutes before it closes a connection.
        net.set_patience(900_000_000, 1_000_000_000);
        if plan.bug == Some(Bug::NoReconnect) {
            net.forbid_reconnects();
        }
        let ground = Ground { clock, net, trace };
        let hosts = plan.nodes.iter().map(|node| Host::new(*node, &plan, random.u64(), &ground)).collect();
        let users = Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime");
        let api = Api::new(&ground);
        let workload = Workload::new(api.clone(), &plan.nodes, SimRandom::new(random.u64()));
        Federation { plan, ground, random, hosts, users, api, workload, writer: None }
    }

    fn run(&mut self) -> Result<(), String> {
        self.install()?;
        self.check()?;
        for fault in self.plan.faults.clone() {
            self.writer = Some(self.users.spawn(self.workload.clone().run()));
            self.run_for(Duration::from_millis(2_000 + self.random.below(4_000)))?;
            self.ground.trace.note(format_args!("{fault:?}"));
            self.inject(fault)?;
            self.stop_workload();
            self.check()?;
        }
        Ok(())
    }

    fn check(&mut self) -> Result<(), String> {
        let started_us = self.ground.clock.us();
        self.ground.trace.note(format_args!("checking"));
        self.complete(
            Checks { api: self.api.clone(), plan: self.plan.clone(), workload: self.workload.clone() }.run(),
        )?;
        let (seconds, writes) =
            ((self.ground.clock.us() - started_us) / 1_000_000, self.workload.ledger().acknowledged.len());
        self.ground.trace.note(format_args!("recovered after {seconds} s with {writes} ledger writes"));
        Ok(())
    }

    fn stop_workload(&mut self) {
        if let Some(writer) = self.writer.take() {
            writer.abort();
            // The error reports the cancellation.
            let _ = self.users.block_on(writer);
        }
    }

    /// Advances time. Fails if an agent has stopped or could not start.
    fn step(&mut self) -> Result<(), String> {
        let Ground { clock, net, .. } = &self.ground;
        let is_idle = net.next_due().is_none_or(|due| due > clock.us() + IDLE_STEP_MS * 1_000);
        let step_ms = if is_idle { IDLE_STEP_MS } else { STEP_MS };
        clock.advance(step_ms);
        net.deliver();
        for Host { name, life, .. } in &mut self.hosts {
            let Some(life) = life else { continue };
            log::speaks(name, clock.us());
            life.run_for_ms(step_ms);
            if let Some(cause) = life.failure() {
                return Err(format!("agent: {name} {cause}"));
            }
        }
        self.users.block_on(async { tokio::time::sleep(Duration::from_millis(step_ms)).await });
        Ok(())
    }

    fn run_for(&mut self, time: Duration) -> Result<(), String> {
        let end_us = self.ground.clock.after(time);
        while self.ground.clock.us() < end_us {
            self.step()?;
        }
        Ok(())
    }

    /// Advances time until a user's task has finished.
    fn complete<T: Send + 'static>(
        &mut self,
        task: impl Future<Output = Result<T, String>> + Send + 'static,
    ) -> Result<T, String> {
        let task = self.users.spawn(task);
        while !task.is_finished() {
            self.step()?;
        }
        self.users.block_on(task).expect("users do not panic")
    }

    /// Repeats an operator's request until it succeeds.
    fn request(&mut self, node: Node, token: &str, request: &str, body: impl Into<Bytes>) -> Result<Response, String> {
        let (api, request, body): (_, _, Bytes) = (self.api.with_token(token), request.to_owned(), body.into());
        self.complete(async move {
            retry("operator", Instant::now() + RECOVERY_TIMEOUT, || api.ok(node, &request, body.clone())).await
        })
    }

    fn host(&mut self, node: Node) -> &mut Host {
        self.hosts.iter_mut().find(|host| host.node == node).expect("every node has a host")
    }

    fn nodes(&self, scope: Scope) -> Vec<Node> {
        self.plan.nodes.iter().copied().filter(|node| scope.contains(*node)).collect()
    }

    fn servers(&self, datacenter: Datacenter) -> Vec<Node> {
        self.nodes(Scope::Datacenter(datacenter)).into_iter().filter(|node| node.is_server).collect()
    }
}
