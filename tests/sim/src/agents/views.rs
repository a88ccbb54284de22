//! Simulates a client agent's cached views during leader changes, snapshot restores and permission changes.
//!
//! An operator makes one change at a time, and then sends every query directly to a server (a direct read). Watchers
//! send the same queries to the client agent. Each response to a watcher must equal the direct read at the same index.
//! A watcher's index must never decrease, and in the end every watcher must have the final state.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};

use super::clients::request_with_timeout;
use super::hosts::Host;
use super::shared_client_state::SharedClientState;
use super::{Plan, World};
use crate::client::Response;
use crate::world::Report;

const SERVER_COUNT: usize = 3;
const CHANGE_COUNT: usize = 14;

/// The time limit for each phase.
const PHASE_TIMEOUT: Duration = Duration::from_secs(90);

const ROOT_TOKEN: &str = "00000000-0000-4000-8000-00000000000a";
const READER_TOKEN: &str = "00000000-0000-4000-8000-00000000000b";
const READER_ACCESSOR: &str = "00000000-0000-4000-8000-00000000000c";

/// The token and the path of each query.
const QUERIES: [(&str, &str); 3] = [
    (ROOT_TOKEN, "/v1/health/service/api?passing"),
    (READER_TOKEN, "/v1/health/service/api?tag=v1"),
    (READER_TOKEN, "/v1/health/connect/api?"),
];

/// The watchers, each given as an index into `QUERIES` and an additional query parameter.
const WATCHERS: [(usize, &str); 4] = [(0, ""), (1, ""), (1, "&cached"), (2, "&stale")];

#[derive(Default)]
struct ObservedResponses {
    /// The response bodies of the queries that were sent directly to a server, by query and index.
    direct: BTreeMap<(usize, u64), Bytes>,
    /// The last response to each query that was sent directly to a server.
    expected: BTreeMap<usize, Response>,
    /// Every response that a watcher got from the client agent: the query's position in `QUERIES`, the response's index
    /// and its body.
    watched: Vec<(usize, u64, Bytes)>,
    /// The last response to each watcher.
    latest: BTreeMap<usize, Response>,
    changes: usize,
}

#[derive(Clone)]
struct Workload {
    scene: SharedClientState,
    observations: Arc<Mutex<ObservedResponses>>,
}

/// Runs one seed. Call outside a runtime.
///
/// # Panics
/// When a client panics.
pub fn run(seed: u64) -> Report {
    agent_raft::runtime::set_random_seed(seed);
    let mut world = World::new(seed, Plan { servers: SERVER_COUNT, clients: 1, ..Plan::from_seed(seed) });
    world.hosts.iter_mut().for_each(Host::enable_acls);
    if world.boot_cluster() {
        let verdict = world.check_views_during_leader_change();
        world.scene.record_violation(verdict);
    }
    world.report()
}

impl World {
    fn check_views_during_leader_change(&mut self) -> Result<(), String> {
        let workload = Workload { scene: self.scene.clone(), observations: Arc::default() };
        let operator = self.people.spawn(workload.clone().run_operator());
        let fault_after = 2 + self.scene.random_below(CHANGE_COUNT - 4);
        self.run_until(PHASE_TIMEOUT, |_| workload.observations().changes >= fault_after);
        self.replace_leader();
        if !self.run_until(PHASE_TIMEOUT, |_| operator.is_finished()) {
            let observations = workload.observations();
            return Err(format!(
                "views: after {} changes, a watcher lags: {:?}",
                observations.changes,
                observations.find_lagging_watcher()
            ));
        }
        self.people.block_on(operator).expect("the operator does not panic");
        let metrics = self.hosts[SERVER_COUNT]
            .life
            .as_ref()
            .and_then(|life| life.with_agent(|agent| agent.metrics().render_prometheus(&[])));
        let is_used = |line: &str| line.strip_prefix("consul_view_hits ").is_some_and(|count| count != "0");
        if !metrics.is_some_and(|metrics| metrics.lines().any(is_used)) {
            return Err("views: no view answered a query".to_owned());
        }
        let compared = workload.observations().compare_with_server_responses()?;
        self.note(&format!("{compared} responses equal direct reads"));
        Ok(())
    }

    /// Crashes or freezes the leader, and waits until another server becomes the leader. A follower may crash as well,
    /// so that subscriptions move to another server.
    fn replace_leader(&mut self) {
        let leader = (0..SERVER_COUNT).find(|place| self.scene.considers_itself_leader(*place)).unwrap_or_default();
        if self.random.below(2) == 0 {
            let follower = (leader + 1 + self.scene.random_below(SERVER_COUNT - 1)) % SERVER_COUNT;
            self.crash(follower, false);
            self.run_for(Duration::from_millis(50));
            self.boot(follower);
        }
        match self.random.below(3) {
            0 => self.hosts[leader].pause_process(&self.ground, PHASE_TIMEOUT, true),
            _ => self.crash(leader, false),
        }
        let has_successor = |world: &mut World| {
            (0..SERVER_COUNT).any(|place| place != leader && world.scene.considers_itself_leader(place))
        };
        self.run_until(Duration::from_secs(10), has_successor);
        self.heal();
    }
}

impl ObservedResponses {
    /// Finds a watcher whose last response differs from the last direct read in status or body. Indexes are not
    /// compared, because unrelated writes advance the index of a mesh query without waking the query.
    fn find_lagging_watcher(&self) -> Option<(usize, Option<&Response>, &Response)> {
        let mut pairs = WATCHERS
            .iter()
            .enumerate()
            .map(|(watcher, (query, _))| (watcher, self.latest.get(&watcher), &self.expected[query]));
        pairs.find(|(_, seen, expected)| {
            seen.is_none_or(|seen| (seen.status, &seen.body) != (expected.status, &expected.body))
        })
    }

    /// Checks that the watchers got the same responses as a server gave directly at the same index. Returns the number
    /// of responses compared.
    ///
    /// The test queries a server only after its own changes, but the cluster also writes by itself. A watcher can
    /// therefore see an index for which there is no server response. Such responses are skipped.
    fn compare_with_server_responses(&self) -> Result<usize, String> {
        let mut compared = 0;
        for (query, index, body) in &self.watched {
            match self.direct.get(&(*query, *index)) {
                Some(direct) if direct == body => compared += 1,
                Some(direct) => return Err(format!("views: query {query} at {index} is {body:?}, not {direct:?}")),
                None => {}
            }
        }
        match compared * 2 > self.watched.len() {
            true => Ok(compared),
            false => Err(format!("views: only {compared} of {} responses were compared", self.watched.len())),
        }
    }
}

fn reader_policy(hidden: &str) -> Value {
    let rules = format!(r#"node_prefix "" {{ policy = "read" }} service_prefix "" {{ policy = "read" }} {hidden}"#);
    json!({"Name": "reader", "Rules": rules})
}

impl Workload {
    fn observations(&self) -> MutexGuard<'_, ObservedResponses> {
        self.observations.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Repeats a request at the leader until the status is not a server error.
    async fn send(&self, token: &str, method: &str, path: &str, body: impl Into<Bytes> + Clone) -> Response {
        loop {
            let leaders: Vec<usize> =
                (0..SERVER_COUNT).filter(|place| self.scene.considers_itself_leader(*place)).collect();
            if !leaders.is_empty() {
                let mut client =
                    self.scene.client("operator", leaders[self.scene.random_below(leaders.len())]).with_token(token);
                match request_with_timeout(&mut client, method, path, body.clone(), Duration::from_millis(500)).await {
                    Some(response) if response.status < 500 || was_applied_by_earlier_attempt(&response) => {
                        return response;
                    }
                    _ => {}
                }
            }
            self.scene.pause(20, 50).await;
        }
    }

    async fn put(&self, path: &str, body: Value) -> Response {
        self.send(ROOT_TOKEN, "PUT", path, body.to_string()).await
    }

    async fn create_reader_token(&self) {
        let token = json!({"AccessorID": READER_ACCESSOR, "SecretID": READER_TOKEN, "Policies": [{"Name": "reader"}]});
        self.put("/v1/acl/token", token).await;
    }

    async fn run_operator(self) {
        self.send("", "PUT", "/v1/acl/bootstrap", json!({"BootstrapSecret": ROOT_TOKEN}).to_string()).await;
        self.put("/v1/acl/policy", reader_policy("")).await;
        let found = self.send(ROOT_TOKEN, "GET", "/v1/acl/policy/name/reader", "").await.json();
        let policy_path = format!("/v1/acl/policy/{}", found["ID"].as_str().unwrap_or_default());
        self.create_reader_token().await;
        for _ in 0..4 {
            self.register_random_instance().await;
        }
        let snapshot = self.send(ROOT_TOKEN, "GET", "/v1/snapshot", "").await.body;
        self.read_from_server().await;
        (0..WATCHERS.len()).for_each(|watcher| drop(tokio::spawn(self.clone().watch(watcher))));
        // Decide in advance when the restore and the permission change happen, so that every seed includes both.
        let restore_at = self.scene.random_below(CHANGE_COUNT);
        let restrict_at = (restore_at + 1 + self.scene.random_below(CHANGE_COUNT - 1)) % CHANGE_COUNT;
        for change in 0..CHANGE_COUNT {
            self.scene.pause(0, 30).await;
            match self.scene.random_below(12) {
                _ if change == restore_at => drop(self.send(ROOT_TOKEN, "PUT", "/v1/snapshot", snapshot.clone()).await),
                kind if kind == 0 || change == restrict_at => self.hide_random_resource_from_reader(&policy_path).await,
                1 if self.observations().expected[&1].status == 200 => {
                    self.send(ROOT_TOKEN, "DELETE", &format!("/v1/acl/token/{READER_ACCESSOR}"), "").await;
                }
                1..=6 if self.observations().expected[&1].status == 403 => self.create_reader_token().await,
                2..=4 => self.deregister_random_entry().await,
                _ => self.register_random_instance().await,
            }
            self.read_from_server().await;
            self.observations().changes += 1;
        }
        // Wait until all watchers agree with the server. A write that timed out may still be applied late and change
        // the server's state, so keep rereading the expected responses from the server.
        while self.observations().find_lagging_watcher().is_some() {
            self.scene.pause(100, 200).await;
            self.read_from_server().await;
        }
    }

    fn pick(&self, choices: &[&'static str]) -> &'static str {
        choices[self.scene.random_below(choices.len())]
    }

    async fn hide_random_resource_from_reader(&self, policy_path: &str) {
        let hidden = self.pick(&[r#"node "n0""#, r#"node "n1""#, r#"service "api""#, r#"service "proxy""#]);
        self.put(policy_path, reader_policy(&format!(r#"{hidden} {{ policy = "deny" }}"#))).await;
    }

    async fn register_random_instance(&self) {
        let node = self.pick(&["n0", "n1", "n2"]);
        let id = self.pick(&["a", "b"]);
        let service = match self.scene.random_below(3) {
            0 => {
                json!({"ID": id, "Service": "proxy", "Kind": "connect-proxy", "Port": 1, "Proxy": {"DestinationServiceName": "api"}})
            }
            _ => json!({"ID": id, "Service": "api", "Tags": [self.pick(&["v1", "v1", "v2"])]}),
        };
        let status = self.pick(&["passing", "passing", "critical"]);
        let check = json!({"Name": self.pick(&["c0", "c1"]), "ServiceID": self.pick(&[id, ""]), "Status": status});
        let address = self.pick(&["10.1.0.1", "10.1.0.2"]);
        self.put("/v1/catalog/register", json!({"Node": node, "Address": address, "Service": service, "Check": check}))
            .await;
    }

    async fn deregister_random_entry(&self) {
        let (field, id) = [("ServiceID", "a"), ("CheckID", "c0"), ("CheckID", "")][self.scene.random_below(3)];
        self.put("/v1/catalog/deregister", json!({"Node": self.pick(&["n0", "n1", "n2"]), field: id})).await;
    }

    async fn read_from_server(&self) {
        for (query, (token, path)) in QUERIES.into_iter().enumerate() {
            let response = self.send(token, "GET", &format!("{path}&consistent"), "").await;
            let mut observations = self.observations();
            observations.direct.extend(response.index.map(|index| ((query, index), response.body.clone())));
            observations.expected.insert(query, response);
        }
    }

    async fn watch(self, watcher: usize) {
        let (query, mode) = WATCHERS[watcher];
        let (token, path) = QUERIES[query];
        let mut client = self.scene.client("watcher", SERVER_COUNT).with_token(token);
        let mut index = 1;
        loop {
            match request_with_timeout(
                &mut client,
                "GET",
                &format!("{path}{mode}&index={index}&wait=3s"),
                "",
                PHASE_TIMEOUT,
            )
            .await
            {
                Some(response) if response.status == 200 => {
                    let next = response.index.unwrap_or_default();
                    if next < index {
                        self.scene.record_violation(Err(format!(
                            "views: the index of watcher {watcher} fell from {index} to {next}"
                        )));
                    }
                    index = next;
                    let mut observations = self.observations();
                    observations.watched.push((query, index, response.body.clone()));
                    observations.latest.insert(watcher, response);
                }
                other => {
                    self.observations().latest.extend(other.map(|response| (watcher, response)));
                    self.scene.pause(50, 150).await;
                }
            }
        }
    }
}

/// Returns whether a retried write was rejected because an earlier attempt succeeded and its response was lost.
fn was_applied_by_earlier_attempt(response: &Response) -> bool {
    String::from_utf8_lossy(&response.body).contains("already")
}
