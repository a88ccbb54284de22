//! `systemd-hook`: the commands with which the packaged units talk to the agent. See
//! [`agent_daemon::agent::unit_control`].

use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use agent_cli::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};
use agent_cli::options::RequestScope;
use agent_daemon::agent::unit_control::{
    CHECK_RELOAD, DNS_WAIT_MAX, RELOAD, RESTART_REQUIRED, SOCKET_VARIABLE, SUCCESS, WAIT_FOR_DNS,
};
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, Signal, kill_process};

use super::init::service::poll_until;

/// The value of [`SOCKET_VARIABLE`] in the packaged unit.
const UNIT_SOCKET: &str = "/run/lictor-unit/socket";

const RESPONSE_BYTES_MAX: u64 = 64 << 10;

/// A drop-in can order the agent after a unit that waits for `nss-lookup.target`, and so for this command.
const START_WAIT_MAX: Duration = Duration::from_secs(3);

/// The unit lists 1 in `SuccessExitStatus`, which also applies to `ExecReload`.
const RELOAD_FAILED: u8 = 2;

/// Less than systemd's default timeout for a reload.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(80);

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "systemd-hook",
    synopsis: "Run a step of the packaged systemd units",
    arguments: "reload|wait-for-dns|systemctl",
    about: "The packaged units run this command. reload makes `systemctl reload lictor` fail if the agent\n\
        rejects its files, or needs a restart to apply a restriction. wait-for-dns holds back\n\
        nss-lookup.target until the agent's DNS has answers, for at most 30 seconds. systemctl has root run\n\
        a reload that `lictor grant` has permitted.",
    http: RequestScope::NoRequests,
    run: Some(run),
    ..COMMAND_DEFAULTS
}];

fn run(invocation: &mut Invocation) -> Result<(), Failure> {
    let socket = (invocation.variable)(SOCKET_VARIABLE)
        .ok_or_else(|| Failure::new(format!("{SOCKET_VARIABLE} is not set: only the systemd units run this command")));
    match invocation.args() {
        [step] if step == RELOAD => reload(&socket?, (invocation.variable)("MAINPID"))
            .map_err(|error| Failure { message: format!("Error reloading: {error}"), code: RELOAD_FAILED }),
        [step] if step == WAIT_FOR_DNS => {
            wait_for_dns(&socket?).unwrap_or_else(|warning| invocation.eprint_line(warning));
            Ok(())
        }
        [step] if step == "systemctl" => super::grant::systemctl::pass_to_root(invocation),
        _ => Err(Failure::new(invocation.help)),
    }
}

fn wait_for_dns(socket: &str) -> Result<(), &'static str> {
    // The directory exists while systemd runs the agent.
    let is_running = || poll_until(START_WAIT_MAX, || Path::new(socket).parent().is_some_and(Path::exists));
    let has_answers = || send(socket, WAIT_FOR_DNS, DNS_WAIT_MAX).is_ok();
    match poll_until(DNS_WAIT_MAX, || !is_running() || has_answers()) {
        true if Path::new(socket).exists() => Ok(()),
        true => Err("Not waiting for DNS, because lictor.service has failed, or waits for other units."),
        false => Err("Warning: the agent has not reached a leader, so DNS may lack answers."),
    }
}

fn reload(socket: &str, main_process: Option<String>) -> io::Result<()> {
    match (send(socket, RELOAD, RELOAD_TIMEOUT), main_process.and_then(|id| Pid::from_raw(id.parse().ok()?))) {
        // An earlier process has left the socket, and the agent runs an older release or cannot start.
        (Err(error), Some(id)) if error.kind() == io::ErrorKind::ConnectionRefused => {
            Ok(kill_process(id, Signal::HUP)?)
        }
        (result, _) => result,
    }
}

/// Names the changed restrictions that the service's agent cannot apply by a reload. Returns `None` after any other
/// failure too, which the reload then reports.
pub(super) fn restrictions_that_need_restart() -> Option<String> {
    let response = send(UNIT_SOCKET, CHECK_RELOAD, RELOAD_TIMEOUT).err()?.to_string();
    response.strip_prefix(RESTART_REQUIRED).map(str::to_owned)
}

/// The caller may be root, so this follows no link that the service has put in place of its socket.
fn connect(socket: &str) -> io::Result<UnixStream> {
    let file = rustix::fs::open(socket, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    UnixStream::connect(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

/// Sends a request to the agent, and waits for its result.
fn send(socket: &str, request: &str, timeout: Duration) -> io::Result<()> {
    let mut stream = connect(socket)?;
    let mut response = String::new();
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(format!("{request}\n").as_bytes())?;
    stream.take(RESPONSE_BYTES_MAX).read_to_string(&mut response)?;
    match &*response {
        SUCCESS => Ok(()),
        "" => Err(io::Error::other("the agent has stopped")),
        _ => Err(io::Error::other(response)),
    }
}
