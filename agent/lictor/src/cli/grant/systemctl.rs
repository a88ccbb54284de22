//! Both sides of `systemctl`: `grant` calls it as root, and the service has this binary under that name.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use agent_daemon::config::needs::UnitAction;

use super::GrantError;
use super::units::{COMMAND_DIRECTORY, MARK_VARIABLE, NOT_GRANTED, SOCKET, SOCKET_UNIT};
use crate::cli::init::service::is_systemd_running;

/// The name under which this binary acts as the service's `systemctl`.
pub const NAME: &str = "systemctl";

const DEFAULT_SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const RESPONSE_BYTES_MAX: u64 = 64 << 10;

/// Acts as the service's `systemctl`. Root runs a granted call. Any other goes to the real command, as the service.
pub fn run(arguments: &[String]) -> ExitCode {
    let action = UnitAction::parse(&Vec::from_iter(arguments.iter().map(String::as_str)));
    let error = match action.and_then(|action| request(&action).transpose()) {
        Some(Ok((output, code))) => {
            let _ = io::stderr().write_all(output.as_bytes());
            return ExitCode::from(code);
        }
        Some(Err(error)) => error,
        None => real_command().map_or(io::ErrorKind::NotFound.into(), |real| Command::new(real).args(arguments).exec()),
    };
    let _ = writeln!(io::stderr(), "could not run systemctl: {error}");
    ExitCode::FAILURE
}

/// Returns the output and the exit code, or `None` if the call is not granted.
fn request(action: &UnitAction) -> io::Result<Option<(String, u8)>> {
    let Ok(mut stream) = UnixStream::connect(SOCKET) else { return Ok(None) };
    stream.write_all(format!("{action}\n").as_bytes())?;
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

fn real_command() -> Option<PathBuf> {
    let own = std::env::current_exe().ok();
    let directories = DEFAULT_SEARCH_PATH.split(':').map(|directory| Path::new(directory).join(NAME));
    directories.into_iter().find(|path| path.is_file() && path.canonicalize().ok() != own)
}

/// Runs the real command, and returns its output.
pub(super) fn call(arguments: &[&str]) -> Result<String, GrantError> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    let cause = match Command::new(NAME).args(arguments).stdin(Stdio::null()).output() {
        Ok(output) if output.status.success() => return Ok(text(&output.stdout)),
        Ok(output) => text(&output.stderr),
        Err(error) => error.to_string(),
    };
    Err(GrantError::Systemctl(arguments.join(" "), cause))
}

/// The `PATH` that systemd gives to services.
pub(super) fn search_path_of_services() -> String {
    let variables = is_systemd_running().then(|| call(&["show-environment"]).ok()).flatten().unwrap_or_default();
    let is_plain =
        |path: &&str| path.starts_with('/') && !path.contains(['"', '\\', '%']) && !path.contains(COMMAND_DIRECTORY);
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

/// Whether an agent runs in another sandbox than the one with this mark.
pub(super) fn running_agent_lacks(mark: &Option<String>) -> bool {
    let Some(variables) = property("MainPID").ok().and_then(|id| std::fs::read(format!("/proc/{id}/environ")).ok())
    else {
        return false;
    };
    let prefix = format!("{MARK_VARIABLE}=");
    String::from_utf8_lossy(&variables).split('\0').find_map(|entry| entry.strip_prefix(&prefix)) != mark.as_deref()
}

/// Makes the agent use its grants, and with `reloads` also its configuration. Leaves a stopped agent stopped. Returns what
/// it has done.
pub(super) fn put_into_effect(mark: &Option<String>, reloads: bool) -> Result<Option<&'static str>, GrantError> {
    let (verb, message) = match &*property("ActiveState")? {
        "active" | "reloading" if running_agent_lacks(mark) => ("restart", "Restarted the agent."),
        "active" | "reloading" if reloads => ("reload", "Reloaded the agent."),
        "activating" | "failed" if reloads => ("restart", "Started the agent."),
        _ => return Ok(None),
    };
    call(&[verb, "lictor"]).map(|_| Some(message))
}
