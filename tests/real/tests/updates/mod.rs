//! Updates from the hub, with real processes.
//!
//! In most of these releases, the binary is a shell script that either starts the binary under test or fails in some
//! way.

mod faults;
mod fleet;
mod node;

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use real::address::unique_address;
use real::agent::{Agent, Binary};
use real::http::{Connection, get};
use real::pool::poll_until;
use real::releases::{Publisher, ReleaseBuilder};
use serde_json::Value;

/// Long enough for dozens of unoptimized agents that share two cores.
const WAIT_TIMEOUT: Duration = Duration::from_secs(240);

/// A configuration fragment that lets a server start, but disables its WAN port.
const DISABLE_WAN_PORT_CONFIG: &str = "ports { serf_wan = -1 }";

/// Returns a script that runs `command` in place of the agent. For `-validate`, the script runs the real binary, so
/// configuration validation succeeds.
fn fake_agent_script(command: &str) -> String {
    let binary = Binary::Lictor.path();
    format!("#!/bin/sh\ncase \"$*\" in *-validate) exec {binary:?} \"$@\" ;; esac\n{command}\n")
}

fn lictor_wrapper_script() -> String {
    fake_agent_script(&format!("exec {:?} \"$@\"", Binary::Lictor.path()))
}

struct Hub {
    root: tempfile::TempDir,
    agent: Agent,
    invitation: String,
    publisher: Publisher,
}

struct Node {
    name: String,
    directory: PathBuf,
    arguments: Vec<String>,
    agent: Agent,
}

impl Hub {
    fn start() -> Hub {
        let root = tempfile::tempdir().expect("a temporary directory");
        let agent = Agent::start_datacenter(root.path(), "hub", &[]);
        let invitation = agent.invite(&["-site", "-uses=100"]);
        fs::create_dir(root.path().join("fleet")).expect("a writable directory");
        Hub { root, agent, invitation, publisher: Publisher::generate() }
    }

    /// Starts a site: first its servers, and then its client agents. `tills` is the number of client agents. If
    /// `pins_key` is true, every node pins the publisher's key.
    fn start_site(&self, site: &str, servers: usize, tills: usize, pins_key: bool) -> Vec<Node> {
        let directory = self.root.path().join(site);
        fs::create_dir(&directory).expect("a writable directory");
        let addresses: Vec<Ipv4Addr> = (0..servers + tills).map(|_| unique_address()).collect();
        let start = |(number, address): (usize, &Ipv4Addr)| {
            let mut arguments = vec![format!("-datacenter={site}"), "-profile=edge".to_owned()];
            arguments.push("-hcl=fleet { allow_diagnostics = true }".to_owned());
            arguments.extend(
                pins_key.then(|| format!("-hcl=fleet {{ release_keys = [{:?}] }}", self.publisher.public_key())),
            );
            arguments.extend(addresses[..servers].iter().map(|seed| format!("-retry-join={seed}")));
            arguments.extend(
                (number < servers)
                    .then(|| ["-server".to_owned(), format!("-bootstrap-expect={servers}")])
                    .into_iter()
                    .flatten(),
            );
            let name = format!("{}-{number}", if number < servers { "box" } else { "till" });
            Node::start(name, directory.clone(), *address, arguments)
        };
        let nodes: Vec<Node> = addresses.iter().enumerate().map(start).collect();
        let join = || nodes[0].agent.run_cli(&["join", "-wan", &self.invitation]).0.then_some(());
        poll_until(WAIT_TIMEOUT, "the admission of the site", join);
        nodes
    }

    /// Creates a release in the fleet directory, and returns its directory.
    fn publish(&self, name: &str, release: ReleaseBuilder<'_>) -> PathBuf {
        let directory = self.root.path().join("fleet").join(name);
        release.create(&directory);
        directory
    }

    /// Assigns a release to all sites, and returns the exit code and the output of `fleet apply`.
    fn apply(&self, release: &str, flags: &[&str]) -> (Option<i32>, String) {
        self.apply_text(&format!("assignment \"all\" {{ release = {release:?} }}"), flags)
    }

    fn apply_text(&self, text: &str, flags: &[&str]) -> (Option<i32>, String) {
        self.agent.apply_fleet(self.root.path(), text, flags)
    }

    /// Waits until this many sites run the stable revision without a problem.
    fn wait_until_healthy(&self, count: usize) {
        self.agent.wait_for_sites(WAIT_TIMEOUT, count, &format!("{count} healthy sites"), |site| {
            let report = &site["Report"];
            site["Status"] == "online"
                && site["Health"] == "passing"
                && report["Converged"] == true
                && report["AppliedRevision"].as_u64() == site["DesiredRevision"].as_u64().or(Some(0))
        });
    }

    /// Waits until the hub reports a problem for `site` whose description contains `text`.
    fn wait_for_problem(&self, site: &str, text: &str) {
        poll_until(WAIT_TIMEOUT, &format!("the problem {text:?}"), || {
            get(self.agent.address, &format!("/v1/site/{site}")).to_string().contains(text).then_some(())
        });
    }
}

impl Node {
    fn start(name: String, directory: PathBuf, address: Ipv4Addr, arguments: Vec<String>) -> Node {
        let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let agent = Agent::start_member(&directory, &name, address, &[], &words);
        Node { name, directory, arguments, agent }
    }

    /// Kills the node's main process as a power cut would, and starts it again.
    fn restart(self) -> Node {
        let address = self.agent.address;
        let Node { name, directory, arguments, agent } = self;
        agent.kill();
        poll_until(WAIT_TIMEOUT, "the end of the agent", || Connection::open(address).is_err().then_some(()));
        Node::start(name, directory, address, arguments)
    }

    fn releases_dir(&self) -> PathBuf {
        self.directory.join(&self.name).join("releases")
    }

    /// The path of a file of the confirmed release.
    fn release_file(&self, name: &str) -> PathBuf {
        let id = read_json(&self.releases_dir().join("record.json"))["Confirmed"]["Agent"]["ID"].take();
        self.releases_dir().join(id.as_str().expect("a release").trim_start_matches("sha256:")).join(name)
    }

    /// Sends a GET request and returns the JSON response. Returns `None` on failure, for example while the agent is
    /// restarting.
    fn try_get(&self, path: &str) -> Option<Value> {
        let response = Connection::open(self.agent.address).ok()?.request("GET", path, b"").ok()?;
        serde_json::from_slice(&response.body).ok()
    }

    /// Waits until the agent runs the release `name`. An empty name stands for the installed version.
    fn wait_for_release(&self, name: &str) {
        poll_until(WAIT_TIMEOUT, &format!("release {name:?} on {}", self.name), || {
            (self.try_get("/v1/agent/self")?["Member"]["Tags"]["release"].as_str().unwrap_or_default() == name)
                .then_some(())
        });
    }

    fn wait_for_confirmation(&self, name: &str) {
        self.wait_for_release(name);
        poll_until(WAIT_TIMEOUT, &format!("the confirmation on {}", self.name), || {
            read_json(&self.releases_dir().join("record.json"))["Trial"].is_null().then_some(())
        });
    }

    fn count_output_lines_with(&mut self, text: &str) -> usize {
        self.agent.output_lines().iter().filter(|line| line.contains(text)).count()
    }
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).expect("the file exists")).expect("the file is JSON")
}
