//! Named hosts with stable addresses, whose agents can be restarted or replaced.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::process::Command;

use real::address::unique_address;
use real::agent::{Agent, Binary};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::authorization::api::{Api, ROOT_TOKEN, eventually};

pub struct Lab {
    agents: BTreeMap<&'static str, Agent>,
    addresses: BTreeMap<&'static str, Ipv4Addr>,
    directory: TempDir,
}

impl Lab {
    pub fn new() -> Lab {
        let directory = tempfile::tempdir().expect("a temporary directory");
        Lab { agents: BTreeMap::new(), addresses: BTreeMap::new(), directory }
    }

    pub fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    pub fn agent(&mut self, name: &str) -> &mut Agent {
        self.agents.get_mut(name).expect("the agent is running")
    }

    /// Starts or restarts an agent. Returns an API client for the agent that sends the management token.
    pub fn start(&mut self, name: &'static str, flags: &[&str]) -> Api {
        self.start_binary(Binary::Lictor, name, flags)
    }

    /// Stops an agent with SIGINT, as Consul's usual service does.
    pub fn stop(&mut self, name: &str) {
        let agent = self.agents.remove(name).expect("the agent is running");
        agent.signal(Signal::INT);
        agent.wait();
    }

    pub fn start_binary(&mut self, binary: Binary, name: &'static str, flags: &[&str]) -> Api {
        self.kill(name);
        let address = *self.addresses.entry(name).or_insert_with(unique_address);
        let node = format!("-node={name}");
        let data_dir = format!("-data-dir={}", self.path(name));
        let base = [&node, &data_dir, "-retry-interval=1s", "-retry-interval-wan=1s"];
        self.agents.insert(name, Agent::start_at(address, binary, &[&base, flags].concat()));
        self.agent(name).wait_for_line("agent running!");
        Api { address, secret: ROOT_TOKEN.to_owned() }
    }

    /// Starts the first server of a cluster, and waits until it answers.
    pub fn bootstrap(&mut self, name: &'static str, flags: &[&str]) -> Api {
        let api = self.start(name, &[&["-server", "-bootstrap"], flags].concat());
        eventually("registered server", || api.call("GET catalog/service/consul").text().contains("network-segment"));
        api
    }

    pub fn kill(&mut self, name: &str) {
        self.agents.remove(name);
    }

    /// Kills an agent and deletes its data.
    pub fn destroy(&mut self, name: &str) {
        self.kill(name);
        std::fs::remove_dir_all(self.path(name)).expect("the data directory exists");
    }

    /// Runs a command in the lab's directory. Returns the first line of the command's output on success, or the error
    /// output on failure.
    pub fn try_run(&self, api: &Api, line: &str) -> Result<String, String> {
        let mut command = Command::new(Binary::Lictor.path());
        command.env("CONSUL_HTTP_ADDR", format!("{}:8500", api.address)).env("CONSUL_HTTP_TOKEN", &api.secret);
        let output = command.args(line.split(' ')).current_dir(&self.directory).output().expect("the binary starts");
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().to_owned()),
            false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
        }
    }

    #[track_caller]
    pub fn run(&self, api: &Api, line: &str) -> String {
        self.try_run(api, line).expect(line)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for (name, agent) in self.agents.iter_mut().filter(|_| std::thread::panicking()) {
            let log = agent.output_lines();
            eprintln!("--- {name}\n{}", log[log.len().saturating_sub(20)..].join("\n"));
        }
    }
}
