//! What a supervisor tells the agent that it starts. The two can have different versions, so fields are only added.
//!
//! The handover is an environment variable. The agent's standard input is a
//! datagram socket, on which it sends the notifications of `sd_notify(3)`.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::{ExitStatusExt, parent_id};
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::OnceLock;
use std::time::Duration;

use agent_core::fleet::release::Launch;
use agent_runtime::notify::ServiceManager;
use rustix::process::{Signal, set_parent_process_death_signal};
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use super::VERSION;
use super::directory::ReleaseDirectory;

const VARIABLE: &str = "LICTOR_SUPERVISOR";

/// The exit code with which an agent asks its supervisor for a restart. It is `EX_TEMPFAIL` of `sysexits.h`.
pub(crate) const RESTART_EXIT_CODE: u8 = 75;

/// The instructions for one agent process.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Handover {
    /// The ID of the process that gives the instructions. The agent's own children inherit the variable, and ignore it.
    parent: u32,
    pub(super) installed_binary: PathBuf,
    pub(super) installed_version: String,
    pub(super) directory: ReleaseDirectory,
    pub(super) launch: Launch,
    /// How often the agent must show that it is alive.
    pub(super) heartbeat_interval: Duration,
    /// How the supervisor's previous agent has failed.
    pub(super) previous_failure: Option<String>,
}

impl Handover {
    /// The instructions of this process, if it has a supervisor.
    pub fn current() -> Option<&'static Handover> {
        static CURRENT: OnceLock<Option<Handover>> = OnceLock::new();
        let read = || serde_json::from_str::<Handover>(&std::env::var(VARIABLE).ok()?).ok();
        CURRENT.get_or_init(|| read().filter(|handover| handover.parent == parent_id())).as_ref()
    }

    /// Describes this process as the installed binary, which runs no release.
    pub(super) fn of_installed_binary(directory: ReleaseDirectory) -> Handover {
        Handover {
            parent: 0,
            // Without a path, only starting the installed binary fails.
            installed_binary: std::env::current_exe().unwrap_or_default(),
            installed_version: VERSION.to_owned(),
            directory,
            launch: Launch::default(),
            heartbeat_interval: Duration::ZERO,
            previous_failure: None,
        }
    }

    /// The configuration fragment of the running release.
    pub fn fragment(&self) -> Option<PathBuf> {
        self.launch.selection.config.as_ref().map(|release| self.directory.fragment(release))
    }

    /// The directory with the plugins of the running release.
    pub fn plugins(&self) -> Option<PathBuf> {
        self.launch.selection.agent.as_ref().map(|release| self.directory.plugins(release))
    }

    /// The command that starts the launch's binary with this process's arguments, in a new process group.
    pub(super) fn command(&self) -> io::Result<Command> {
        let released = self.launch.selection.agent.as_ref().map(|release| self.directory.binary(release));
        let mut command = Command::new(released.as_ref().unwrap_or(&self.installed_binary));
        let mut arguments = std::env::args_os();
        command.arg0(arguments.next().unwrap_or_else(|| OsString::from("lictor"))).args(arguments);
        command.env(VARIABLE, serde_json::to_string(&Handover { parent: std::process::id(), ..self.clone() })?);
        command.env_remove("NOTIFY_SOCKET").process_group(0).kill_on_drop(true);
        Ok(command)
    }

    /// Ties this process to its supervisor, and returns the connection to it.
    pub fn attach(&self) -> io::Result<ServiceManager> {
        // An orphan would keep the ports and the data directory from the next supervisor.
        set_parent_process_death_signal(Some(Signal::KILL))?;
        if let Some(failure) = &self.previous_failure {
            agent_runtime::crash_log::set_exit_reason(failure);
        }
        ServiceManager::on_standard_input(self.heartbeat_interval)
    }
}

/// Continues a sentence about a binary that has ended.
pub(super) fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exited with status {code}"),
        (None, signal) => format!("was killed by signal {}", signal.unwrap_or_default()),
    }
}

/// Continues a sentence about a binary that could not be started.
pub(super) fn describe_spawn_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::PermissionDenied => "could not be executed: mount the data directory without noexec".to_owned(),
        _ => format!("could not be executed: {error}"),
    }
}
