//! Advances the hosts and their simulated users in lockstep. The fleet simulation also uses this module.

use std::time::Duration;

use agent_runtime::env::Random;
use bytes::Bytes;
use tokio::runtime::Runtime;
use tokio::time::Instant;

use super::api::{Api, RECOVERY_TIMEOUT, retry};
use super::host::{Host, HostId};
use crate::agents::clock::Clock;
use crate::agents::hosts::SharedEnvironment;
use crate::agents::net::Net;
use crate::agents::shared_client_state::CLIENT_IP;
use crate::client::Response;
use crate::environment::SimRandom;
use crate::log;
use crate::trace::Trace;

/// The length of a short simulation step, which is used when a packet is due to arrive soon. This length is also the
/// minimum one-way latency.
pub(crate) const STEP_MS: u64 = 10;

/// Creates an empty network, the run's random number generator, and the runtime for the simulated users.
pub(crate) fn create_environment(seed: u64) -> (SharedEnvironment, SimRandom, Runtime) {
    agent_raft::runtime::set_random_seed(seed);
    let clock = Clock::default();
    let random = SimRandom::new(seed);
    let trace = Trace::with_clock(&clock);
    let net = Net::new(&clock, &SimRandom::new(random.u64()), &trace);
    net.boot(CLIENT_IP);
    // Linux retransmits for about 15 minutes before it closes a connection.
    net.set_stall_timeout(900_000_000, 1_000_000_000);
    (SharedEnvironment { clock, net, trace }, random, crate::runtime::new(seed))
}

/// Runs one step. Fails if an agent has stopped or could not start.
pub(crate) fn advance_simulation<N>(
    ground: &SharedEnvironment,
    hosts: &mut [Host<N>],
    users: &Runtime,
    step_ms: u64,
) -> Result<(), String> {
    ground.clock.advance(step_ms);
    ground.net.deliver_due_events();
    for Host { name, life, .. } in hosts {
        let Some(life) = life else { continue };
        log::set_log_prefix(name, ground.clock.elapsed_us());
        life.run_for_ms(step_ms);
        if let Some(cause) = life.failure() {
            return Err(format!("agent: {name} {cause}"));
        }
    }
    users.block_on(async { tokio::time::sleep(Duration::from_millis(step_ms)).await });
    Ok(())
}

/// A simulation that advances step by step while a simulated operator waits for results.
pub(crate) trait SimulationDriver {
    fn ground(&self) -> &SharedEnvironment;

    /// Returns the runtime for the simulated users' tasks: the operator's requests, the workload and the recovery
    /// checks.
    fn users(&self) -> &Runtime;

    /// Advances the simulation by one step, using [`advance_simulation`].
    fn step(&mut self) -> Result<(), String>;

    fn run_for(&mut self, time: Duration) -> Result<(), String> {
        let end_us = self.ground().clock.deadline_us(time);
        while self.ground().clock.elapsed_us() < end_us {
            self.step()?;
        }
        Ok(())
    }

    /// Spawns `task` on the simulated users' runtime, advances the simulation until the task has finished, and returns
    /// its result.
    fn complete<T: Send + 'static>(
        &mut self,
        task: impl Future<Output = Result<T, String>> + Send + 'static,
    ) -> Result<T, String> {
        let task = self.users().spawn(task);
        while !task.is_finished() {
            self.step()?;
        }
        self.users().block_on(task).expect("users do not panic")
    }

    /// Repeats an operator's request until it succeeds.
    fn request(
        &mut self,
        node: impl HostId,
        token: &str,
        request: &str,
        body: impl Into<Bytes>,
    ) -> Result<Response, String> {
        let (api, request, body): (_, _, Bytes) =
            (Api::new(self.ground()).with_token(token), request.to_owned(), body.into());
        self.complete(async move {
            retry("operator", Instant::now() + RECOVERY_TIMEOUT, || api.send_ok(node, &request, body.clone())).await
        })
    }
}
