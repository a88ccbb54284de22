//! Advances the hosts and their simulated users in lockstep. The fleet simulation also uses this module.

use std::time::Duration;

use agent_runtime::env::Random;
use bytes::Bytes;
use tokio::runtime::Runtime;
use tokio::time::Instant;

use super::api::{Api, RECOVERY_TIMEOUT, retry};
use super::host::{Address, Host};
use crate::agents::clock::Clock;
use crate::agents::hosts::SharedEnvironment;
use crate::agents::net::Net;
use crate::agents::scene::CLIENT_IP;
use crate::client::Response;
use crate::log;
use crate::outside::SimRandom;
use crate::trace::Trace;

/// The length of a simulation step while a packet is due for delivery. This length is also the minimum one-way latency.
pub(crate) const STEP_MS: u64 = 10;

/// Creates an empty network, the run's random number generator, and the runtime for the simulated users.
pub(crate) fn create_environment(seed: u64) -> (SharedEnvironment, SimRandom, Runtime) {
    agent_raft::runtime::seed(seed);
    let (clock, random) = (Clock::default(), SimRandom::new(seed));
    let trace = Trace::with_clock(&clock);
    let net = Net::new(&clock, &SimRandom::new(random.u64()), &trace);
    net.boot(CLIENT_IP);
    // Linux retransmits for about 15 minutes before it closes a connection.
    net.set_stall_timeout(900_000_000, 1_000_000_000);
    (SharedEnvironment { clock, net, trace }, random, crate::runtime::new(seed))
}

/// Runs one step. Fails if an agent has stopped or could not start.
pub(crate) fn advance<N>(
    ground: &SharedEnvironment,
    hosts: &mut [Host<N>],
    users: &Runtime,
    step_ms: u64,
) -> Result<(), String> {
    ground.clock.advance(step_ms);
    ground.net.deliver();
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
pub(crate) trait Driver {
    fn ground(&self) -> &SharedEnvironment;

    /// Returns the runtime that runs the operator's requests, the workload and the checks.
    fn users(&self) -> &Runtime;

    /// Calls [`advance`] once.
    fn step(&mut self) -> Result<(), String>;

    fn run_for(&mut self, time: Duration) -> Result<(), String> {
        let end_us = self.ground().clock.deadline_us(time);
        while self.ground().clock.elapsed_us() < end_us {
            self.step()?;
        }
        Ok(())
    }

    /// Advances time until a user's task has finished.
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
        node: impl Address,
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
