//! Starts, awaits, kills and restarts agent processes.

use std::io::{BufRead, BufReader};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;
use std::{env, fs, thread};

use rustix::process::{Pid, Signal, kill_process};

use crate::address::unique_address;
use crate::namespaces::Host;
use crate::pool::poll_until;
use crate::tools::{binaries_dir, third_party_cache_dir};

/// The timeout for an agent to become leader, exit, or log an expected line.
pub const AGENT_TIMEOUT: Duration = Duration::from_secs(30);

/// How much of each agent's log a failed test prints.
const FAILURE_LOG_LINES: usize = 12;

/// Which agent to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Binary {
    /// The binary built from this tree, or the one named by `LICTOR`, which may be a wrapper.
    Lictor,
    /// The lictor binary for helper agents, such as a server that the tested agent joins. It is built from this tree,
    /// or named by `LICTOR_PEER`. A separate binary is useful when the tested build is for another architecture.
    Peer,
    /// The real Consul 1.8.7.
    Consul,
}

impl Binary {
    /// Returns the path of the binary.
    ///
    /// # Panics
    /// If the binary is missing. The message names the command that provides it.
    pub fn path(self) -> PathBuf {
        let path = match self {
            Binary::Lictor | Binary::Peer => {
                let named = if self == Binary::Peer { "LICTOR_PEER" } else { "LICTOR" };
                env::var_os(named).map_or_else(|| binaries_dir().join("lictor"), PathBuf::from)
            }
            Binary::Consul => third_party_cache_dir().join("consul/usr/bin/consul"),
        };
        let cure = if self == Binary::Consul { "tests/setup" } else { "cargo build --workspace" };
        assert!(path.exists(), "{} is not there: run `{cure}` first", path.display());
        path
    }
}

/// A running agent. Dropping it kills the process.
pub struct Agent {
    /// The IP address that the agent listens on. The agent uses Consul's default ports.
    pub address: Ipv4Addr,
    process: Child,
    lines: mpsc::Receiver<String>,
    said: Vec<String>,
}

impl Agent {
    /// Starts `binary agent` on a unique address with these arguments.
    pub fn start(binary: Binary, arguments: &[&str]) -> Agent {
        Agent::start_at(unique_address(), binary, arguments)
    }

    /// Starts `binary agent` on `address` with these arguments.
    pub fn start_at(address: Ipv4Addr, binary: Binary, arguments: &[&str]) -> Agent {
        Agent::spawn(Command::new(binary.path()), address, arguments)
    }

    /// Starts `lictor agent` with fast elections and a data directory under `folder`. The agent joins `seeds`.
    pub fn start_member(folder: &Path, name: &str, address: Ipv4Addr, seeds: &[Ipv4Addr], more: &[&str]) -> Agent {
        let quick = write_config_file(folder, "quick.hcl", "performance { raft_multiplier = 1 }");
        let mut arguments =
            vec![format!("-node={name}"), format!("-config-file={quick}"), "-retry-interval=1s".to_owned()];
        arguments.push(format!("-data-dir={}", folder.join(name).display()));
        arguments.extend(seeds.iter().map(|seed| format!("-retry-join={seed}")));
        arguments.extend(more.iter().map(|argument| (*argument).to_owned()));
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        Agent::start_at(address, Binary::Lictor, &arguments)
    }

    /// Starts `binary agent` like `start`, with additional environment variables.
    pub fn start_with_env(binary: Binary, variables: &[(&str, String)], arguments: &[&str]) -> Agent {
        let mut command = Command::new(binary.path());
        command.envs(variables.iter().map(|(name, value)| (name, value)));
        Agent::spawn(command, unique_address(), arguments)
    }

    /// Starts `lictor agent` on a host of a private network, with these environment variables and arguments.
    pub fn start_on_host(host: &Host, variables: &[(&str, String)], arguments: &[String]) -> Agent {
        Agent::start_binary_on_host(Binary::Lictor, host, variables, arguments)
    }

    /// Starts the agent of `binary` as [`Agent::start_on_host`] does.
    pub fn start_binary_on_host(
        binary: Binary,
        host: &Host,
        variables: &[(&str, String)],
        arguments: &[String],
    ) -> Agent {
        let mut command = host.command(&binary.path());
        command.envs(variables.iter().map(|(name, value)| (name, value)));
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        Agent::spawn(command, host.address, &arguments)
    }

    /// Starts `lictor agent` with a file size limit of `file_kib_max`, to simulate a full disk.
    pub fn start_with_full_disk(address: Ipv4Addr, file_kib_max: u32, arguments: &[&str]) -> Agent {
        // Ignore `SIGXFSZ`, so that a write past the limit fails instead of ending the process.
        let script = format!("trap '' XFSZ; ulimit -f {file_kib_max}; exec \"$0\" \"$@\"");
        let mut command = Command::new("bash");
        command.args(["-c", &script]).arg(Binary::Lictor.path());
        Agent::spawn(command, address, arguments)
    }

    /// Starts `lictor agent` pinned to one CPU.
    pub fn start_on_one_cpu(arguments: &[&str]) -> Agent {
        let status = fs::read_to_string("/proc/self/status").expect("Linux tells a process about itself");
        let allowed = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).map(str::trim);
        let first = allowed.and_then(|list| list.split(['-', ',']).next()).expect("it runs somewhere");
        let mut command = Command::new("taskset");
        command.args(["-c", first]).arg(Binary::Lictor.path());
        Agent::spawn(command, unique_address(), arguments)
    }

    /// Starts the agent by appending `agent` and the arguments to `command`. `command` is the binary or a wrapper for
    /// it.
    pub fn spawn(mut command: Command, address: Ipv4Addr, arguments: &[&str]) -> Agent {
        let mut process = command
            .arg("agent")
            .args([format!("-bind={address}"), format!("-client={address}")])
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .spawn()
            .expect("the binary can be started");
        let output = process.stdout.take().expect("standard output is piped");
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            BufReader::new(output).lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Agent { address, process, lines, said: Vec::new() }
    }

    /// Reads the agent's output until a line contains `text`, and returns that line.
    ///
    /// # Panics
    /// If the agent exits before it prints a matching line, or stays silent for [`AGENT_TIMEOUT`]. The panic message
    /// includes all of the agent's output.
    pub fn wait_for_line(&mut self, text: &str) -> String {
        loop {
            match self.lines.recv_timeout(AGENT_TIMEOUT) {
                Ok(line) => {
                    let found = line.contains(text).then(|| line.clone());
                    self.said.push(line);
                    if let Some(line) = found {
                        return line;
                    }
                }
                Err(error) => panic!("no line with {text:?} ({error}); it said:\n{}", self.said.join("\n")),
            }
        }
    }

    /// Waits until the agent is the leader, is listening and handles signals. Consul may win the election before it
    /// listens and handles signals; lictor sets up both before the election.
    pub fn wait_for_leadership(&mut self) {
        const CONSUL_RUNNING_MESSAGE: &str = "Consul agent running!";
        self.wait_for_line("cluster leadership acquired");
        let has_said = |text: &str| self.said.iter().any(|line| line.contains(text));
        if has_said("Starting Consul agent") && !has_said(CONSUL_RUNNING_MESSAGE) {
            self.wait_for_line(CONSUL_RUNNING_MESSAGE);
        }
    }

    /// Sends `SIGKILL` and waits for the process to exit.
    pub fn kill(mut self) {
        self.process.kill().expect("our own child can be killed");
        self.process.wait().expect("our own child can be waited for");
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.process);
        kill_process(pid, signal).expect("our own child can be signalled");
    }

    /// Waits for the agent to exit, and returns its exit code and output.
    ///
    /// # Panics
    /// If the agent is killed by a signal or does not exit within [`AGENT_TIMEOUT`].
    pub fn wait(mut self) -> (i32, String) {
        let status = poll_until(AGENT_TIMEOUT, "end of the agent", || {
            self.process.try_wait().expect("our own child can be waited for")
        });
        let code = status.code().expect("it exited by itself");
        self.said.extend(self.lines.iter());
        (code, self.said.join("\n"))
    }

    /// Returns whether the process has exited, without blocking.
    pub fn has_exited(&mut self) -> bool {
        self.process.try_wait().expect("our own child can be waited for").is_some()
    }

    /// Returns the agent's output so far.
    pub fn output_lines(&mut self) -> &[String] {
        self.said.extend(self.lines.try_iter());
        &self.said
    }

    /// Runs a `lictor` command against this agent. Returns whether it succeeded, and its output.
    pub fn run_cli(&self, words: &[&str]) -> (bool, String) {
        let (code, output) = self.run_cli_for_code(words);
        (code == Some(0), output)
    }

    /// Runs a command against this agent. Returns its exit code, and its standard output followed by standard error.
    pub fn run_cli_for_code(&self, words: &[&str]) -> (Option<i32>, String) {
        let address = format!("http://{}:8500", self.address);
        let ran = Command::new(Binary::Lictor.path()).args(words).env("CONSUL_HTTP_ADDR", address).output();
        let ran = ran.expect("the binary can be started");
        (ran.status.code(), String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat()).into_owned())
    }

    /// Runs a command that must succeed, and returns its output.
    pub fn run_cli_ok(&self, words: &[&str]) -> String {
        let (succeeded, output) = self.run_cli(words);
        assert!(succeeded, "{words:?}: {output}");
        output
    }

    /// Runs `invite`, and returns the invitation without the notes that follow it.
    pub fn invite(&self, flags: &[&str]) -> String {
        self.run_cli_ok(&[&["invite"], flags].concat()).lines().next().expect("an invitation").to_owned()
    }

    /// The process id.
    pub fn id(&self) -> u32 {
        self.process.id()
    }
}

impl Drop for Agent {
    #[expect(clippy::print_stderr, reason = "the log explains a failed test")]
    fn drop(&mut self) {
        if thread::panicking() {
            let address = self.address;
            let lines = self.output_lines();
            eprintln!("--- {address}\n{}", lines[lines.len().saturating_sub(FAILURE_LOG_LINES)..].join("\n"));
        }
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Writes a configuration file into `folder` and returns its path.
pub fn write_config_file(folder: &Path, name: &str, text: &str) -> String {
    let path = folder.join(name);
    fs::write(&path, text).expect("a temporary folder is writable");
    path.to_string_lossy().into_owned()
}
