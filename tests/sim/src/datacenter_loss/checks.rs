//! The invariants. An error starts with the name of the failed one.
//!
//! - `route`: datacenters that the network connects reach each other.
//! - `replica`: a replica converges, or reports an error and its lag.
//! - `answer`: no response with status 200 is empty or partial.

use std::time::Duration;

use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::World;
use super::plan::{PRIMARY, Server};
use crate::federation::api::{Api, RECOVERY_TIMEOUT, retry};
use crate::federation::checks::check_equal;
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;

/// The size of a value that is streamed.
pub(super) const LARGE_VALUE_BYTES: usize = 500_000;

/// How long the federation may take to adapt to a fault. It allows for one idle timeout and one election.
const ADAPTATION_TIME: Duration = Duration::from_secs(70);

/// Longer than any timeout of an agent, so that a reader sees how each request ends.
const READER_TIMEOUT: Duration = Duration::from_secs(120);

impl World {
    fn api(&self) -> Api {
        Api::new(&self.ground).with_timeout(Duration::from_secs(12))
    }

    /// Starts a download from the primary, and in half of the runs failover queries for `time`. The other half tests
    /// idle connections.
    pub(super) fn start_readers(&self, time: Duration) -> JoinSet<Result<(), String>> {
        let api = self.api().with_timeout(READER_TIMEOUT);
        let mut readers = JoinSet::new();
        let servers: Vec<Server> = self.hosts.iter().map(|host| host.node).collect();
        let _entered = self.users.enter();
        for _ in 0..self.random.pick(&[0, 20]) {
            let api = api.clone();
            let [from, to] = [(); 2].map(|()| self.random.pick(&servers));
            let delay = Duration::from_millis(self.random.below(time.as_secs() * 1000 + 10_000));
            readers.spawn(async move {
                sleep(delay).await;
                let Ok(nodes) = api.list(from, &format!("query/in-dc{}/execute", to.datacenter), "/Nodes").await else {
                    return Ok(());
                };
                check_equal(from, "instances", &nodes.len(), &1).map_err(|error| format!("answer: {error}"))
            });
        }
        let from = self.random.pick(&self.servers(self.random.pick(&[1, 2])));
        readers.spawn(async move {
            let Ok(response) = api.send_ok(from, "GET kv/large?raw&dc=dc0", "").await else { return Ok(()) };
            check_equal(from, "bytes", &response.body.len(), &LARGE_VALUE_BYTES)
                .map_err(|error| format!("answer: {error}"))
        });
        readers
    }

    /// Lets a fault last for at least `time`.
    pub(super) fn check_during_fault(&mut self, time: Duration) -> Result<(), String> {
        self.write_next_version()?;
        self.run_for(time)?;
        // A short fault ends before the federation has adapted.
        if time < ADAPTATION_TIME / 3 {
            return Ok(());
        }
        let remaining = ADAPTATION_TIME.saturating_sub(time).max(ADAPTATION_TIME / 3);
        self.check_routes(remaining)?;
        self.check_replicas(remaining, time)
    }

    pub(super) fn check_recovery(&mut self) -> Result<(), String> {
        self.ground.trace.note(format_args!("checking the recovery"));
        self.wait_until_all_vote()?;
        self.check_routes(RECOVERY_TIMEOUT)?;
        self.write_next_version()?;
        self.check_replicas(RECOVERY_TIMEOUT, Duration::ZERO)
    }

    fn write_next_version(&mut self) -> Result<(), String> {
        let Some(&server) = self.working_servers(PRIMARY).first() else { return Ok(()) };
        self.version += 1;
        self.call(server, "PUT kv/app/version", &json!(self.version)).map(drop)
    }

    pub(super) fn wait_until_all_vote(&mut self) -> Result<(), String> {
        let (api, servers): (_, Vec<Server>) = (self.api(), self.hosts.iter().map(|host| host.node).collect());
        self.complete(async move {
            let check = || async {
                for &server in &servers {
                    let members = api.list(server, "operator/raft/configuration", "/Servers").await?;
                    let votes = members.iter().any(|member| member["Node"] == server.name() && member["Voter"] == true);
                    check_equal(server, "voter", &votes, &true)?;
                }
                Ok(())
            };
            retry("raft", Instant::now() + RECOVERY_TIMEOUT, check).await
        })
    }

    fn check_routes(&mut self, limit: Duration) -> Result<(), String> {
        let servers = self.plan.datacenters().flat_map(|datacenter| self.working_servers(datacenter));
        let pairs = servers.flat_map(|from| self.plan.datacenters().map(move |to| (from, to)));
        let pairs: Vec<_> = pairs.filter(|(from, to)| self.are_connected(from.datacenter, *to)).collect();
        let api = self.api();
        self.complete(async move {
            let deadline = Instant::now() + limit;
            let mut checks = JoinSet::new();
            for (from, to) in pairs {
                let api = api.clone();
                let request = format!("PUT kv/reached?dc=dc{to}");
                checks
                    .spawn(async move { retry("route", deadline, || api.send_ok(from, &request, "")).await.map(drop) });
            }
            checks.join_all().await.into_iter().collect()
        })
    }

    /// A replica that is cut off from the primary has been so for `outage`.
    fn check_replicas(&mut self, limit: Duration, outage: Duration) -> Result<(), String> {
        for datacenter in self.plan.datacenters().skip(1) {
            let Some(&server) = self.working_servers(datacenter).first() else { continue };
            let api = self.api();
            let version = self.version;
            let is_connected = self.are_connected(datacenter, PRIMARY);
            // A new leader needs some seconds before it starts to count.
            let lag_min = outage.saturating_sub(Duration::from_secs(15));
            self.complete(async move {
                let check = || async {
                    for status in api.list(server, "operator/replication", "").await? {
                        let lag = Duration::from_millis(status["BehindMs"].as_u64().unwrap_or_default());
                        let is_true = match is_connected {
                            true => status["Error"] == "" && lag.is_zero(),
                            false => status["Error"] != "" && lag >= lag_min,
                        };
                        check_equal(server, &format!("truth of {status}"), &is_true, &true)?;
                    }
                    let value = api.send_ok(server, "GET kv/app/version?raw", "").await?.json();
                    if is_connected { check_equal(server, "version", &value, &json!(version)) } else { Ok(()) }
                };
                retry("replica", Instant::now() + limit, check).await
            })?;
        }
        Ok(())
    }
}
