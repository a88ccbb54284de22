//! The instructions that a supervisor passes to the agent process that it starts. The supervisor and the agent can have
//! different versions, so fields may be added but never changed or removed.
//!
//! The instructions are passed in an environment variable. The agent's standard input is a datagram socket, on which
//! the agent sends `sd_notify(3)` notifications to the supervisor.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::{ExitStatusExt, parent_id};
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::OnceLock;
use std::time::Duration;

use agent_fleet_records::release::ReleasePart;
use agent_fleet_rules::release::LaunchParameters;
use agent_runtime::notify::ServiceManager;
use rustix::process::{Signal, set_parent_process_death_signal};
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use super::VERSION;
use super::directory::ReleaseDirectory;

const HANDOVER_ENV_VAR: &str = "LICTOR_SUPERVISOR";

/// The exit code with which an agent asks its supervisor for a restart. It is `EX_TEMPFAIL` of `sysexits.h`.
pub(crate) const RESTART_EXIT_CODE: u8 = 75;

/// The instructions that a supervisor passes to an agent process, such as which release to run.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Handover {
    /// The supervisor's process ID. A process accepts the instructions only if this is the ID of its parent. The
    /// agent's own child processes therefore ignore `HANDOVER_ENV_VAR`, which they inherit.
    parent: u32,
    pub(super) installed_binary: PathBuf,
    pub(super) installed_version: String,
    pub(super) directory: ReleaseDirectory,
    pub launch: LaunchParameters,
    /// How often the agent must send a heartbeat to the supervisor.
    pub(super) heartbeat_interval: Duration,
    /// Why the supervisor's previous agent process failed, if it did.
    pub(super) previous_failure: Option<String>,
}

impl Handover {
    /// Returns the instructions that this process received from its supervisor, or `None` if it has no supervisor.
    pub fn current() -> Option<&'static Handover> {
        static CURRENT: OnceLock<Option<Handover>> = OnceLock::new();
        let read = || serde_json::from_str::<Handover>(&std::env::var(HANDOVER_ENV_VAR).ok()?).ok();
        CURRENT.get_or_init(|| read().filter(|handover| handover.parent == parent_id())).as_ref()
    }

    /// Returns instructions to run the installed binary, without any release. This process's executable counts as the
    /// installed binary.
    pub(super) fn for_installed_binary(directory: ReleaseDirectory) -> Handover {
        Handover {
            parent: 0,
            // If the executable's path is unknown, use an empty path instead of failing now. A later attempt to start
            // the installed binary then fails.
            installed_binary: std::env::current_exe().unwrap_or_default(),
            installed_version: VERSION.to_owned(),
            directory,
            launch: LaunchParameters::default(),
            heartbeat_interval: Duration::ZERO,
            previous_failure: None,
        }
    }

    /// Returns the path of the configuration file (fragment) of the running release, if there is one.
    pub fn config_fragment_path(&self) -> Option<PathBuf> {
        self.launch.selection.config.as_ref().map(|release| self.directory.config_fragment_path(release))
    }

    /// Verifies the running release's fragment. A reload reads it again, and an old installed supervisor verifies
    /// nothing.
    pub fn has_intact_config_fragment(&self) -> bool {
        self.directory.verify(&self.launch.selection, ReleasePart::Config)
    }

    /// The directory with the plugins of the running release.
    pub fn plugins_path(&self) -> Option<PathBuf> {
        self.launch.selection.agent.as_ref().map(|release| self.directory.plugins_path(release))
    }

    /// Returns a command that starts the binary that `self.launch` selects. The binary receives this process's
    /// arguments and runs in a new process group.
    pub(super) fn agent_command(&self) -> io::Result<Command> {
        let released = self.launch.selection.agent.as_ref().map(|release| self.directory.binary_path(release));
        let mut command = Command::new(released.as_ref().unwrap_or(&self.installed_binary));
        let mut arguments = agent_runtime::arguments::original();
        command.arg0(arguments.next().unwrap_or_else(|| OsString::from("lictor"))).args(arguments);
        command.env(HANDOVER_ENV_VAR, serde_json::to_string(&Handover { parent: std::process::id(), ..self.clone() })?);
        command.env_remove("NOTIFY_SOCKET").process_group(0).kill_on_drop(true);
        Ok(command)
    }

    /// Arranges for this process to be killed when its supervisor exits. Returns the connection to the supervisor.
    pub fn attach_to_supervisor(&self) -> io::Result<ServiceManager> {
        // An orphaned agent would hold the ports and the data directory, so the next supervisor could not use them.
        set_parent_process_death_signal(Some(Signal::KILL))?;
        if let Some(failure) = &self.previous_failure {
            agent_runtime::crash_log::set_exit_reason(failure);
        }
        ServiceManager::via_stdin_socket(self.heartbeat_interval)
    }
}

/// Describes how a process ended, as a phrase without a subject, such as "exited with status 1".
pub(super) fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exited with status {code}"),
        (None, signal) => format!("was killed by signal {}", signal.unwrap_or_default()),
    }
}

/// Describes why a binary could not be started, as a phrase without a subject: "could not be executed: ...".
pub(super) fn describe_spawn_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::PermissionDenied => "could not be executed: mount the data directory without noexec".to_owned(),
        _ => format!("could not be executed: {error}"),
    }
}
