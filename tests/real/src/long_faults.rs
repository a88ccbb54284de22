//! Checks sessions, locks, tokens and health through faults that outlast their timers, with real processes.
//!
//! The checks use only Consul's API and commands, so that Consul can serve as the control.

#![expect(clippy::disallowed_types, clippy::disallowed_methods, reason = "processes run in real time")]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::agent::Binary;
use crate::namespaces::{FixedSizeDisk, Host};
use crate::pool::{Pool, PoolOptions, poll_until};

const SERVERS: usize = 3;

/// The place of the client agent.
const CLIENT: usize = SERVERS;

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const LOCK_DELAY: Duration = Duration::from_secs(3);

/// The shortest fault within which the majority can be tested.
const LONG_FAULT_MIN: Duration = Duration::from_secs(20);

const CONFIG: &str = r#"primary_datacenter = "dc1" disable_update_check = true acl {
    enabled = true default_policy = "deny"
    tokens { master = "5e1f0c3a-0000-4000-8000-000000000001" default = "5e1f0c3a-0000-4000-8000-000000000001" }
}"#;

/// What happens to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Its process is stopped.
    Pause,
    /// It reaches no other host.
    Isolation,
    /// Its writes neither complete nor fail.
    HungDisk,
}

/// Which servers have the fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The leader.
    Leader,
    /// One follower.
    Follower,
    /// All servers.
    AllServers,
}

/// Three servers and a client agent, with a session that is renewed at each of them.
pub struct Cluster {
    pool: Pool,
    disks: Vec<FixedSizeDisk>,
    binary: Binary,
    counter: u64,
    violations: BTreeSet<String>,
}

/// A `lock` command whose child holds a file lock, and records if another child has that file lock.
pub struct LockCommand(Child, PathBuf);

impl LockCommand {
    /// Completes and starts `command`, which ends with the lock's prefix. `name` is a file in a temporary directory.
    /// Commands with the same file stem exclude each other. The child ignores `SIGTERM`.
    pub fn start(command: &mut Command, name: PathBuf) -> LockCommand {
        let script = r#"trap '' TERM; exec 9>"${NAME%.*}"; flock -n 9 || touch "$NAME.overlap"
            touch "$NAME"; while [ -e "$NAME" ]; do sleep 1; done"#;
        let child = command.arg(script).env("NAME", &name).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        LockCommand(child.expect("the binary can be started"), name)
    }

    /// Waits until the child runs.
    #[must_use]
    pub fn started(self) -> LockCommand {
        poll_until(RECOVERY_TIMEOUT, "command that holds the lock", || self.1.exists().then_some(()));
        self
    }

    /// Whether the child started while its predecessor was running.
    pub fn has_overlapped(&self) -> bool {
        self.1.with_added_extension("overlap").exists()
    }
}

impl Drop for LockCommand {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

fn send(host: &Host, method: &str, path: &str, body: &Value, limit: Duration) -> Option<Value> {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let response = host.connect().ok()?.with_read_timeout(limit).ok()?.request(method, path, body.as_bytes()).ok()?;
    (response.status == 200).then(|| serde_json::from_slice(&response.body).unwrap_or_default())
}

fn text(value: &Value) -> String {
    value.as_str().expect("the field is a string").to_owned()
}

impl Cluster {
    /// Starts the agents. [`Fault::HungDisk`] needs `with_disks`, and so loop devices.
    pub fn start(binary: Binary, with_disks: bool) -> Cluster {
        let disks: Vec<_> = (0..SERVERS).filter(|_| with_disks).map(|_| FixedSizeDisk::mount_ext4()).collect();
        // Go programs do not read the clock through the C library.
        let clocks = binary != Binary::Consul;
        let binaries = &[binary; SERVERS + 1];
        let pool = Pool::start(&PoolOptions {
            servers: SERVERS,
            clients: 1,
            config: CONFIG,
            clocks,
            binaries,
            disks: &disks,
            disk: None,
        });
        let cluster = Cluster { pool, disks, binary, counter: 0, violations: BTreeSet::new() };
        cluster.wait_for_recovery();
        cluster.request(CLIENT, "PUT", "/v1/agent/check/register", &json!({"Name": "counter", "TTL": "24h"}));
        cluster.request(CLIENT, "PUT", "/v1/catalog/register", &json!({"Node": "outside", "Address": "192.0.2.1"}));
        cluster.request(CLIENT, "PUT", "/v1/kv/secret", &json!(1));
        cluster
    }

    /// Writes the agents' logs to a directory.
    pub fn write_logs(&mut self, directory: &Path) {
        self.pool.write_logs(directory);
    }

    /// Injects a fault for `time`, waits for the recovery, and returns the violations.
    pub fn run(&mut self, fault: Fault, target: Target, time: Duration) -> BTreeSet<String> {
        let victim = (self.pool.wait_for_agreed_leader() + usize::from(target == Target::Follower)) % SERVERS;
        let witness = (victim + 1) % SERVERS;
        let has_majority = target != Target::AllServers;
        let victims: Vec<_> = (0..SERVERS).filter(|place| *place == victim || !has_majority).collect();
        // When all servers are cut off, so is the client agent, and any of them may be the last to return.
        let healthy =
            (0..=CLIENT).filter(|place| if has_majority { *place != victim } else { fault != Fault::Isolation });
        let healthy: Vec<_> = healthy
            .map(|place| (place, self.create_session(witness, &json!({"Node": self.pool.name(place)}))))
            .collect();
        let renewed = self.start_renewals_and_updates();
        let token = json!({"ExpirationTTL": "1h", "Policies": [{"Name": "global-management"}]});
        let [kept, deleted] = [(); 2].map(|()| self.request(witness, "PUT", "/v1/acl/token", &token));
        let files = tempfile::tempdir().expect("a temporary folder");
        let lock = |place: usize, key: &str| {
            let host = self.pool.host(place);
            let name = files.path().join(format!("{key}.{place}"));
            let words = ["lock".to_owned(), format!("-http-addr={}:8500", host.address), format!("{renewed}/{key}")];
            LockCommand::start(host.command(&self.binary.path()).args(words), name)
        };
        let _holder = lock(victim, "a").started();
        let successor = lock(witness, "a");
        let mut bystander = lock(CLIENT, "b").started();

        let ends = Instant::now() + time;
        let mut hung = Vec::new();
        for place in &victims {
            match fault {
                Fault::Pause => self.pool.signal(*place, Signal::STOP),
                Fault::Isolation => self.pool.network().cut_off(&[*place]),
                Fault::HungDisk => hung.push(self.disks[*place].hang()),
            }
        }
        let late = if has_majority && time >= LONG_FAULT_MIN {
            self.test_majority(witness, victim, &deleted, ends)
        } else {
            None
        };
        self.watch_until(witness, &healthy, ends);
        drop(hung);
        self.pool.network().heal();
        victims.iter().for_each(|place| self.pool.signal(*place, Signal::CONT));
        self.watch_until(witness, &healthy, Instant::now() + Duration::from_secs(5));
        self.wait_for_recovery();

        self.require(self.has_session(&renewed), "a session ended while it was renewed");
        self.require(
            healthy.iter().all(|(_, session)| self.has_session(session)),
            "a node of the majority lost its health",
        );
        self.require(
            late.into_iter().flatten().all(|request| request.join().is_ok_and(|works| !works)),
            "a deleted token works",
        );
        self.require(
            self.request(witness, "GET", "/v1/acl/tokens", &Value::Null)
                .to_string()
                .contains(&text(&kept["AccessorID"])),
            "a token was deleted before it expired",
        );
        self.require(!successor.has_overlapped(), "two commands held one lock");
        self.require(
            !has_majority || matches!(bystander.0.try_wait(), Ok(None)),
            "a command lost its lock on the side of the majority",
        );
        std::mem::take(&mut self.violations)
    }

    /// Renews a new session at every agent, and updates the client agent's check, until the result is dropped.
    fn start_renewals_and_updates(&self) -> Arc<String> {
        let session = Arc::new(self.create_session(CLIENT, &json!({"Node": "outside", "Checks": [], "TTL": "10s"})));
        for place in 0..=CLIENT {
            let host = self.pool.host(place).clone();
            let path = format!("/v1/session/renew/{session}");
            let in_use = Arc::downgrade(&session);
            let updates = ["passing", "warning", "critical"].into_iter().cycle().zip(self.counter + 1_000..);
            thread::spawn(move || {
                for (status, count) in updates.take_while(|_| in_use.strong_count() > 0) {
                    if place == CLIENT {
                        let update = json!({"Status": status, "Output": count.to_string()});
                        send(&host, "PUT", "/v1/agent/check/update/counter", &update, REQUEST_TIMEOUT);
                    }
                    send(&host, "PUT", &path, &Value::Null, REQUEST_TIMEOUT);
                    thread::sleep(Duration::from_secs(1));
                }
            });
        }
        session
    }

    /// Deletes a token, and tests a lock delay while the clocks jump. Returns the requests that use the token at the
    /// victim, or `None` if the majority accepts no writes.
    fn test_majority(
        &mut self,
        witness: usize,
        victim: usize,
        token: &Value,
        ends: Instant,
    ) -> Option<[JoinHandle<bool>; 2]> {
        let host = self.pool.host(witness).clone();
        let write = |method: &str, path: &str, body: &Value| {
            while Instant::now() < ends {
                match send(&host, method, path, body, REQUEST_TIMEOUT) {
                    None | Some(Value::Bool(false)) => thread::sleep(Duration::from_millis(100)),
                    response => return response,
                }
            }
            None
        };
        let is_available = write("PUT", "/v1/kv/secret", &json!(2));
        self.require(is_available.is_some(), "the majority accepts no writes");
        write("DELETE", &format!("/v1/acl/token/{}", text(&token["AccessorID"])), &Value::Null)?;
        let late = [("PUT", "late?"), ("GET", "secret?consistent&")].map(|(method, path)| {
            let host = self.pool.host(victim).clone();
            let path = format!("/v1/kv/{path}token={}", text(&token["SecretID"]));
            thread::spawn(move || {
                thread::sleep(ends.saturating_duration_since(Instant::now() + Duration::from_secs(1)));
                send(&host, method, &path, &Value::Null, RECOVERY_TIMEOUT).is_some()
            })
        });
        let session = json!({"Node": "outside", "Checks": [], "LockDelay": format!("{}s", LOCK_DELAY.as_secs())});
        let create = || write("PUT", "/v1/session/create", &session).map(|created| text(&created["ID"]));
        let first = create()?;
        let second = create()?;
        write("PUT", &format!("/v1/kv/{first}?acquire={first}"), &Value::Null);
        let destroyed = Instant::now();
        write("PUT", &format!("/v1/session/destroy/{first}"), &Value::Null);
        self.set_clocks("+2d");
        // A new expiration time makes the leader look for expired tokens.
        write("PUT", "/v1/acl/token", &json!({"ExpirationTTL": "1h"}));
        let acquired = write("PUT", &format!("/v1/kv/{first}?acquire={second}"), &Value::Null);
        self.require(acquired.is_none() || destroyed.elapsed() >= LOCK_DELAY, "a lock was granted during its delay");
        self.set_clocks("+0");
        Some(late)
    }

    fn set_clocks(&self, offset: &str) {
        (0..SERVERS).filter(|_| self.binary != Binary::Consul).for_each(|place| self.pool.set_clock(place, offset));
    }

    fn watch_until(&mut self, witness: usize, healthy: &[(usize, String)], ends: Instant) {
        while let Some(left) = ends.checked_duration_since(Instant::now()) {
            let read = |path: &str| send(self.pool.host(witness), "GET", path, &Value::Null, left.min(REQUEST_TIMEOUT));
            let raft = read("/v1/operator/raft/configuration");
            let checks = read("/v1/health/node/c1?consistent").unwrap_or_default();
            self.require(
                raft.is_none_or(|raft| healthy.iter().all(|(place, _)| self.has_its_vote(&raft, *place))),
                "a server of the majority lost its vote",
            );
            if let Some(count) =
                checks.as_array().into_iter().flatten().find_map(|check| check["Output"].as_str()?.parse().ok())
            {
                self.require(count >= self.counter, "a health update overwrote a newer one");
                self.counter = count;
            }
            thread::sleep(left.min(Duration::from_millis(200)));
        }
    }

    fn has_its_vote(&self, raft: &Value, place: usize) -> bool {
        place == CLIENT
            || raft["Servers"]
                .as_array()
                .into_iter()
                .flatten()
                .any(|server| server["Node"] == self.pool.name(place) && server["Voter"] == true)
    }

    fn wait_for_recovery(&self) {
        for place in 0..=CLIENT {
            poll_until(RECOVERY_TIMEOUT, "healthy agent with its vote", || {
                let checks = self.pool.get_json(place, &format!("/v1/health/node/{}", self.pool.name(place)))?;
                checks
                    .as_array()?
                    .iter()
                    .find(|check| check["CheckID"] == "serfHealth" && check["Status"] == "passing")?;
                self.has_its_vote(&self.pool.get_json(place, "/v1/operator/raft/configuration")?, place).then_some(())
            });
        }
    }

    fn request(&self, place: usize, method: &str, path: &str, body: &Value) -> Value {
        poll_until(RECOVERY_TIMEOUT, path, || send(self.pool.host(place), method, path, body, REQUEST_TIMEOUT))
    }

    fn create_session(&self, place: usize, session: &Value) -> String {
        text(&self.request(place, "PUT", "/v1/session/create", session)["ID"])
    }

    fn has_session(&self, id: &str) -> bool {
        self.request(CLIENT, "GET", &format!("/v1/session/info/{id}"), &Value::Null)[0].is_object()
    }

    fn require(&mut self, holds: bool, violation: &str) {
        if !holds {
            self.violations.insert(violation.to_owned());
        }
    }
}
