//! A Debian machine that boots a real systemd, on which an ordinary user with sudo runs commands. Requires root.
//!
//! The machine takes over the network of a [`Machine`], which outlasts its reboots. `tests/setup` provides the system, and
//! `tests/real/peers/systemd-host` boots it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Output, Stdio};
use std::time::Duration;

use tempfile::TempDir;

use crate::machines::Machine;
use crate::pool::poll_until;
use crate::tools::{installed_tool_command, tools_dir};

/// The timeout for each wait. It allows for many unoptimized agents that share two cores.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A machine with systemd. Dropping it cuts its power.
pub struct SystemdHost {
    /// The owner of the network namespace.
    pub network: Machine,
    disk: TempDir,
    supervisor: Child,
}

impl SystemdHost {
    /// Boots a machine without lictor. Its user sees the files of [`SystemdHost::dist`] in `~/dist`.
    ///
    /// # Panics
    /// If the machine does not boot.
    pub fn boot(network: Machine) -> SystemdHost {
        let disk = tempfile::tempdir().expect("a temporary directory");
        let host = SystemdHost { supervisor: power_on(&network, disk.path()), network, disk };
        host.wait_for_boot();
        host
    }

    /// The directory for a release.
    pub fn dist(&self) -> PathBuf {
        self.disk.path().join("dist")
    }

    /// Shuts the machine down, boots it again, and waits until its units have started or failed.
    ///
    /// # Panics
    /// If the machine does not stop or boot.
    pub fn reboot(&mut self) {
        self.run("sudo systemctl poweroff");
        poll_until(TIMEOUT, "the shutdown", || self.supervisor.try_wait().expect("a child"));
        self.supervisor = power_on(&self.network, self.disk.path());
        self.wait_for_boot();
    }

    /// Runs a Bash script as the user `op`, in that user's home. The script stops at its first failing command. If it runs
    /// to the end, later scripts inherit its variables. Standard error is part of the standard output.
    ///
    /// # Panics
    /// If the machine is off.
    pub fn run(&self, script: &str) -> Output {
        let init = self.init_process().expect("the machine runs");
        let script =
            format!("exec 2>&1; cd; touch .variables; . ./.variables; set -a\n{script}\nexport -p >~/.variables");
        let mut command = installed_tool_command("nsenter");
        command.args(["--all", &format!("--target={init}"), "setpriv", "--reuid=op", "--regid=op", "--init-groups"]);
        command.args(["env", "-i", "HOME=/home/op", "PATH=/usr/local/bin:/usr/bin", "bash", "-ec", &script]);
        command.stdin(Stdio::null()).output().expect("nsenter is installed")
    }

    /// Runs a script that must succeed, and returns its output without the last line break.
    ///
    /// # Panics
    /// If the script fails.
    pub fn run_ok(&self, script: &str) -> String {
        let (is_success, output) = self.outcome(script);
        assert!(is_success, "{}: {script}\n{output}", self.network.name);
        output
    }

    /// Runs a script that must fail, and returns its output.
    ///
    /// # Panics
    /// If the script succeeds.
    pub fn run_failing(&self, script: &str) -> String {
        let (is_success, output) = self.outcome(script);
        assert!(!is_success, "{}: {script} succeeded:\n{output}", self.network.name);
        output
    }

    /// Repeats a script until its output contains `part`, and returns that output.
    ///
    /// # Panics
    /// If that does not happen in time. The message has the last output.
    pub fn wait_for_output(&self, script: &str, part: &str) -> String {
        let patient = format!(
            "until output=$({{ {script}\n}} 2>&1); [[ $output == *\"$1\"* || $SECONDS -ge {} ]]; do sleep 0.3; done; echo \"$output\"",
            TIMEOUT.as_secs()
        );
        let output = self.outcome(&format!("set +ae -- '{}'\n{patient}", part.replace('\'', r"'\''"))).1;
        assert!(output.contains(part), "{}: {script} did not print {part:?}:\n{output}", self.network.name);
        output
    }

    /// Writes a file as root.
    pub fn write(&self, path: &str, text: &str) {
        self.run_ok(&format!("sudo install -D -m 644 /dev/stdin {path} <<'END OF FILE'\n{text}\nEND OF FILE"));
    }

    fn outcome(&self, script: &str) -> (bool, String) {
        let Output { status, stdout, stderr } = self.run(script);
        (status.success(), String::from_utf8_lossy(&[stdout, stderr].concat()).trim_end().to_owned())
    }

    /// The first descendant of the supervisor that is called `systemd`.
    fn init_process(&self) -> Option<String> {
        let mut processes = vec![self.supervisor.id().to_string()];
        while let Some(id) = processes.pop() {
            if fs::read_to_string(format!("/proc/{id}/comm")).is_ok_and(|name| name == "systemd\n") {
                return Some(id);
            }
            let children = fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap_or_default();
            processes.extend(children.split_whitespace().map(str::to_owned));
        }
        None
    }

    fn wait_for_boot(&self) {
        poll_until(TIMEOUT, "the start of systemd", || self.init_process());
        self.wait_for_output("systemctl is-system-running | sed 's/degraded/running/'", "running");
    }
}

fn power_on(network: &Machine, disk: &Path) -> Child {
    let mut command = installed_tool_command("nsenter");
    command.arg(format!("--net={}", network.network_namespace()));
    command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("peers/systemd-host"));
    command.arg(tools_dir().join("systemd-root")).arg(disk).arg(&network.name);
    command.stdin(Stdio::piped()).spawn().expect("nsenter is installed")
}

impl Drop for SystemdHost {
    #[expect(clippy::print_stderr, reason = "the log explains a failed test")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = match self.init_process() {
                Some(_) => self.outcome("sudo journalctl -b -n 60 -u 'lictor*' -u nginx").1,
                None => fs::read_to_string(self.disk.path().join("console")).unwrap_or_default(),
            };
            eprintln!("--- {}\n{log}", self.network.name);
        }
        drop(self.supervisor.stdin.take());
        let _ = self.supervisor.wait();
    }
}
