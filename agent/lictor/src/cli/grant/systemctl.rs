//! Both sides of `systemctl`: `grant` calls it as root, and the service's own script of that name passes calls to root.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};

use agent_cli::command::{Failure, Invocation};
use agent_daemon::config::needs::UnitAction;
use rustix::fs::{StatVfsMountFlags, statvfs};

use super::GrantError;
use super::plan::{Grant, Plan};
use super::units::{
    ARGUMENTS_VARIABLE, COMMAND_DIRECTORY, DROP_IN, MARK_VARIABLE, NOT_GRANTED, NOT_GRANTED_EXIT_CODE, SOCKET,
    SOCKET_UNIT, request_line, sandbox_mark,
};
use crate::cli::init::service::is_systemd_running;
use crate::cli::unit_hook::restrictions_that_need_restart;

const DEFAULT_SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const RESPONSE_BYTES_MAX: u64 = 64 << 10;

/// Has root run a granted call of the service's `systemctl`. That script discards standard error.
pub(in crate::cli) fn pass_to_root(invocation: &mut Invocation) -> Result<(), Failure> {
    let arguments = (invocation.variable)(ARGUMENTS_VARIABLE).unwrap_or_default();
    let arguments = Vec::from_iter(arguments.split_whitespace());
    let action = UnitAction::parse(&arguments);
    // An upgrade does not rewrite the script, which may therefore know the call only without its options.
    let mut lines = Vec::from_iter(action.iter().flat_map(|it| [request_line(it, &arguments), request_line(it, &[])]));
    lines.dedup();
    let (output, code) = match lines.iter().find_map(|line| request(line).transpose()) {
        Some(result) => result.unwrap_or_else(|error| (format!("could not run systemctl: {error}"), 1)),
        None => (String::new(), NOT_GRANTED_EXIT_CODE),
    };
    output.lines().for_each(|line| invocation.print_line(line));
    if code == 0 { Ok(()) } else { Err(Failure { message: String::new(), code }) }
}

/// Returns the output and the exit code, or `None` if the call is not granted.
fn request(line: &str) -> io::Result<Option<(String, u8)>> {
    let Ok(mut stream) = UnixStream::connect(SOCKET) else { return Ok(None) };
    stream.write_all(format!("{line}\n").as_bytes())?;
    let mut response = Vec::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response)?;
    let response = String::from_utf8_lossy(&response);
    let (output, last) = response.trim_end().split_at(response.trim_end().rfind('\n').map_or(0, |end| end + 1));
    match last.parse() {
        Ok(code) => Ok(Some((output.to_owned(), code))),
        Err(_) if last == NOT_GRANTED => Ok(None),
        Err(_) => Err(io::Error::other(format!("{SOCKET_UNIT} has sent no result"))),
    }
}

/// Runs the real command, and returns its output.
pub(super) fn call(arguments: &[&str]) -> Result<String, GrantError> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    let cause = match Command::new("systemctl").args(arguments).stdin(Stdio::null()).output() {
        Ok(output) if output.status.success() => return Ok(text(&output.stdout)),
        Ok(output) => text(&output.stderr),
        Err(error) => error.to_string(),
    };
    Err(GrantError::Systemctl(arguments.join(" "), cause))
}

/// The `PATH` that systemd gives to services.
pub(super) fn search_path_of_services() -> String {
    let variables = is_systemd_running().then(|| call(&["show-environment"]).ok()).flatten().unwrap_or_default();
    let is_plain = |path: &&str| {
        path.starts_with('/') && !path.contains(['"', '\'', '\\', '%']) && !path.contains(COMMAND_DIRECTORY)
    };
    variables
        .lines()
        .find_map(|line| line.strip_prefix("PATH="))
        .filter(is_plain)
        .unwrap_or(DEFAULT_SEARCH_PATH)
        .to_owned()
}

fn property(name: &str) -> Result<String, GrantError> {
    call(&["show", "--value", "-p", name, "lictor"])
}

/// Whether the unit or the operator's drop-ins make `directory` writable. An earlier grant does not count.
pub(super) fn unit_can_write_in(directory: &Path) -> bool {
    let all = is_systemd_running().then(|| property("ReadWritePaths").ok()).flatten().unwrap_or_default();
    let mut paths = Vec::from_iter(all.split_whitespace());
    let drop_in = std::fs::read_to_string(DROP_IN).unwrap_or_default();
    let granted = drop_in.lines().filter_map(|line| line.strip_prefix("ReadWritePaths="));
    for path in granted.flat_map(str::split_whitespace) {
        if let Some(place) = paths.iter().position(|listed| *listed == path.trim_matches('"')) {
            paths.remove(place);
        }
    }
    paths.iter().any(|path| directory.starts_with(path.trim_start_matches(['-', '+'])))
}

/// Whether a drop-in has replaced the `PATH` in which the service finds its own `systemctl`.
pub(super) fn is_search_path_replaced() -> bool {
    is_systemd_running() && property("Environment").is_ok_and(|all| !all.contains(COMMAND_DIRECTORY))
}

/// Whether an agent runs in another sandbox than that of `plan`.
pub(super) fn running_agent_lacks(plan: &Plan) -> bool {
    let process = format!("/proc/{}", property("MainPID").unwrap_or_default());
    let Ok(variables) = std::fs::read(format!("{process}/environ")) else { return false };
    let variables = String::from_utf8_lossy(&variables);
    let prefix = format!("{MARK_VARIABLE}=");
    let is_writable = |path: &Path| statvfs(path).is_ok_and(|found| !found.f_flag.contains(StatVfsMountFlags::RDONLY));
    // The sandbox holds on to the directory that had the name at the agent's start.
    let is_replaced = |grant: &Grant| match grant {
        Grant::Write(path) => is_writable(path) && !is_writable(format!("{process}/root{}", path.display()).as_ref()),
        _ => false,
    };
    variables.split('\0').find_map(|entry| entry.strip_prefix(&prefix)) != sandbox_mark(plan).as_deref()
        || plan.grants.keys().any(is_replaced)
}

/// Makes the agent use its grants, and with `reloads` also its configuration. Leaves a stopped agent stopped. Returns what
/// it has done.
pub(super) fn put_into_effect(plan: &Plan, reloads: bool) -> Result<Option<String>, GrantError> {
    let (verb, message) = match &*property("ActiveState")? {
        "active" | "reloading" if running_agent_lacks(plan) => ("restart", "Restarted the agent.".to_owned()),
        "active" | "reloading" if reloads => match restrictions_that_need_restart() {
            Some(settings) => ("restart", format!("Restarted the agent to apply {settings}.")),
            None => ("reload", "Reloaded the agent.".to_owned()),
        },
        "activating" | "failed" if reloads => ("restart", "Started the agent.".to_owned()),
        _ => return Ok(None),
    };
    call(&[verb, "lictor"]).map(|_| Some(message))
}
