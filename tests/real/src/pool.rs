//! A cluster of servers and clients. Each agent runs on its own host, and can be killed, paused, partitioned or
//! restarted.
//!
//! Every agent keeps its data directory and arguments across restarts. Requests to an agent come from its own host, so
//! faults in the network between hosts do not affect those requests.

use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use crate::http::Response;
use crate::namespaces::{FixedSizeDisk, Host, Network};
use crate::tools::faketime_library;

/// The timeout for one response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// A cluster. Dropping it kills its agents and removes its network.
pub struct Pool {
    // The field order matters: the processes must be dropped before their network and directories.
    agents: Vec<Option<Agent>>,
    members: Vec<AgentLaunchSettings>,
    network: Network,
    /// The directory that holds the configuration and each agent's data directory, such as `s1`.
    _folder: TempDir,
    servers: usize,
}

/// The composition of a cluster.
#[derive(Clone, Copy, Default)]
pub struct PoolOptions<'a> {
    /// The number of servers.
    pub servers: usize,
    /// The number of clients.
    pub clients: usize,
    /// The HCL configuration shared by all agents.
    pub config: &'a str,
    /// Gives one agent a separate disk for its data. The pair holds the agent's index and the disk.
    pub disk: Option<(usize, &'a FixedSizeDisk)>,
    /// Whether the agents' wall clocks can be set, see [`Pool::set_clock`].
    pub clocks: bool,
    /// The disks of the first agents, one for each.
    pub disks: &'a [FixedSizeDisk],
    /// The programs of the first agents. The other agents run lictor.
    pub binaries: &'a [Binary],
}

/// The configuration file that all agents read.
const CONFIG_FILE_NAME: &str = "all.hcl";

/// The environment variable that names libfaketime's clock offset file.
const CLOCK_FILE_VARIABLE: &str = "FAKETIME_TIMESTAMP_FILE";

/// An agent's launch settings, reused on every restart.
struct AgentLaunchSettings {
    binary: Binary,
    name: String,
    arguments: Vec<String>,
    variables: Vec<(&'static str, String)>,
    /// The lines that the agent printed in its earlier runs.
    past_output: Vec<String>,
}

impl Pool {
    /// Starts servers `s1`, `s2`… and then clients `c1`, `c2`…, indexed from 0 in that order. Returns when all servers
    /// know each other and every agent knows the leader.
    pub fn start(plan: &PoolOptions) -> Pool {
        let PoolOptions { servers, clients, .. } = *plan;
        let network = Network::with_hosts(servers + clients);
        let folder = tempfile::tempdir().expect("a temporary folder");
        write_config_file(folder.path(), CONFIG_FILE_NAME, plan.config);
        let members =
            (0..servers + clients).map(|place| member_launch_settings(plan, place, &network, folder.path())).collect();
        let agents = (0..servers + clients).map(|_| None).collect();
        let mut pool = Pool { agents, members, network, _folder: folder, servers };
        (0..servers).for_each(|place| pool.start_agent(place));
        for place in 0..servers {
            pool.wait_for_peers(place, servers);
        }
        (servers..servers + clients).for_each(|place| pool.start_agent(place));
        for place in servers..servers + clients {
            poll_until(AGENT_TIMEOUT, "client that reaches a leader", || pool.leader_seen_by(place));
        }
        pool
    }

    fn wait_for_peers(&self, place: usize, count: usize) {
        poll_until(AGENT_TIMEOUT, "a cluster with a leader", || {
            let peers = self.get_json(place, "/v1/status/peers")?;
            (peers.as_array()?.len() == count && self.leader_seen_by(place).is_some()).then_some(())
        });
    }

    /// Returns the indexes of the servers.
    pub fn servers(&self) -> std::ops::Range<usize> {
        0..self.servers
    }

    /// Returns the indexes of the clients.
    pub fn clients(&self) -> std::ops::Range<usize> {
        self.servers..self.members.len()
    }

    /// The network the agents are on.
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Returns an agent's host.
    pub fn host(&self, place: usize) -> &Host {
        self.network.host(place)
    }

    /// Returns an agent's node name.
    pub fn name(&self, place: usize) -> &str {
        &self.members[place].name
    }

    /// Returns a running agent.
    ///
    /// # Panics
    /// If the agent is not running.
    pub fn agent(&mut self, place: usize) -> &mut Agent {
        self.agents[place].as_mut().expect("the agent runs")
    }

    /// Starts a stopped agent.
    pub fn start_agent(&mut self, place: usize) {
        assert!(self.agents[place].is_none(), "{} runs already", self.members[place].name);
        let AgentLaunchSettings { binary, arguments, variables, .. } = &self.members[place];
        self.agents[place] = Some(Agent::start_binary_on_host(*binary, self.network.host(place), variables, arguments));
    }

    /// Sets the wall clock of an agent to an offset from the real time: `+1d`, `-30s`, `+0`.
    ///
    /// # Panics
    /// If the plan did not enable `clocks`.
    pub fn set_clock(&self, place: usize, offset: &str) {
        let clock = self.members[place].variables.iter().find(|(name, _)| *name == CLOCK_FILE_VARIABLE);
        fs::write(&clock.expect("the plan has clocks").1, offset).expect("a temporary folder is writable");
    }

    /// Returns whether an agent was started and has not been stopped since. The result is true even if the agent has
    /// exited on its own.
    pub fn is_up(&self, place: usize) -> bool {
        self.agents[place].is_some()
    }

    fn take_agent(&mut self, place: usize) -> Agent {
        self.agents[place].take().expect("the agent runs")
    }

    /// Kills an agent with `SIGKILL`.
    pub fn kill(&mut self, place: usize) {
        let mut agent = self.take_agent(place);
        self.members[place].past_output.extend_from_slice(agent.output_lines());
        agent.kill();
    }

    /// Sends `SIGTERM`, and returns the agent's exit code and its output since the last start.
    pub fn terminate(&mut self, place: usize) -> (i32, String) {
        self.agent(place).signal(Signal::TERM);
        self.wait(place)
    }

    /// Waits for an agent to exit, and returns its exit code and its output since the last start.
    pub fn wait(&mut self, place: usize) -> (i32, String) {
        let (code, said) = self.take_agent(place).wait();
        self.members[place].past_output.extend(said.lines().map(str::to_owned));
        (code, said)
    }

    /// Writes each agent's output across all restarts to a file in `folder`.
    ///
    /// # Panics
    /// If the directory is not writable.
    pub fn write_logs(&mut self, folder: &Path) {
        fs::create_dir_all(folder).expect("the folder can be made");
        for (member, agent) in self.members.iter().zip(&mut self.agents) {
            let now = agent.as_mut().map(Agent::output_lines).unwrap_or_default();
            let all = [&member.past_output, now].concat().join("\n");
            fs::write(folder.join(format!("{}.log", member.name)), all).expect("the folder can be written");
        }
    }

    /// Sends a signal to an agent. After `SIGSTOP`, waits until all threads have stopped, because a running thread
    /// could still respond.
    pub fn signal(&mut self, place: usize, signal: Signal) {
        let agent = self.agent(place);
        agent.signal(signal);
        if signal == Signal::STOP {
            let id = agent.id();
            poll_until(AGENT_TIMEOUT, "agent that stands still", || is_stopped(id).then_some(()));
        }
    }

    /// Sends a request to an agent over a new connection.
    ///
    /// # Errors
    /// The request fails or times out.
    pub fn request(&self, place: usize, method: &str, path: &str, body: &[u8]) -> io::Result<Response> {
        self.host(place).connect()?.with_read_timeout(RESPONSE_TIMEOUT)?.request(method, path, body)
    }

    /// Returns the JSON body of a GET request, or `None` unless the status is 200.
    pub fn get_json(&self, place: usize, path: &str) -> Option<Value> {
        let answer = self.request(place, "GET", path, b"").ok().filter(|answer| answer.status == 200)?;
        serde_json::from_slice(&answer.body).ok()
    }

    /// Writes a value through an agent. Returns whether the write was acknowledged.
    pub fn put(&self, place: usize, key: &str, value: &str) -> bool {
        let answer = self.request(place, "PUT", &format!("/v1/kv/{key}"), value.as_bytes());
        answer.is_ok_and(|answer| answer.status == 200 && answer.text().trim() == "true")
    }

    /// Reads a value through an agent with additional query parameters, such as `&stale`. Returns `None` unless the
    /// status is 200.
    pub fn read_kv_value(&self, place: usize, key: &str, parameters: &str) -> Option<String> {
        let answer = self.request(place, "GET", &format!("/v1/kv/{key}?raw{parameters}"), b"").ok()?;
        (answer.status == 200).then(|| answer.text())
    }

    /// Returns the index of the server that the agent at `place` reports as the leader.
    pub fn leader_seen_by(&self, place: usize) -> Option<usize> {
        let leader = self.get_json(place, "/v1/status/leader")?;
        let address: Ipv4Addr = leader.as_str()?.split(':').next()?.parse().ok()?;
        self.servers().find(|server| self.host(*server).address == address)
    }

    /// Waits until all running servers agree on the leader, and returns the leader's index.
    pub fn wait_for_agreed_leader(&self) -> usize {
        poll_until(AGENT_TIMEOUT, "servers that agree on a leader", || {
            let mut running = self.servers().filter(|place| self.agents[*place].is_some());
            let leader = self.leader_seen_by(running.next()?)?;
            (self.agents[leader].is_some() && running.all(|place| self.leader_seen_by(place) == Some(leader)))
                .then_some(leader)
        })
    }

    /// Returns a member's status (`alive`, `failed`, `left`…) as seen by an agent, or `None` if the status is unknown.
    pub fn status_of(&self, member: usize, seen_by: usize) -> Option<&'static str> {
        let members = self.get_json(seen_by, "/v1/agent/members")?;
        let found = members.as_array()?.iter().find(|found| found["Name"] == self.name(member))?;
        // Indexed by Serf's status codes.
        const MEMBER_STATUS_NAMES: [&str; 5] = ["none", "alive", "leaving", "left", "failed"];
        MEMBER_STATUS_NAMES.get(usize::try_from(found["Status"].as_u64()?).ok()?).copied()
    }
}

fn member_launch_settings(plan: &PoolOptions, place: usize, network: &Network, folder: &Path) -> AgentLaunchSettings {
    let is_server = place < plan.servers;
    let name = if is_server { format!("s{}", place + 1) } else { format!("c{}", place - plan.servers + 1) };
    let data = match plan.disk {
        Some((full, disk)) if full == place => disk.path().join("data"),
        Some(_) | None => plan.disks.get(place).map_or(folder, FixedSizeDisk::path).join(&name),
    };
    let mut arguments =
        vec![format!("-node={name}"), format!("-config-file={}", folder.join(CONFIG_FILE_NAME).display())];
    arguments.extend([format!("-data-dir={}", data.display()), "-retry-interval=1s".to_owned()]);
    if is_server {
        arguments.extend(["-server".to_owned(), format!("-bootstrap-expect={}", plan.servers)]);
    }
    let seeds = (0..plan.servers).map(|server| network.host(server).address);
    arguments.extend(seeds.map(|seed| format!("-retry-join={seed}")));
    let mut variables = Vec::new();
    if plan.clocks {
        let clock = write_config_file(folder, &format!("{name}.clock"), "+0");
        let only_the_wall_clock = ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned());
        let at_once = ("FAKETIME_NO_CACHE", "1".to_owned());
        variables.extend([
            ("LD_PRELOAD", faketime_library()),
            (CLOCK_FILE_VARIABLE, clock),
            only_the_wall_clock,
            at_once,
        ]);
    }
    let binary = plan.binaries.get(place).copied().unwrap_or(Binary::Lictor);
    AgentLaunchSettings { binary, name, arguments, variables, past_output: Vec::new() }
}

/// Polls `look` until it returns a value.
///
/// # Panics
/// If `look` returns no value within `patience`.
#[expect(clippy::disallowed_types, clippy::disallowed_methods, reason = "processes run in real time")]
pub fn poll_until<T>(patience: Duration, what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let began = std::time::Instant::now();
    loop {
        let attempt = std::time::Instant::now();
        if let Some(found) = look() {
            return found;
        }
        assert!(began.elapsed() < patience, "no {what} within {patience:?}");
        // Many tests wait at once, so a costly attempt is repeated less often. This lengthens a wait by at most 5%.
        let pause = (attempt.elapsed() * 20).min(began.elapsed() / 20);
        sleep(pause.clamp(Duration::from_millis(20), Duration::from_millis(250)));
    }
}

/// Returns whether every thread of a process is stopped. The `stat` file is parsed from the right, because the state
/// follows the thread's name, which may contain any character (see proc(5)).
fn is_stopped(id: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{id}/task")).expect("our own child has threads");
    threads.flatten().all(|thread| {
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('T'))
    })
}

/// Calls `act` repeatedly for this duration.
#[expect(clippy::disallowed_types, clippy::disallowed_methods, reason = "processes run in real time")]
pub fn repeat_for(time: Duration, mut act: impl FnMut()) {
    let began = std::time::Instant::now();
    while began.elapsed() < time {
        act();
        sleep(Duration::from_millis(20));
    }
}
