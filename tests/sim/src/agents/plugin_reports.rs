//! Plugin status reports: the leader's list converges after each change, power cut and restart.
//!
//! Simulated agents run no plugins, so each server's reporter sends a status that the scenario sets.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use agent_endpoints::Api;
use agent_endpoints::in_process_api::InProcessApi;
use agent_endpoints::plugin::reporter;
use agent_endpoints::plugin::view::PluginStatusByNode;
use agent_node_rules::plugin::report::{NodePluginState, PluginStatus, Report};
use tokio::sync::Notify;

use super::agent_process::AgentProcess;
use super::{Plan, World};
use crate::world::Report as Outcome;

const SERVERS: usize = 3;

/// The timeout for each wait. It allows for failure detection, an election and the reporter's longest backoff.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The plugin version that all servers report, and one signal per server. Each signal tells that server's reporter task
/// that the version has changed.
#[derive(Default)]
struct StatusReporterInputs {
    version: Arc<Mutex<String>>,
    changed: [Arc<Notify>; SERVERS],
}

/// Runs the scenario for `seed`. Call outside a runtime.
pub fn run(seed: u64) -> Outcome {
    agent_raft::runtime::set_random_seed(seed);
    let mut world = World::new(seed, Plan { servers: SERVERS, clients: 1, ..Plan::from_seed(seed) });
    if world.form_cluster() {
        let result = world.check_reports_survive_failures();
        world.scene.record_violation(result);
    }
    world.report()
}

impl World {
    fn check_reports_survive_failures(&mut self) -> Result<(), String> {
        let fleet = StatusReporterInputs::default();
        (0..SERVERS).try_for_each(|place| self.start_reporter(place, &fleet))?;
        for round in 0..2 {
            let version = format!("1.0.{round}");
            fleet.version.lock().expect("no task panicked").clone_from(&version);
            fleet.changed.iter().for_each(|changed| changed.notify_one());
            self.wait_for_plugin_statuses(0, &version, None)?;

            // Crash the leader. The plugin status does not change, so only the election can cause the agents to resend
            // their reports.
            let is_leader =
                |life: &AgentProcess| life.consensus().is_some_and(|consensus| consensus.leadership().is_self);
            let leader = self.hosts.iter().position(|host| host.life.as_ref().is_some_and(is_leader)).unwrap_or(0);
            let power_failed = self.random.below(2) == 0;
            self.crash(leader, power_failed);
            self.wait_for_plugin_statuses((leader + 1) % SERVERS, &version, Some(leader))?;
            self.boot(leader);
            self.start_reporter(leader, &fleet)?;
            self.wait_for_plugin_statuses(leader, &version, None)?;
        }
        Ok(())
    }

    fn server_api(&self, place: usize) -> Option<(&AgentProcess, Arc<Api>)> {
        let life = self.hosts[place].life.as_ref()?;
        Some((life, Arc::new(Api::Server(life.with_agent(|agent| agent.server().cloned())??))))
    }

    fn start_reporter(&mut self, place: usize, fleet: &StatusReporterInputs) -> Result<(), String> {
        self.run_until(TIMEOUT, |world| world.server_api(place).is_some());
        let (life, api) = self.server_api(place).ok_or("plugin reports: a server did not start")?;
        let version = Arc::clone(&fleet.version);
        let report = move || {
            let version = version.lock().expect("no task panicked").clone();
            Report::from([("ping".to_owned(), PluginStatus { digest: version.clone(), version, ..Default::default() })])
        };
        life.spawn(reporter::run(api, report, Arc::clone(&fleet.changed[place])));
        Ok(())
    }

    /// Waits until the server at index `place` lists the expected plugin status for every server.
    ///
    /// The plugin must be active, with `version`. The exception is the server at index `down`, where it must not be
    /// active.
    fn wait_for_plugin_statuses(&mut self, place: usize, version: &str, down: Option<usize>) -> Result<(), String> {
        let entry =
            |server: usize| (self.hosts[server].name.clone(), (Some(server) != down).then(|| version.to_owned()));
        let expected: BTreeMap<_, _> = (0..SERVERS).map(entry).collect();
        let listed = Arc::new(Mutex::new(BTreeMap::new()));
        let (life, api) = self.server_api(place).ok_or("plugin reports: the queried server is down")?;
        let latest = Arc::clone(&listed);
        let goal = expected.clone();
        life.spawn(async move {
            while *latest.lock().expect("no task panicked") != goal {
                tokio::time::sleep(Duration::from_secs(1)).await;
                let response = InProcessApi::new(Arc::clone(&api)).get_as_agent("/v1/plugin/nodes/ping").await;
                let view = response
                    .ok()
                    .and_then(|response| serde_json::from_slice::<PluginStatusByNode>(response.body_bytes()).ok());
                let nodes = view.into_iter().flat_map(|view| view.nodes);
                let active = nodes
                    .map(|node| (node.node, (node.state == NodePluginState::Active).then_some(node.status.version)));
                *latest.lock().expect("no task panicked") = active.collect();
            }
        });
        let latest = || listed.lock().expect("no task panicked").clone();
        match self.run_until(TIMEOUT, |_| latest() == expected) {
            true => Ok(()),
            false => Err(format!("plugin reports: the leader lists {:?} instead of {expected:?}", latest())),
        }
    }
}
